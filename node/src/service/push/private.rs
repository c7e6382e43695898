//! Finds the private paths that a push to a public cache would expose, so that the client can leave them out.
//!
//! The response must not reveal what a private cache contains. So a caller that may not read that cache learns only of
//! paths for which it presents the cache's signature.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use attic_store::{PathInfo, PublicKey, StorePathHash};

use crate::api::failure::Failure;
use crate::api::sharing::PRIVATE_KEYS_MAX;
use crate::api::{ErrorKind, PrivatePathsQuery, PrivatePathsReport};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::audience::{
    Audience, AudienceInputs, PrivateCacheId, UnknownAudienceCause, decide_audience,
};
use crate::caches::privacy::PrivacySnapshot;
use crate::cluster::network::query::PrivateMatches;
use crate::service::Services;
use crate::service::cluster::Cluster;

/// Whether a client must check its push for private paths. Only the admin may learn that no private cache exists.
pub(super) fn needs_check(services: &Services, caller: &Caller, cache: &Cache) -> bool {
    if !cache.settings.public {
        return false;
    }
    if *caller != Caller::Admin {
        return true;
    }
    let privacy = services.local.privacy.now();
    privacy.has_private_caches() || privacy.unknown_cause.is_some()
}

/// Marks paths as private, to keep them out of public caches. A guest may name only paths that are in the Nix store, so
/// that it cannot fill the node's memory. Blocks.
pub(crate) fn remember_paths(
    services: &Services,
    caller: &Caller,
    mut hashes: Vec<StorePathHash>,
) -> Result<(), Failure> {
    if *caller != Caller::Admin {
        let valid = services.local.nix_store.valid_among(&hashes);
        hashes = valid.iter().map(|info| *info.path.hash()).collect();
    }
    let history = &services.local.caches.private_history;
    history
        .remember_own_paths(&hashes)
        .map_err(Failure::internal)
}

