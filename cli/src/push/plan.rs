//! Decides from the node's response which paths to send. Does no I/O.

use std::collections::BTreeSet;

use attic_node_core::api::PushPlanReply;
use attic_node_core::api::path_filter::{PathAvailability, UpstreamKeys};
use attic_store::narinfo::PathInfo;
use attic_store::signature::Signature;
use attic_store::store_path::StorePathHash;

use crate::nix::{Closure, LocalPath};

#[cfg(test)]
mod tests;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Planned {
    pub(crate) path: LocalPath,
    pub(crate) verdict: SendVerdict,
}

/// Whether to send a path, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendVerdict {
    /// The path is missing in the cache.
    Send {
        /// An upstream key named by a signature that does not verify. The path is therefore not
        /// known to be upstream.
        unproven: Option<String>,
    },
    /// The cache has the path.
    Cached,
    /// An upstream key signed the path.
    Upstream { key: String },
    /// The NAR exceeds the node's size limit.
    TooLarge { nar_size_max: u64 },
    /// A NAR of this size does not fit below the size cap of the node.
    NoRoom { room: u64, because: Option<String> },
}

impl Planned {
    /// The path as a filter sees it. `in_cluster` has the paths that other members keep.
    pub(crate) fn placed(
        &self,
        in_cluster: &BTreeSet<StorePathHash>,
    ) -> (&PathInfo, PathAvailability) {
        let info = &self.path.info;
        let place = match self.verdict {
            SendVerdict::Cached => PathAvailability::Node,
            SendVerdict::Upstream { .. } => PathAvailability::Upstream,
            _ if in_cluster.contains(info.path.hash()) => PathAvailability::Cluster,
            _ => PathAvailability::Nowhere,
        };
        (info, place)
    }
}

/// Decides for each path whether to send it, preserving order. Removes signatures that name an upstream key but do not
/// verify. Malformed upstream keys are ignored.
pub(crate) fn decide(
    closure: Closure,
    session: &PushPlanReply,
    ignore_upstream: bool,
) -> Vec<Planned> {
    let upstream_keys = UpstreamKeys::new(&session.skip_signed_by, &session.upstream_key_names);
    let upstream = &upstream_keys.keys;
    let is_skipped_key = |name: &str| upstream.keys().iter().any(|key| key.name() == name);
    let filters = !ignore_upstream && !session.cache_everything;
    let missing: BTreeSet<_> = session.missing.iter().collect();
    let nar_size_max = session.nar_size_max;
    let room = session.room.unwrap_or(u64::MAX);

    let verdict = |info: &PathInfo| {
        if !missing.contains(info.path.hash()) {
            return SendVerdict::Cached;
        }
        let signer = upstream_keys.key_name(info, &closure.store_dir);
        let is_proven = signer.is_some_and(is_skipped_key);
        match signer {
            Some(key) if filters => SendVerdict::Upstream { key: key.into() },
            _ if info.nar_size > nar_size_max => SendVerdict::TooLarge { nar_size_max },
            _ if info.nar_size > room => SendVerdict::NoRoom {
                room,
                because: session.full_because.clone(),
            },
            _ => {
                let mut names = info.signatures.iter().map(Signature::key_name);
                let unproven = names.find(|name| !is_proven && is_skipped_key(name));
                SendVerdict::Send {
                    unproven: unproven.map(str::to_owned),
                }
            }
        }
    };
    let plan = |mut path: LocalPath| {
        let verdict = verdict(&path.info);
        // Most paths of a closure are not sent, and verifying takes time.
        if !matches!(verdict, SendVerdict::Cached | SendVerdict::Upstream { .. }) {
            let fingerprint = path.info.fingerprint(&closure.store_dir);
            path.info.signatures.retain(|signature| {
                let alone = std::slice::from_ref(signature);
                !is_skipped_key(signature.key_name())
                    || upstream.verify(&fingerprint, alone).is_some()
            });
        }
        Planned { path, verdict }
    };
    closure.paths.into_iter().map(plan).collect()
}

/// The number of paths with each decision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) send: u64,
    pub(crate) cached: u64,
    pub(crate) upstream: u64,
    pub(crate) too_large: u64,
}

impl Tally {
    pub(crate) fn of(plan: &[Planned]) -> Tally {
        let mut tally = Tally::default();
        for planned in plan {
            *match planned.verdict {
                SendVerdict::Send { .. } => &mut tally.send,
                SendVerdict::Cached => &mut tally.cached,
                SendVerdict::Upstream { .. } => &mut tally.upstream,
                SendVerdict::TooLarge { .. } | SendVerdict::NoRoom { .. } => &mut tally.too_large,
            } += 1;
        }
        tally
    }
}
