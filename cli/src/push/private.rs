//! Finds the paths of a push that come from a private cache, and holds paths back.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::Path;

use attic_node_core::api::{PrivateQuery, PrivateReply};
use attic_node_core::sys::nix_conf::trusted_keys;
use attic_store::{CacheName, PathInfo, StorePath, StorePathHash};

use crate::client::{Client, ClientError};
use crate::push::plan::{HoldCause, Planned, SendVerdict};

/// What a push to a public cache does with the paths of private caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PrivatePaths {
    /// Does not look for them.
    #[default]
    Ignore,
    /// Finds them, and sends them.
    Report,
    /// Sends neither them nor their referrers.
    HoldBack,
}

/// The paths of a push that are not known to be public.
pub(super) struct Found {
    pub(super) private: BTreeSet<StorePath>,
    pub(super) unknown: BTreeSet<StorePath>,
}

/// Asks the node which of `paths` are private.
pub(super) async fn find(
    client: &Client,
    cache: &CacheName,
    paths: Vec<&PathInfo>,
) -> Result<Found, ClientError> {
    let mut private = BTreeSet::new();
    let mut unknown = BTreeSet::new();
    for part in parts(&paths) {
        let query = PrivateQuery {
            cache: cache.clone(),
            paths: part,
            report_unknown: true,
            trusted_keys: Some(trusted_keys(Path::new("/"))),
        };
        match client.private_paths(&query).await? {
            PrivateReply::Paths(hashes) => private.extend(hashes),
            PrivateReply::Report(report) => {
                private.extend(report.private);
                unknown.extend(report.unknown);
            }
        }
    }
    let among = |hashes: BTreeSet<StorePathHash>| {
        paths
            .iter()
            .filter(|info| hashes.contains(info.path.hash()))
            .map(|info| info.path.clone())
            .collect()
    };
    Ok(Found {
        private: among(private),
        unknown: among(unknown),
    })
}

/// Groups of paths that each fit a request.
fn parts(paths: &[&PathInfo]) -> Vec<Vec<PathInfo>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut part_len = 0;
    for &info in paths {
        let mut info = info.clone();
        // References serve only to verify signatures.
        if info.signatures.is_empty() {
            info.references.clear();
        }
        let len = serde_json::to_vec(&info).map_or(0, |json| json.len());
        if part_len + len > PART_LEN_MAX {
            parts.push(mem::take(&mut part));
            part_len = 0;
        }
        part.push(info);
        part_len += len;
    }
    parts.push(part);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Takes the `held` paths out of a plan. Their referrers go too, before any build log is sent.
pub(super) fn hold_back(plan: &mut [Planned], held: &BTreeSet<StorePath>, cause: HoldCause) {
    let held = held.iter().map(|path| (path.clone(), path.clone()));
    hold_back_for(plan, &held.collect(), cause);
}

/// The same for paths that each have the cause in themselves, or in an input.
pub(super) fn hold_back_for(
    plan: &mut [Planned],
    held: &BTreeMap<StorePath, StorePath>,
    cause: HoldCause,
) {
    if held.is_empty() {
        return;
    }
    let mut referrers = BTreeMap::<StorePath, Vec<usize>>::new();
    let mut todo = Vec::new();
    for (at, Planned { path, .. }) in plan.iter().enumerate() {
        if let Some(needed) = held.get(&path.info.path) {
            todo.push((at, needed.clone(), *needed != path.info.path));
            continue;
        }
        for reference in &path.info.references {
            referrers.entry(reference.clone()).or_default().push(at);
        }
    }
    while let Some((at, needed, is_input)) = todo.pop() {
        let planned = &mut plan[at];
        if matches!(planned.verdict, SendVerdict::Send { .. }) {
            let next = referrers
                .remove(&planned.path.info.path)
                .unwrap_or_default();
            todo.extend(next.into_iter().map(|at| (at, needed.clone(), is_input)));
            planned.verdict = SendVerdict::HeldBack {
                needed,
                cause,
                is_input,
            };
        }
    }
}

/// A node may limit bodies to a MiB.
const PART_LEN_MAX: usize = 512 << 10;
