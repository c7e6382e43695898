//! Fetches a closure from a demo node and verifies it, either with Nix or without. All futures may be dropped.

use std::env;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use attic_store::narinfo::{Compression, Unverified};
use attic_store::{NarHash, NarInfo, PathInfo, StoreDir, TrustedKeys};
use thiserror::Error;
use tokio::time::timeout;

use super::member::DemoMember;
use super::process::{ChildGuard, poll_until};
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::nix::Closure;
use crate::nix::program::nix_command;

/// Fetches a closure through one node of the demo cluster, and trusts only the public `key` of that node's cache.
pub(super) struct ClosureFetcher<'a> {
    member: &'a DemoMember,
    closure: &'a Closure,
    key: String,
}

#[derive(Debug, Error)]
pub(super) enum NixFetchError {
    #[error("it is not installed")]
    Missing,
    #[error("it did not finish in {NIX_TIME_MAX:?}")]
    TimedOut,
    #[error("it failed: {0}")]
    Failed(String),
    #[error("it failed: {0}")]
    Io(#[from] io::Error),
}

impl<'a> ClosureFetcher<'a> {
    /// Waits until `member` knows which members store the closure.
    pub(super) async fn new(
        member: &'a DemoMember,
        closure: &'a Closure,
    ) -> Result<ClosureFetcher<'a>> {
        let has_sources = async || member.has_sources_for(closure).await;
        poll_until("news of the paths", has_sources).await?;
        let key = member.client.cache(&member.cache).await?.public_key;
        Ok(ClosureFetcher {
            member,
            closure,
            key,
        })
    }

    /// Has Nix substitute into a new store in `dir`, and compares the files with the pushed ones.
    pub(super) async fn fetch_with_nix(&self, dir: &Path) -> Result<(), NixFetchError> {
        let log = dir.join("nix.log");
        let mut command = self.nix_store_command(dir);
        command.stdout(Stdio::null()).stderr(File::create(&log)?);
        command.arg("--realise");
        for path in &self.closure.paths {
            command.arg(path.info.path.full(&self.closure.store_dir));
        }
        let mut nix = match ChildGuard::spawn(&mut command) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(NixFetchError::Missing);
            }
            spawned => spawned?,
        };
        let ended = timeout(NIX_TIME_MAX, nix.wait()).await;
        let status = ended.map_err(|_| NixFetchError::TimedOut)??;
        if !status.success() {
            let log = fs::read_to_string(log)?;
            let last_line = log.trim().lines().last().map(|line| line.trim().to_owned());
            let reason = last_line.unwrap_or(status.to_string());
            return Err(NixFetchError::Failed(reason));
        }
        for path in &self.closure.paths {
            let fetched = dir.join(format!("{NIX_ROOT}/nix/store/{}", path.info.path));
            if fs::read(fetched)? != fs::read(&path.location)? {
                return Err(NixFetchError::Failed(format!("{} differs", path.info.path)));
            }
        }
        Ok(())
    }

    /// A `nix-store` whose settings, caches and store are all in `dir`.
    fn nix_store_command(&self, dir: &Path) -> Command {
        let url = format!("{}/{}", self.member.client.endpoint(), self.member.cache);
        let mut command = nix_command("nix-store");
        command
            .current_dir(dir)
            .env_clear()
            .envs(env::var_os("PATH").map(|path| ("PATH", path)))
            .envs(["HOME", "TMPDIR", "NIX_CONF_DIR", "XDG_CONFIG_DIRS"].map(|name| (name, dir)))
            // In a container, the user may have no name, which Nix 2.8 needs.
            .env("USER", "demo")
            .args(["--store", NIX_ROOT])
            .args(["--option", "substituters", &url])
            .args(["--option", "trusted-public-keys", &self.key])
            .args(["--option", "build-users-group", ""])
            .args(["--option", "download-attempts", "1"]);
        command
    }

    /// Reads the URLs that Nix reads, and checks signature and NarHash.
    pub(super) async fn fetch_without_nix(&self) -> Result<()> {
        for path in &self.closure.paths {
            if let Err(error) = self.check(&path.info, &self.closure.store_dir).await {
                let message = format!("fetch {}: {}", path.info.path, chain(&*error));
                return Err(CliError::Incomplete(message));
            }
        }
        Ok(())
    }

    async fn check(&self, pushed: &PathInfo, store_dir: &StoreDir) -> Result<(), Box<dyn Error>> {
        let DemoMember { client, cache, .. } = self.member;
        let keys = TrustedKeys::new([self.key.parse()?]);
        let text = client.narinfo(cache, pushed.path.hash()).await?;
        let narinfo = NarInfo::parse(text.as_bytes(), store_dir)?;
        let narinfo = Unverified::new(narinfo).verify(&keys, store_dir)?;
        if narinfo.info.fingerprint(store_dir) != pushed.fingerprint(store_dir) {
            return Err("the narinfo is not that of the pushed path".into());
        }
        let mut nar = client.object(cache, &narinfo.url).await?;
        if narinfo.compression == Compression::Zstd {
            nar = zstd::decode_all(&*nar)?.into();
        }
        if NarHash::of(&nar) != narinfo.info.nar_hash {
            return Err("the NAR does not have the signed hash".into());
        }
        Ok(())
    }
}

/// The root of Nix's store. It is relative, since Nix may read characters in the temporary folder's name as URL syntax.
const NIX_ROOT: &str = "./nix-root";
const NIX_TIME_MAX: Duration = Duration::from_secs(10);
