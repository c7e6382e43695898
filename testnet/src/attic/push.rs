//! `attic push`: which paths are sent, and sending them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::Stdio;
use std::sync::Mutex;
use std::thread;

use attic_store::{NarHash, StorePathHash};
use serde::Deserialize;

use super::api::{Api, CacheConfig, NarInfo, Uploaded};
use super::{AtticError, Result};
use crate::nix::NixClient;
use crate::served::hash_part;

/// Options of `attic push`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Push {
    /// `--no-closure`: only the paths that are named.
    pub no_closure: bool,
    /// `--ignore-upstream-cache-filter`: also push paths signed upstream.
    pub ignore_upstream_cache_filter: bool,
    /// `--force-preamble`: send metadata before the NAR, never in a header.
    pub force_preamble: bool,
}

/// The result of a push.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pushed {
    /// The result for each uploaded path.
    pub uploaded: BTreeMap<String, Uploaded>,
    /// Number of paths already cached.
    pub already_cached: usize,
    /// Number of paths skipped because a signature names an upstream key.
    pub in_upstream: usize,
}

/// An entry of `nix path-info --json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ValidPath {
    path: String,
    nar_hash: NarHash,
    nar_size: u64,
    references: Vec<String>,
    #[serde(default)]
    signatures: Vec<String>,
    ca: Option<String>,
}

pub(super) fn push(options: &Push, api: Api, cache: &str, paths: &[&str]) -> Result<Pushed> {
    let config = api.cache_config(cache)?;
    let api = match &config.api_endpoint {
        Some(endpoint) => api.at(endpoint)?,
        None => api,
    };
    let mut pushed = Pushed::default();
    let plan = plan(options, &api, cache, &config, paths, &mut pushed)?;
    let queue = Mutex::new(plan.into_values());
    let next = || queue.lock().expect("no panic under this lock").next();
    let work = || {
        let mut results = Vec::new();
        while let Some(path) = next() {
            let sent = upload(&api, cache, &path, options.force_preamble);
            results.push((path.path, sent));
        }
        results
    };
    let results = thread::scope(|scope| {
        let workers = [(); JOBS].map(|()| scope.spawn(work));
        workers.map(|worker| worker.join().expect("an upload does not panic"))
    });
    for (path, sent) in results.into_iter().flatten() {
        pushed.uploaded.insert(path, sent?);
    }
    Ok(pushed)
}

/// The paths to send, not in reference order.
fn plan(
    options: &Push,
    api: &Api,
    cache: &str,
    config: &CacheConfig,
    paths: &[&str],
    pushed: &mut Pushed,
) -> Result<BTreeMap<StorePathHash, ValidPath>> {
    let mut plan = query(paths, !options.no_closure)?;
    let all = plan.len();
    if !options.ignore_upstream_cache_filter {
        let upstreams = config.upstream_cache_key_names.as_deref();
        let upstreams = upstreams.unwrap_or_default();
        plan.retain(|_, path| !path.is_signed_by(upstreams));
    }
    let filtered = plan.len();
    pushed.in_upstream = all - filtered;
    if plan.is_empty() {
        return Ok(plan);
    }
    let missing = api.missing_paths(cache, plan.keys().copied().collect())?;
    let missing: BTreeSet<StorePathHash> = missing.into_iter().collect();
    plan.retain(|hash, _| missing.contains(hash));
    pushed.already_cached = filtered - plan.len();
    Ok(plan)
}

/// Queries the host's Nix for `paths`, optionally with their closure.
fn query(paths: &[&str], closure: bool) -> Result<BTreeMap<StorePathHash, ValidPath>> {
    let mut args = vec!["path-info", "--json"];
    if closure {
        args.push("--recursive");
    }
    args.extend(paths);
    let told = NixClient::host().run("nix", &args).succeeds().stdout;
    let known: Vec<ValidPath> =
        serde_json::from_str(&told).map_err(|error| AtticError::Unreadable(told, error))?;
    let by_hash = |path: ValidPath| {
        let hash = hash_part(&path.path).parse();
        let hash = hash.map_err(|error| AtticError::Config(format!("{}: {error}", path.path)))?;
        Ok((hash, path))
    };
    known.into_iter().map(by_hash).collect()
}

impl ValidPath {
    /// Whether a signature names one of these keys. Signatures are not verified.
    fn is_signed_by(&self, keys: &[String]) -> bool {
        let mut names = self.signatures.iter().filter_map(|sig| sig.split_once(':'));
        names.any(|(name, _)| keys.iter().any(|key| key == name))
    }

    fn nar_info(&self, cache: &str) -> NarInfo {
        NarInfo {
            cache: cache.to_owned(),
            store_path_hash: hash_part(&self.path).to_owned(),
            store_path: self.path.clone(),
            references: self.references.iter().map(|path| base_name(path)).collect(),
            system: None,
            deriver: None,
            sigs: self.signatures.clone(),
            ca: self.ca.clone(),
            nar_hash: format!("sha256:{}", self.nar_hash.hex()),
            nar_size: self.nar_size,
        }
    }
}

fn upload(api: &Api, cache: &str, path: &ValidPath, force_preamble: bool) -> Result<Uploaded> {
    // Uploads run concurrently and each client writes its configuration, so use a separate client.
    let nix = NixClient::host();
    let mut dump = nix.command("nix-store", &["--dump", &path.path]);
    let mut dump = dump.stdout(Stdio::piped()).spawn()?;
    let nar = dump.stdout.take().expect("it is piped");
    let uploaded = api.upload_path(&path.nar_info(cache), nar, force_preamble);
    // The dump ends on a broken pipe if the server stopped reading.
    let ended = dump.wait()?;
    if uploaded.is_ok() && !ended.success() {
        return Err(io::Error::other(format!("nix-store --dump {}: {ended}", path.path)).into());
    }
    uploaded
}

fn base_name(path: &str) -> String {
    path.rsplit('/').next().unwrap_or(path).to_owned()
}

/// Uploads at a time.
const JOBS: usize = 5;
