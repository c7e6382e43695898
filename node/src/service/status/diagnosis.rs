//! Finds out for `doctor PATH` where a store path is, and why it is or is not served.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::link::Reachability;
use attic_p2p::record::RemovalReason;
use attic_store::{Signature, StorePathHash};
use futures::future::join_all;
use tokio::time::timeout;

use crate::api::diagnosis::{MissReason, PathDiagnosis, PathOfferStatus, ServedPath};
use crate::api::failure::Failure;
use crate::api::own_builds::{OnlyHereReason, UnreplicatedBuilds};
use crate::auth::Caller;
use crate::auto_push::queue::kept_local;
use crate::caches::Cache;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::fetch::resolve::{ClientLocation, Miss};
use crate::fetch::source::race::sides::RaceSides;
use crate::metrics::Origin;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::push::own_builds;
use crate::service::push::servers::SERVER_WAIT;
use crate::sys::clock::unix_now;
use crate::sys::random::random;
use crate::sys::task::blocking;

/// Looks for a path on this node's disk and at its sources. If none has it, names the members concerned.
/// `own` says whether this machine's Nix store is a source. Its unshared paths look absent to all but the admin.
pub(crate) async fn diagnose(
    services: &Arc<Services>,
    caller: &Caller,
    cache: Arc<Cache>,
    hash: StorePathHash,
    location: ClientLocation,
) -> Result<PathDiagnosis, Failure> {
    let local = Arc::clone(&services.local);
    let here = Arc::clone(&cache);
    let (row, mut own_store) = blocking(move || {
        (
            local.store.path(&here.name, &hash),
            local.nix_store.explain_offer(&local.caches, &here, &hash),
        )
    })
    .await;
    if *caller != Caller::Admin
        && matches!(
            own_store,
            PathOfferStatus::NotShared | PathOfferStatus::Excluded
        )
    {
        own_store = PathOfferStatus::Absent;
    }
    let found = match row? {
        Some(row) => {
            let served = ServedPath {
                is_in_cache: true,
                ..ServedPath::new("this node's disk", row.info)
            };
            Ok((served, Origin::Local))
        }
        None => find_at_source(services, &cache, hash, location).await,
    };
    let miss = found.as_ref().err().map(|miss| miss.reason());
    let (mut served, origin) = found.ok().unzip();
    if is_outsider(caller, &cache) {
        return Ok(PathDiagnosis {
            served,
            ..PathDiagnosis::default()
        });
    }
    if let Some(served) = served.as_mut().filter(|served| served.is_in_cache) {
        let cache = Arc::clone(&cache);
        let info = served.info.clone();
        let pushers = services.blocking(move |services| {
            let pushers = services.pushers_of(&cache, &info)?;
            let views = pushers.iter().map(|pusher| services.pusher_view(pusher));
            Ok::<_, Failure>(views.collect())
        });
        served.pushers = pushers.await?;
        let first = served.pushers.first().map(|pusher| pusher.node);
        served.was_pushed_here_first = first == Some(services.local.identity().node_id());
    }
    if origin == Some(Origin::Peer)
        && let Some(served) = &mut served
        && let Some(cluster) = services.cluster.get()
    {
        served.holders = cluster.names_of(cluster.member.finder.holders(&served.info.nar_hash));
    }
    let mut diagnosis = PathDiagnosis {
        served,
        miss,
        own_store,
        ..PathDiagnosis::default()
    };
    // A narinfo from a member's Nix store may be a stale cached one, so it counts only if a member still offers it.
    if (diagnosis.served.is_none() || origin == Some(Origin::NixStore))
        && let Some((shared, cluster)) = services.as_shared(&cache)
    {
        query_members(&cluster, shared.id, hash, &mut diagnosis).await;
        let mut offers = diagnosis.stores.iter().map(|(_, offer)| offer);
        if !offers.any(|offer| matches!(offer, PathOfferStatus::Offered(_))) {
            diagnosis.served = None;
            diagnosis.miss.get_or_insert(MissReason::Unknown);
        }
        if miss == Some(MissReason::BucketUnreachable) {
            let readers = cluster.context.bucket_readers(shared.id);
            diagnosis.bucket_readers = Some(cluster.names_of(readers));
        }
    }
    if diagnosis.served.is_none() {
        let reason = services
            .blocking(move |services| services.local.contents(&cache).removal(&hash))
            .await
            .unwrap_or(None);
        diagnosis.removed = reason.is_some();
        diagnosis.expired = reason.map(|reason| reason == RemovalReason::Expired);
        diagnosis.quarantined = reason == Some(RemovalReason::Quarantine);
        // `--packages-only` makes automatic pushes skip some builds. Only the admin may learn which were skipped here.
        let is_admin = *caller == Caller::Admin;
        diagnosis.packages_only = services
            .blocking(move |services| {
                let local = &services.local;
                let publishes_builds = own_builds::queue_target(services).is_some()
                    || local.nix_store.builds_cache(&local.caches).is_some();
                (publishes_builds && local.nix_store.is_packages_only())
                    || (is_admin
                        && kept_local::read(&local.data.queue(), unix_now()).contains_key(&hash))
            })
            .await;
    }
    Ok(diagnosis)
}

