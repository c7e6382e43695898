//! Dispatches each query from another member of the cluster to the part of this node that replies to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use attic_p2p::signed::Signed;
use tokio::time::timeout;

use crate::cluster::network::nix_store_query::NixStoreQuery;
use crate::cluster::network::peer_exchange::{self, peers_for};
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::cluster::replica::change_error::log_failure;
use crate::cluster::requests::countersign::sign_for_peer;
use crate::service::Services;
use crate::service::caches::pushed_by::reply_to_pushed_by;
use crate::service::cluster::Cluster;
use crate::service::members::admins;
use crate::service::push::sign_for_peer::sign_for;
use crate::service::status::health_reports;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// Handles one query of the member `from`. `None` means that it gets no reply, as when it is not authorized.
pub(crate) async fn respond(
    services: &Arc<Services>,
    cluster: Arc<Cluster>,
    from: NodeId,
    query: PeerQuery,
) -> Option<PeerReply> {
    #[cfg(test)]
    cluster.queries.lock().push(query.encode());
    if let PeerQuery::Paths { hashes, .. } = &query {
        // A path that this node has just delivered may still be in a download's temporary file, so it is stored first.
        let downloads = &services.resolver.downloads;
        let stored = downloads.flush(|path| hashes.contains(path));
        let _ = timeout(STORE_WAIT_MAX, stored).await;
    }
    Some(match query {
        PeerQuery::Keep(request) => {
            PeerReply::Keep(cluster.promiser.handle_request(from, request).await)
        }
        // The sender asks which of these paths, each with a given NAR, are intact in the cluster's S3 bucket.
        PeerQuery::InBucket { cache, versions } => {
            let copies = &cluster.parts.promises.bucket_copies;
            PeerReply::InBucket(copies.reply_to_member(from, cache, versions).await?)
        }
        PeerQuery::PushedBy(request) => {
            reply_to_pushed_by(&cluster, services, from, request).await?
        }
        PeerQuery::Store(query) => {
            // The query is about a shared Nix store. `Changed` reports that the sender's store offers other paths now.
            if query == NixStoreQuery::Changed {
                cluster.sources.nix_stores.on_offer_changed(from);
            }
            PeerReply::Store(cluster.providers.nix_store.respond(from, query).await)
        }
        // `Pull` has this node pass on a NAR, usually from an upstream cache, and `FromBucket` one from the bucket.
        PeerQuery::Pull(pull) => {
            PeerReply::Pull(cluster.providers.upstream.respond(from, pull).await)
        }
        PeerQuery::FromBucket(request) => PeerReply::FromBucket(match &cluster.providers.bucket {
            Some(bucket) => bucket.offer(from, request).await,
            None => false,
        }),
        // This node is to sign and publish a path that was pushed to the sender. `Countersign` only returns signatures.
        PeerQuery::Sign(request) => {
            PeerReply::Sign(sign_for(&cluster, services, from, request).await)
        }
        PeerQuery::Health => health_reports::reply_to_admin(services, &cluster, from).await?,
        query => blocking(move || respond_blocking(&cluster, from, query)).await?,
    })
}

fn respond_blocking(cluster: &Arc<Cluster>, from: NodeId, query: PeerQuery) -> Option<PeerReply> {
    match query {
        PeerQuery::Paths { cache, hashes } => {
            // A node that was away for long may have paths that the cluster has removed, and must not bring them back.
            let may_read =
                cluster.view.may_read(from, cache) && !cluster.view.may_have_missed_removals();
            let found = hashes.iter().map(|hash| {
                if !may_read {
                    return None;
                }
                let local = cluster.context.local.caches.find_shared(&cache)?;
                cluster.parts.announcer.path_record(&local, hash).ok()?
            });
            Some(PeerReply::paths(found))
        }
        // This node has sent `Sign` for a path whose metadata did not fit the request, and the signer now fetches it.
        PeerQuery::PathToSign(hash) => {
            Some(PeerReply::Paths(vec![cluster.signings.long_path(&hash)]))
        }
        PeerQuery::Renew { certificate } => {
            let shown = Signed::decode(&certificate).ok();
            let next = shown.and_then(|shown| cluster.members.renew(from, &shown));
            Some(PeerReply::Renew(next.map(|next| next.encode().into())))
        }
        PeerQuery::Peers => {
            let connected = cluster.context.network.peers();
            let peers = peers_for(from, &connected, peer_exchange::random_index());
            Some(PeerReply::Peers(peers))
        }
        PeerQuery::Blob { cache, key } => {
            Some(PeerReply::Blob(cluster.context.blob_for(from, cache, &key)))
        }
        PeerQuery::KeepAttachments(request) => {
            log_failure(cluster.copier.reply_to_request(from, request)).map(PeerReply::Keep)
        }
        PeerQuery::ClusterKey => Some(PeerReply::ClusterKey(admins::cluster_key_for(
            cluster, from,
        ))),
        PeerQuery::IsAdmin => Some(PeerReply::IsAdmin(cluster.members.is_admin())),
        // The sender, already a member, requests the rights of a ticket.
        PeerQuery::Redeem(ticket) => Some(PeerReply::Redeem(admins::redeem_ticket_for(
            cluster, from, &ticket.0,
        ))),
        PeerQuery::Claims(report) => Some(PeerReply::Claims(
            cluster.builds.exchange.respond(from, report),
        )),
        PeerQuery::FindPrivate(hashes) => Some(PeerReply::FindPrivate(
            cluster.context.private_paths_for(from, &hashes),
        )),
        // The sender skips this node in lookups of unknown paths, until `Pushing` tells it that new paths arrive here.
        PeerQuery::WatchPushes => Some(PeerReply::WatchPushes(
            cluster.finder.notices.add_watcher(from),
        )),
        PeerQuery::Pushing => {
            cluster.finder.notices.receive_notice(from);
            Some(PeerReply::Pushing)
        }
        // Neighbours test whether a public cache is faster than this node. They share an uplink, so they queue here.
        PeerQuery::EnterCrowd => {
            let position = cluster.exchange.test_queue().enter(from, Instant::now());
            Some(PeerReply::EnterCrowd(position))
        }
        PeerQuery::Clock => Some(PeerReply::Clock(unix_now())),
        PeerQuery::Countersign { cache, hashes } => {
            Some(sign_for_peer(&cluster.context, from, cache, &hashes))
        }
        // Only a keeper takes reports of damaged packs in the bucket.
        PeerQuery::Damaged(packs) => {
            let shared = &cluster.keeper()?.writer.bucket;
            shared.receive_suspects(packs).then_some(PeerReply::Damaged)
        }
        PeerQuery::Unused2 | PeerQuery::Unused7 | PeerQuery::Unused18 => None,
        // `respond` handles these, except `Sync`, which belongs to the replication of the members' logs.
        PeerQuery::FromBucket(_)
        | PeerQuery::InBucket { .. }
        | PeerQuery::Keep(_)
        | PeerQuery::PushedBy(_)
        | PeerQuery::Pull(_)
        | PeerQuery::Sign(_)
        | PeerQuery::Store(_)
        | PeerQuery::Sync(_)
        | PeerQuery::Health => None,
    }
}

/// The wait for downloads to be stored is short, because the requester's Nix is waiting too.
const STORE_WAIT_MAX: Duration = Duration::from_millis(100);