/// Marks the paths that these keys have signed as private. Blocks.
pub(crate) fn remember_keys(services: &Services, keys: &[PublicKey]) -> Result<(), Failure> {
    let caches = &services.local.caches;
    if caches.count_foreign_keys() + keys.len() > PRIVATE_KEYS_MAX {
        let message = format!("the node records at most {PRIVATE_KEYS_MAX} keys of private caches");
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    caches
        .remember_foreign_keys(keys)
        .map_err(Failure::internal)
}

/// Finds the paths that are private, and those that may be. Queries members if this node cannot decide.
pub(crate) async fn find_private(
    services: &Arc<Services>,
    caller: Caller,
    query: PrivatePathsQuery,
) -> PrivatePathsReport {
    let query = Arc::new(query);
    let mut reported = None;
    if let Some(cluster) = services.cluster.get() {
        let (queried, query) = (Arc::clone(&cluster), Arc::clone(&query));
        let find = move |_: &_| paths_to_query(&queried, &query.paths);
        let hashes = services.blocking(find).await;
        if !hashes.is_empty() {
            // Just after startup, this waits until the other members have been contacted.
            cluster.member.finder.sync.wait().await;
            reported = cluster.context.query_private_paths(&hashes).await;
        }
    }
    services
        .blocking(move |services| build_report(services, &caller, &query, reported.as_ref()))
        .await
}

/// Returns the paths of which members may know more: this node lacks the read key of some private cache, or is a CI
/// job, which does not know what private caches had earlier. Blocks.
fn paths_to_query(cluster: &Cluster, paths: &[PathInfo]) -> Vec<StorePathHash> {
    let privacy = cluster.context.local.privacy.now();
    let needs_history = cluster.context.is_ci_job && privacy.has_private_caches();
    if privacy.unknown_cause != Some(UnknownAudienceCause::MissingReadKey) && !needs_history {
        return Vec::new();
    }
    paths
        .iter()
        .filter(|info| !matches!(privacy.of_path(info), Audience::ReadersOf(_)))
        .filter(|info| !privacy.is_published(info))
        .map(|info| *info.path.hash())
        .collect()
}

/// Decides who may see each path, from the `evidence` of this node and what members have `reported`: the private caches
/// that ever had it (`stored_in`) or signed it. The report lists it as `held` if one has it now. Blocks on the disk.
fn build_report(
    services: &Services,
    caller: &Caller,
    query: &PrivatePathsQuery,
    reported: Option<&PrivateMatches>,
) -> PrivatePathsReport {
    let privacy = &services.local.privacy;
    let snapshot = match &query.trusted_keys {
        Some(keys) => privacy.for_client(keys, &query.private_keys),
        None => privacy.now(),
    };
    let mut private_caches = BTreeMap::<StorePathHash, Vec<PrivateCacheId>>::new();
    for (hash, cache) in reported.iter().flat_map(|reported| &reported.paths) {
        private_caches.entry(*hash).or_default().push(cache.clone());
    }
    let mut report = PrivatePathsReport {
        has_checked_keys: query.trusted_keys.is_some() && !query.private_keys.is_empty(),
        ..PrivatePathsReport::default()
    };
    for info in &query.paths {
        let hash = *info.path.hash();
        let mut evidence = snapshot.inputs(info);
        if let Some(reported) = reported {
            for cache in private_caches.remove(&hash).unwrap_or_default() {
                snapshot.add_private_cache(&mut evidence, &hash, cache);
            }
            add_member_keys(&mut evidence, &snapshot, reported, info);
        }
        // A tenant could make any path private by pushing it. So a tenant's cache, if the client's Nix does not trust
        // its key, counts only if the caller itself has pushed the path.
        for cache in mem::take(&mut evidence.in_tenant_caches) {
            if has_pushed(services, caller, &cache, info) {
                evidence.stored_in.push(cache);
            }
        }
        snapshot.add_publication(&mut evidence, info);
        evidence
            .stored_in
            .retain(|cache| may_query(services, caller, cache));
        let is_still_stored = snapshot.is_in_any(&evidence.stored_in, &hash);
        let is_unsigned = evidence.signed_by.is_empty();
        match decide_audience(evidence) {
            Audience::Everybody => {}
            Audience::ReadersOf(_) => {
                report.private.push(hash);
                if is_still_stored {
                    report.held.push(hash);
                }
                if is_unsigned {
                    report.unsigned.push(hash);
                }
            }
            Audience::Unknown(_) => report.unknown.push(hash),
        }
    }
    report
}

/// Adds the signatures by the private caches' keys that members have sent. A missing read key then no longer matters.
fn add_member_keys(
    evidence: &mut AudienceInputs,
    privacy: &PrivacySnapshot,
    reported: &PrivateMatches,
    info: &PathInfo,
) {
    for (cache, key) in &reported.keys {
        if privacy.has_signed(key, info) {
            evidence.signed_by.push(cache.clone());
        }
    }
    evidence
        .unknown_cause
        .take_if(|cause| *cause == UnknownAudienceCause::MissingReadKey);
}

/// Whether the subject of the caller's token has pushed the path to the cache `to`. This node's list of pushers is
/// consulted because the client's machine may have no node, and then keeps no record of its own pushes.
fn has_pushed(services: &Services, caller: &Caller, to: &PrivateCacheId, info: &PathInfo) -> bool {
    let Caller::Token(token) = caller else {
        return false;
    };
    let caches = services.local.caches.snapshot();
    let Some(cache) = caches.values().find(|cache| cache.is_or_was(to)) else {
        return false;
    };
    let pushers = services.pushers_of(cache, info).unwrap_or_default();
    pushers
        .iter()
        .any(|pusher| token.subject.as_ref() == Some(&pusher.subject))
}

/// Whether the caller may find out what a cache has. Push rights suffice, since any push reveals that too.
fn may_query(services: &Services, caller: &Caller, cache: &PrivateCacheId) -> bool {
    let here = cache
        .id
        .and_then(|id| services.local.caches.find_shared(&id));
    let name = here.as_ref().map_or(&cache.name, |here| &here.name);
    let rights = services.rights(caller, name.as_str());
    rights.pull || rights.push
}
