//! The netrc file in which a token reaches Nix.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::exit::{CliError, Result};
use crate::files::{self, Readers};
use crate::netrc::Netrc;
use crate::nix::effect::Settings;
use crate::nix_conf::SettingsBlock;
use crate::nix_conf::sources::{system_conf_dir, user_files};
use crate::nix_conf::syntax::is_value;
use crate::system::changes::Changes;
use crate::system::daemon;

#[derive(Clone, PartialEq, Eq)]
pub(super) enum NetrcFile {
    /// The file that `netrc-file` names.
    Named(PathBuf),
    /// A file beside this nix.conf of a user, which names it for as long as it has a token.
    Beside(PathBuf),
    /// Determinate Nix rewrites its netrc, and merges the files that its configuration lists into it.
    Determinate,
}

impl NetrcFile {
    pub(super) fn of(settings: &Settings) -> NetrcFile {
        let default = || system_conf_dir().join("netrc");
        let path = settings
            .get("netrc-file")
            .map_or_else(default, PathBuf::from);
        let own = user_files().into_iter().next().map(NetrcFile::Beside);
        match own.filter(|own| own.path() == path) {
            Some(own) => own,
            None if path == Path::new(DETERMINATE_NETRC) => NetrcFile::Determinate,
            None => NetrcFile::Named(path),
        }
    }

    /// The files of this user's Nix and of the system's.
    pub(super) fn all() -> Vec<NetrcFile> {
        let settings = [Settings::of_user(), Settings::of_system()].into_iter();
        let mut all = Vec::from_iter(settings.map(|it| NetrcFile::of(&it.unwrap_or_default())));
        all.dedup();
        all
    }

    /// This file if it is writable. Otherwise one beside `own_conf`, unless that would hide entries.
    pub(super) fn writable(self, own_conf: Option<&Path>) -> Option<NetrcFile> {
        if files::is_writable(&self.path()) {
            return Some(self);
        }
        let is_missing = matches!(&self, NetrcFile::Named(path) if !path.exists());
        let own = NetrcFile::Beside(own_conf.filter(|_| is_missing)?.to_owned());
        own.path().to_str().is_some_and(is_value).then_some(own)
    }

    pub(super) fn path(&self) -> PathBuf {
        match self {
            NetrcFile::Named(path) => path.clone(),
            NetrcFile::Beside(conf) => conf.with_file_name(OWN_NAME),
            NetrcFile::Determinate => Path::new(DETERMINATE_CONFIG).with_file_name(OWN_NAME),
        }
    }

    pub(super) fn read(&self) -> Result<Netrc> {
        let text = files::read(&self.path());
        text.map(Netrc).map_err(CliError::file("read", self.path()))
    }

    /// Sets or removes the token for `host`.
    pub(super) fn set(&self, changes: &Changes, host: &str, token: Option<&str>) -> Result<()> {
        let (path, old) = (self.path(), self.read()?);
        let (new, shown) = (old.with_token(host, token), path.display());
        let step = match token {
            Some(_) => format!("store the token for {host} in {shown}"),
            None => format!("remove the token for {host} from {shown}"),
        };
        if new == old || !changes.step(step) {
            return Ok(());
        }
        if token.is_some() && old.has_other_entry(host) {
            changes.ui.warn(format_args!(
                "{shown} has another entry for {host}, which Nix no longer uses until `unuse`"
            ));
        }
        // Determinate Nix does not start if a listed file is missing.
        if let Some(text) = &new.0 {
            let written = match token {
                Some(_) => write_private(changes, &path, text),
                None => files::write(&path, text, 0o600),
            };
            written.map_err(CliError::file("write", &path))?;
            self.set_listed(changes, true)
        } else {
            self.set_listed(changes, false)?;
            files::remove(&path).map_err(CliError::file("remove", &path))
        }
    }

    fn set_listed(&self, changes: &Changes, is_listed: bool) -> Result<()> {
        match self {
            NetrcFile::Named(_) => Ok(()),
            NetrcFile::Beside(conf) => {
                let line = format!("netrc-file = {}\n", self.path().display());
                let line = is_listed.then_some(line.as_str());
                changes
                    .edit(conf, |conf| conf.set_settings(&SETTING, line))
                    .map(drop)
            }
            NetrcFile::Determinate => {
                let config = determinate_config(&self.path(), is_listed);
                let config = config.map_err(CliError::file("edit", DETERMINATE_CONFIG))?;
                changes.write(DETERMINATE_CONFIG, &config, 0o644)?;
                daemon::restart(changes)
            }
        }
    }
}

/// A group that may read the file is taken to be meant.
fn write_private(changes: &Changes, path: &Path, text: &[u8]) -> io::Result<()> {
    let was_open = path
        .metadata()
        .is_ok_and(|file| file.permissions().mode() & 0o007 != 0);
    files::write_secret(path, text, Readers::OwnerAndGroup)?;
    if was_open {
        changes.ui.warn(format_args!(
            "from now on only its owner can read {}",
            path.display()
        ));
    }
    Ok(())
}

/// The configuration of Determinate Nix with or without `netrc` among its sources.
fn determinate_config(netrc: &Path, is_listed: bool) -> io::Result<Vec<u8>> {
    let text = files::read(Path::new(DETERMINATE_CONFIG))?.unwrap_or_else(|| "{}".into());
    let mut config: Value = serde_json::from_slice(&text)?;
    let mut sources = &mut config;
    let unexpected = || io::Error::other("authentication.additionalNetrcSources is not a list");
    for (key, default) in [
        ("authentication", json!({})),
        ("additionalNetrcSources", json!([])),
    ] {
        sources = sources
            .as_object_mut()
            .ok_or_else(unexpected)?
            .entry(key)
            .or_insert(default);
    }
    let (sources, ours) = (sources.as_array_mut().ok_or_else(unexpected)?, json!(netrc));
    sources.retain(|source| *source != ours);
    if is_listed {
        sources.insert(0, ours);
    }
    Ok(format!("{config:#}\n").into())
}

const OWN_NAME: &str = "attic-node.netrc";
const SETTING: SettingsBlock = SettingsBlock {
    name: "(token)",
    is_ours: |line| line.starts_with("netrc-file = ") && line.ends_with(OWN_NAME),
};
const DETERMINATE_NETRC: &str = "/nix/var/determinate/netrc";
const DETERMINATE_CONFIG: &str = "/etc/determinate/config.json";
