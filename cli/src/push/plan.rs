//! Decides from the node's reply to a push plan which paths to send. Does no I/O.
//!
//! A path that an upstream has signed is skipped, since Nix can fetch it there. The reply gives some upstream keys in
//! full (`skip_signed_by`), whose signatures must verify. It gives others only by name (`upstream_key_names`), and for
//! such a key a signature with that name is enough.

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
pub(crate) struct PlannedPushPath {
    pub(crate) path: LocalPath,
    pub(crate) decision: SendDecision,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendDecision {
    /// The path is missing in the cache.
    Send {
        /// The name of an upstream key whose signature on the path does not verify, so that the path is sent after all.
        unproven: Option<String>,
    },
    /// The cache has the path.
    Cached,
    /// An upstream key signed the path.
    Upstream { key: String },
    /// The NAR exceeds the node's size limit.
    TooLarge { nar_size_max: u64 },
    /// The NAR exceeds `capacity`, the bytes that fit below the node's size cap even if it evicts all that it can.
    /// `because` says why the node cannot free more.
    OverSizeCap {
        capacity: u64,
        because: Option<String>,
    },
}

impl PlannedPushPath {
    /// Returns the path and where it is available, as the filter of `--exclude` and `--size-max` needs to know.
    /// `in_cluster` has the paths that other members keep.
    pub(crate) fn located(
        &self,
        in_cluster: &BTreeSet<StorePathHash>,
    ) -> (&PathInfo, PathAvailability) {
        let info = &self.path.info;
        let location = match self.decision {
            SendDecision::Cached => PathAvailability::Node,
            SendDecision::Upstream { .. } => PathAvailability::Upstream,
            _ if in_cluster.contains(info.path.hash()) => PathAvailability::Cluster,
            _ => PathAvailability::Nowhere,
        };
        (info, location)
    }
}

/// Decides for each path whether to send it, preserving order. Removes signatures that name an upstream key but do not
/// verify. Malformed upstream keys are ignored.
pub(crate) fn decide(
    closure: Closure,
    reply: &PushPlanReply,
    ignore_upstream: bool,
) -> Vec<PlannedPushPath> {
    let upstream_keys = UpstreamKeys::new(&reply.skip_signed_by, &reply.upstream_key_names);
    let upstream = &upstream_keys.keys;
    let is_verifiable_key = |name: &str| upstream.keys().iter().any(|key| key.name() == name);
    let filters = !ignore_upstream && !reply.cache_everything;
    let missing: BTreeSet<_> = reply.missing.iter().collect();
    let nar_size_max = reply.nar_size_max;
    let capacity = reply.room.unwrap_or(u64::MAX);

    let decide_path = |info: &PathInfo| {
        if !missing.contains(info.path.hash()) {
            return SendDecision::Cached;
        }
        let upstream_key = upstream_keys.key_name(info, &closure.store_dir);
        // `upstream_key` is either a full key whose signature has verified, or one that is known only by name.
        let is_proven = upstream_key.is_some_and(is_verifiable_key);
        match upstream_key {
            Some(key) if filters => SendDecision::Upstream { key: key.into() },
            _ if info.nar_size > nar_size_max => SendDecision::TooLarge { nar_size_max },
            _ if info.nar_size > capacity => SendDecision::OverSizeCap {
                capacity,
                because: reply.full_because.clone(),
            },
            _ => {
                let mut names = info.signatures.iter().map(Signature::key_name);
                let unproven = names.find(|name| !is_proven && is_verifiable_key(name));
                SendDecision::Send {
                    unproven: unproven.map(str::to_owned),
                }
            }
        }
    };
    let plan = |mut path: LocalPath| {
        let decision = decide_path(&path.info);
        // Only the paths to send lose their bad signatures, since verifying takes time and most paths are not sent.
        if !matches!(
            decision,
            SendDecision::Cached | SendDecision::Upstream { .. }
        ) {
            let fingerprint = path.info.fingerprint(&closure.store_dir);
            path.info.signatures.retain(|signature| {
                let alone = std::slice::from_ref(signature);
                !is_verifiable_key(signature.key_name())
                    || upstream.verify(&fingerprint, alone).is_some()
            });
        }
        PlannedPushPath { path, decision }
    };
    closure.paths.into_iter().map(plan).collect()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DecisionTally {
    pub(crate) send: u64,
    pub(crate) cached: u64,
    pub(crate) upstream: u64,
    pub(crate) too_large: u64,
}

impl DecisionTally {
    pub(crate) fn from_plan(plan: &[PlannedPushPath]) -> Self {
        let mut counts = Self::default();
        for planned in plan {
            match planned.decision {
                SendDecision::Send { .. } => counts.send += 1,
                SendDecision::Cached => counts.cached += 1,
                SendDecision::Upstream { .. } => counts.upstream += 1,
                SendDecision::TooLarge { .. } | SendDecision::OverSizeCap { .. } => {
                    counts.too_large += 1
                }
            }
        }
        counts
    }
}
