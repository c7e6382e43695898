//! Signs paths on demand with a cache's newest key. After a key rotation, a path has only its old signature while the
//! member that would re-sign it is offline, and a client that trusts only the new key would refuse it.
//!
//! A member with the secret key signs the paths that it serves. Other nodes request its signature. Only paths already
//! signed by a valid key are signed, so a request reveals nothing beyond read access.

use std::slice;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::rank;
use attic_p2p::record::PathRecord;
use attic_store::{PathInfo, StorePathHash, TrustedKeys};
use futures::StreamExt;
use tokio::time::timeout;

use crate::caches::Cache;
use crate::caches::signatures::countersign;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::PeerReply;
use crate::cluster::network::request::Countersign;
use crate::sys::task::blocking;

/// Returns the path info to serve, signed with the newest key if this node or a peer can do so quickly.
pub(crate) async fn with_newest_signature(
    context: &ClusterContext,
    cache: &Cache,
    record: &PathRecord,
) -> PathInfo {
    let fingerprint = record.info.fingerprint(&cache.settings.store_dir);
    let newest = TrustedKeys::new(cache.public_key());
    let is_current = |info: &PathInfo| newest.verify(&fingerprint, &info.signatures).is_some();
    let info = countersign(cache, record.info.clone());
    if is_current(&info) {
        return info;
    }
    // A peer's reply is untrusted, so only the signatures that verify against the cache's keys are taken from it.
    let accept = |reply: PathRecord| {
        let mut signed = info.clone();
        for signature in reply.info.signatures {
            let single = slice::from_ref(&signature);
            if cache.own_keys.verify(&fingerprint, single).is_some() {
                signed.add_signature(signature);
            }
        }
        Some(signed).filter(is_current)
    };
    let cache = record.cache;
    let hash = *info.path.hash();
    if context.network.is_dialing_on_demand() {
        let _ = timeout(REPLY_TIMEOUT, reach_signer(context, cache)).await;
    }
    let signers = connected_signers(context, cache, hash).await;
    let first_signed = async {
        let mut replies = context.call_each(&signers, Countersign { cache, hash });
        while let Some((_, reply)) = replies.next().await {
            if let Some(signed) = reply.ok().flatten().and_then(accept) {
                return Some(signed);
            }
        }
        None
    };
    let links = context.network.links();
    let signed_info = links.wait(&signers, REPLY_TIMEOUT, first_signed).await;
    signed_info.ok().flatten().unwrap_or(info)
}

/// Connects to a member that may have the key of a cache. Only a cluster too large for a full mesh needs this.
pub(crate) async fn reach_signer(context: &ClusterContext, id: CacheId) {
    let view = context.view.clone();
    let writers = blocking(move || {
        let members = view.members().into_iter().map(|member| member.node);
        let signers = members.filter(|node| *node != view.me && view.may_sign(*node, id));
        rank(view.me.as_bytes(), signers)
    });
    context.network.reach(&writers.await).await;
}

/// Returns a few connected signers. `audience` drops those that must not learn of the path, which may be private.
async fn connected_signers(
    context: &ClusterContext,
    id: CacheId,
    hash: StorePathHash,
) -> Vec<NodeId> {
    let mut writers = context.connected();
    let context = context.clone();
    blocking(move || {
        writers.retain(|node| context.view.may_sign(*node, id));
        let mut signers = context.audience((id, hash), rank(id.as_bytes(), writers));
        signers.truncate(SIGNERS_MAX);
        signers
    })
    .await
}

/// Replies to a peer with the cluster's records of these paths, signed with the local keys. This call blocks.
pub(crate) fn sign_for_peer(
    context: &ClusterContext,
    from: NodeId,
    cache: CacheId,
    hashes: &[StorePathHash],
) -> PeerReply {
    let mut local = context.local.caches.find_shared(&cache);
    if !context.view.may_read(from, cache) {
        local = None;
    }
    PeerReply::paths(hashes.iter().map(|hash| {
        let local = local.as_ref().filter(|local| local.secret.is_some())?;
        let record = context.view.path(cache, hash)?;
        let info = countersign(local, record.info.clone());
        Some(PathRecord { info, ..record })
    }))
}

const SIGNERS_MAX: usize = 3;
/// If no member replies within this time, the path is served with its existing signatures.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