/// Counts the paths in the closure of a diagnosed path that are only on this machine or on no server, if any. It asks
/// the servers whether they are still copying them or are full.
pub(crate) async fn find_unreplicated(
    services: &Arc<Services>,
    caller: &Caller,
    cache: Arc<Cache>,
    hash: StorePathHash,
    diagnosis: &PathDiagnosis,
) -> Option<UnreplicatedBuilds> {
    if is_outsider(caller, &cache) {
        return None;
    }
    let findings = services
        .blocking(move |services| own_builds::find_for_path(services, &cache, hash))
        .await?;
    let builds = &findings.builds;
    let held_back = builds.count(&[OnlyHereReason::HeldBack]);
    // `HeldBack` paths stay in the push queue because they may be private, so a token must learn nothing about them.
    if held_back > 0 && matches!(caller, Caller::Token(_)) {
        return None;
    }
    // These three reasons mean that a push is pending. An unserved path without one is explained by the diagnosis.
    let queued = held_back + builds.count(&[OnlyHereReason::Queued, OnlyHereReason::NoSigner]);
    if diagnosis.served.is_none() && queued == 0 {
        return None;
    }
    Some(findings.query_servers(SERVER_WAIT).await)
}

/// Whether the caller may learn nothing of members and their Nix stores. That applies to a tenant, and to any token on
/// a tenant's cache, unless it may create caches of any name.
pub(crate) fn is_outsider(caller: &Caller, cache: &Cache) -> bool {
    let is_limited = matches!(caller, Caller::Token(_)) && !caller.may_create_any_name();
    caller.is_tenant() || (is_limited && cache.settings.tenant)
}

/// Adds to `diagnosis` the holders that are unreachable, and whether each member's Nix store offers the path.
/// `audience` lists the members that may learn of the path. Those that give no explanation are listed as `unasked`.
async fn query_members(
    cluster: &Arc<Cluster>,
    cache: CacheId,
    hash: StorePathHash,
    diagnosis: &mut PathDiagnosis,
) {
    let queried = Arc::clone(cluster);
    let (record, members, audience) = blocking(move || {
        let context = &queried.context;
        let mut members = queried.other_nodes();
        members.retain(|node| context.view.may_read(*node, cache));
        let audience = context.audience((cache, hash), members.clone());
        (context.view.path(cache, &hash), members, audience)
    })
    .await;
    let holders = match record {
        Some(record) if diagnosis.miss >= Some(MissReason::HoldersUnreachable) => {
            cluster.member.finder.candidates(&record.info.nar_hash)
        }
        Some(_) | None => Vec::new(),
    };
    for node in holders {
        if cluster.context.is_connected(&node) {
            diagnosis.silent_holders.push(cluster.member.name_of(node));
        } else {
            diagnosis.absent_holders.push(cluster.member.name_of(node));
            let reason = describe_unreachable(cluster, node);
            diagnosis.unreachable_holders.extend(reason);
        }
    }
    let audience = &audience;
    let query = |node: NodeId| async move {
        if !cluster.context.is_connected(&node) {
            return None;
        }
        // A member that must not learn of a private path is queried about a random one instead. Leaving
        // the member out would show the caller that a private cache has the path.
        let hash = if audience.contains(&node) {
            hash
        } else {
            StorePathHash::from_bytes(random())
        };
        let context = &cluster.context;
        let reply = context.call_unless_silent(node, NixStoreQuery::Explain { cache, hash });
        let link = context.network.link(node);
        link.wait(TIMEOUT, reply).await.ok()?.ok()
    };
    let replies = join_all(members.iter().copied().map(query)).await;
    for (node, reply) in members.into_iter().zip(replies) {
        match reply {
            Some(NixStoreReply::Explanation(offer)) => {
                diagnosis.stores.push((cluster.member.name_of(node), offer))
            }
            _ => {
                let name = describe_unreachable(cluster, node);
                diagnosis
                    .unasked
                    .push(name.unwrap_or_else(|| cluster.member.name_of(node)));
            }
        }
    }
}

