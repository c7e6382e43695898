//! Reimplements `attic push`: selects the paths to send, and uploads them.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::sync::Mutex;

use attic_store::{NarHash, StorePathHash};
use serde::Deserialize;

use super::api::{AtticApiClient, AtticError, Result, UploadNarInfo, UploadResult};
use crate::nix::{NixClient, path_infos};
use crate::sys::{base_name, hash_part, in_parallel};

/// Options of `attic push`.
#[derive(Clone, Copy, Debug, Default)]
pub struct AtticPushOptions {
    /// `--no-closure`: only the paths that are named.
    pub no_closure: bool,
    /// `--ignore-upstream-cache-filter`: also push paths signed upstream.
    pub ignore_upstream_cache_filter: bool,
    /// `--force-preamble`: send metadata before the NAR, never in a header.
    pub force_preamble: bool,
}

/// The result of a push.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AtticPushSummary {
    /// The result for each uploaded path.
    pub uploaded: BTreeMap<String, UploadResult>,
    /// Number of paths already cached.
    pub already_cached: usize,
    /// Number of paths skipped because a signature names an upstream key.
    pub in_upstream: usize,
}

/// An entry of `nix path-info --json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NixPathInfo {
    path: String,
    nar_hash: NarHash,
    nar_size: u64,
    references: Vec<String>,
    #[serde(default)]
    signatures: Vec<String>,
    ca: Option<String>,
}

pub(super) fn push(
    options: &AtticPushOptions,
    api: AtticApiClient,
    cache: &str,
    paths: &[&str],
) -> Result<AtticPushSummary> {
    let config = api.cache_config(cache)?;
    let api = match &config.api_endpoint {
        Some(endpoint) => AtticApiClient::new(endpoint, api.token())?,
        None => api,
    };
    let mut plan = query(paths, !options.no_closure)?;
    let all = plan.len();
    if !options.ignore_upstream_cache_filter {
        let upstreams = config.upstream_cache_key_names.unwrap_or_default();
        plan.retain(|_, path| !path.is_signed_by(&upstreams));
    }
    let filtered = plan.len();
    if !plan.is_empty() {
        let missing = api.missing_paths(cache, plan.keys().copied().collect())?;
        plan.retain(|hash, _| missing.contains(hash));
    }
    let mut pushed = AtticPushSummary {
        uploaded: BTreeMap::new(),
        already_cached: filtered - plan.len(),
        in_upstream: all - filtered,
    };
    // Like attic, sends the paths regardless of their references.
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
    let results = in_parallel(0..JOBS, |_| work());
    for (path, sent) in results.into_iter().flatten() {
        pushed.uploaded.insert(path, sent?);
    }
    Ok(pushed)
}

/// Queries the host's Nix for `paths`, optionally with their closure.
fn query(paths: &[&str], closure: bool) -> Result<BTreeMap<StorePathHash, NixPathInfo>> {
    let mut args = vec!["path-info", "--json"];
    if closure {
        args.push("--recursive");
    }
    args.extend(paths);
    let output = NixClient::host().run_ok("nix", &args);
    let known: Vec<NixPathInfo> = serde_json::from_value(path_infos(&output).into())
        .map_err(|error| AtticError::Unreadable(output.stdout, error))?;
    let by_hash = |path: NixPathInfo| {
        let hash = hash_part(&path.path)
            .parse()
            .map_err(|error| AtticError::Config(format!("{}: {error}", path.path)))?;
        Ok((hash, path))
    };
    known.into_iter().map(by_hash).collect()
}

impl NixPathInfo {
    /// Whether a signature names one of these keys. Signatures are not verified.
    fn is_signed_by(&self, keys: &[String]) -> bool {
        let mut names = self.signatures.iter().filter_map(|sig| sig.split_once(':'));
        names.any(|(name, _)| keys.iter().any(|key| key == name))
    }

    fn nar_info(&self, cache: &str) -> UploadNarInfo {
        UploadNarInfo {
            cache: cache.to_owned(),
            store_path_hash: hash_part(&self.path).to_owned(),
            store_path: self.path.clone(),
            references: self
                .references
                .iter()
                .map(|r| base_name(r).into())
                .collect(),
            system: None,
            deriver: None,
            sigs: self.signatures.clone(),
            ca: self.ca.clone(),
            nar_hash: format!("sha256:{}", self.nar_hash.hex()),
            nar_size: self.nar_size,
        }
    }
}

fn upload(
    api: &AtticApiClient,
    cache: &str,
    path: &NixPathInfo,
    force_preamble: bool,
) -> Result<UploadResult> {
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

/// Uploads at a time.
const JOBS: usize = 5;