/// Returns "name (seen by …)" for a member that is online, but that only another peer reaches.
fn describe_unreachable(cluster: &Cluster, node: NodeId) -> Option<String> {
    let context = &cluster.context;
    if context.is_connected(&node) {
        return None;
    }
    let peer = cluster.member.name_of(context.seen_by(&node)?);
    Some(format!("{} (seen by {peer})", cluster.member.name_of(node)))
}

/// Looks the path up as Nix's request would. If a public cache like cache.nixos.org has signed it, the node compares
/// the speeds of two `sides`, that cache and the members. The result says which would win, and why.
async fn find_at_source(
    services: &Services,
    cache: &Arc<Cache>,
    hash: StorePathHash,
    location: ClientLocation,
) -> Result<(ServedPath, Origin), Miss> {
    let path = services
        .resolver
        .resolve_path(cache, hash, location)
        .await?;
    if path.origin == Origin::S3 && path.nar.reachability() != Reachability::Reachable {
        return Err(Miss::NotYet(MissReason::BucketUnreachable));
    }
    let sides = services.resolver.sides(cache, &path, location).await;
    let config = &services.local.config;
    let public_keys = &config.nix_store.public_keys;
    let is_public = |signature: &Signature| {
        let name = signature.key_name();
        public_keys.iter().any(|key| key.name() == name)
    };
    let is_comparison_off = !config.pull_through.public_caches
        && !matches!(path.origin, Origin::Local | Origin::Upstream)
        && path.info.signatures.iter().any(is_public);
    let mut served = ServedPath {
        is_in_cache: matches!(path.origin, Origin::Peer | Origin::S3),
        is_in_own_store: path.origin == Origin::Local,
        ..ServedPath::new(describe_origin(path.origin), path.info)
    };
    if let Some(sides) = sides {
        describe_public_cache(&mut served, &sides).await;
    } else if is_comparison_off {
        let text = "An external cache has signed it, but is not tried, because `pull-through.public-caches` is false";
        served.other_source = Some(text.to_owned());
    }
    Ok((served, path.origin))
}

/// Notes in `served` why the public cache cannot deliver the path, or else which side is the `other_source`. If the
/// public cache would be preferred, it replaces the members in `served.from`, and `left_to` gets its URL.
async fn describe_public_cache(served: &mut ServedPath, sides: &RaceSides) {
    let url = sides.public_cache.public_url().map(ToString::to_string);
    let public_cache = url.as_deref().unwrap_or(describe_origin(Origin::Upstream));
    let found = timeout(TIMEOUT, sides.find_at_public_cache()).await;
    // The narinfo may be a cached one, so a current fault takes precedence over finding it.
    served.other_source_fault = match (sides.public_cache.public_cache_error(), found) {
        (Some(fault), _) => Some(format!("the node cannot use {public_cache}: {fault}")),
        (None, Ok(Err(_))) => Some(format!(
            "{public_cache} has signed it, but does not offer it"
        )),
        (None, Err(_)) => Some(format!(
            "{public_cache} has signed it, but does not answer in time"
        )),
        (None, Ok(Ok(_))) => None,
    };
    if served.other_source_fault.is_some() {
        return;
    }
    served.other_source = Some(if sides.prefers_public_cache() {
        let members = std::mem::replace(&mut served.from, public_cache.to_owned());
        served.left_to = url;
        let why = if sides.spares_members {
            "is paused or away"
        } else {
            "has been no faster"
        };
        format!("It could also come from {members}, which {why}")
    } else {
        format!("It could also come from {public_cache}, which takes over if it is faster")
    });
}

fn describe_origin(origin: Origin) -> &'static str {
    match origin {
        Origin::Local => "the Nix store of the node's machine",
        Origin::Peer => "another member",
        Origin::NixStore => "the Nix store of a member",
        Origin::S3 => "the bucket",
        Origin::Upstream => "an upstream",
    }
}

/// How long the diagnosis waits for a member or a public cache.
const TIMEOUT: Duration = Duration::from_secs(2);
