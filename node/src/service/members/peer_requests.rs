//! Dispatches each query from another member to the part of the node that replies to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::copies::KeepReply;
use attic_p2p::ids::NodeId;
use attic_p2p::signed::Signed;
use tokio::time::timeout;

use crate::cluster::network::nix_store_query::StoreQuery;
use crate::cluster::network::peer_exchange::{self, peers_for};
use crate::cluster::network::query::{Query, Reply};
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::requests::countersign::countersign;
use crate::service::Services;
use crate::service::caches::pushed_by::answer_pushed_by;
use crate::service::cluster::Cluster;
use crate::service::members::admins;
use crate::service::push::sign_for_peer::sign_for;
use crate::service::status::verdicts;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// Handles one query of the member `from`. `None` means that it gets no reply, as when it is not authorized.
pub(crate) async fn respond(
    services: &Arc<Services>,
    cluster: Arc<Cluster>,
    from: NodeId,
    query: Query,
) -> Option<Reply> {
    #[cfg(test)]
    cluster.queries.lock().push(query.encode());
    if let Query::Paths { hashes, .. } = &query {
        // A path that this node has just delivered may still wait in the spool.
        let stored = services
            .resolver
            .downloads
            .flush(|path| hashes.contains(path));
        let _ = timeout(STORE_WAIT_MAX, stored).await;
    }
    Some(match query {
        Query::Keep(request) => Reply::Keep(cluster.promiser.answer(from, request).await),
        Query::Hold { cache, hashes } => {
            let answers = cluster
                .promiser
                .answer_older(from, (cache, hashes), false)
                .await;
            let accepted = answers
                .iter()
                .filter(|answer| matches!(answer, KeepReply::Promised | KeepReply::Working));
            Reply::Hold {
                accepted: accepted.count() as u32,
            }
        }
        Query::Promise { cache, hashes } => {
            let answers = cluster
                .promiser
                .answer_older(from, (cache, hashes), true)
                .await;
            Reply::Promise(
                answers
                    .iter()
                    .map(|answer| *answer == KeepReply::Promised)
                    .collect(),
            )
        }
        Query::InBucket { cache, builds } => {
            let copies = &cluster.owners.promises.bucket_copies;
            Reply::InBucket(copies.answer(from, cache, builds).await?)
        }
        Query::PushedBy(request) => answer_pushed_by(&cluster, services, from, request).await?,
        Query::Store(query) => {
            if query == StoreQuery::Changed {
                cluster.sources.nix_stores.offer_changed(from);
            }
            Reply::Store(cluster.providers.nix_store.respond(from, query).await)
        }
        Query::Pull(pull) => Reply::Pull(cluster.providers.upstream.respond(from, pull).await),
        Query::FromBucket(request) => Reply::FromBucket(match &cluster.providers.bucket {
            Some(bucket) => bucket.offer(from, request).await,
            None => false,
        }),
        Query::Sign(request) => Reply::Sign(sign_for(&cluster, services, from, request).await),
        Query::Verdict => verdicts::answer(services, &cluster, from).await?,
        query => blocking(move || respond_blocking(&cluster, from, query)).await?,
    })
}

/// Handles the queries that need no async work, on a blocking thread.
fn respond_blocking(cluster: &Arc<Cluster>, from: NodeId, query: Query) -> Option<Reply> {
    match query {
        Query::Paths { cache, hashes } => {
            let may_read = cluster.view.may_read(from, cache) && !cluster.view.is_out_of_touch();
            let found = hashes.iter().map(|hash| {
                if !may_read {
                    return None;
                }
                let local = cluster.context.local.caches.find_shared(&cache)?;
                cluster.owners.announcer.path_record(&local, hash).ok()?
            });
            Some(Reply::paths(found))
        }
        Query::PathToSign(hash) => Some(Reply::Paths(vec![cluster.signings.long_path(&hash)])),
        Query::Renew { certificate } => {
            let shown = Signed::decode(&certificate).ok();
            let next = shown.and_then(|shown| cluster.members.renew(from, &shown));
            Some(Reply::Renew(next.map(|next| next.encode().into())))
        }
        Query::Peers => {
            let peers = peers_for(
                from,
                &cluster.context.network.peers(),
                peer_exchange::random_index(),
            );
            Some(Reply::Peers(peers))
        }
        Query::Blob { cache, key } => {
            Some(Reply::Blob(cluster.context.blob_for(from, cache, &key)))
        }
        Query::KeepAttachments(request) => {
            log_failure(cluster.copier.answer(from, request)).map(Reply::Keep)
        }
        Query::ClusterKey => Some(Reply::ClusterKey(admins::key_for(cluster, from))),
        Query::IsAdmin => Some(Reply::IsAdmin(cluster.members.issues())),
        Query::Redeem(ticket) => Some(Reply::Redeem(admins::redeem_for(cluster, from, &ticket.0))),
        Query::IsLeaving => Some(Reply::IsLeaving(cluster.owners.promises.is_leaving())),
        Query::Claims(report) => Some(Reply::Claims(cluster.builds.exchange.respond(from, report))),
        Query::Private(hashes) => Some(Reply::Private(
            cluster.context.private_facts_for(from, &hashes),
        )),
        Query::WatchPushes => Some(Reply::WatchPushes(cluster.finder.notices.add_watcher(from))),
        Query::Pushing => {
            cluster.finder.notices.receive(from);
            Some(Reply::Pushing)
        }
        Query::EnterCrowd => {
            let place = cluster.exchange.crowd().enter(from, Instant::now());
            Some(Reply::EnterCrowd(place))
        }
        Query::Clock => Some(Reply::Clock(unix_now())),
        Query::Vouch { cache, hashes } => Some(countersign(&cluster.context, from, cache, &hashes)),
        Query::Damaged(packs) => {
            let shared = &cluster.keeper()?.writer.bucket;
            shared.receive_suspects(packs).then_some(Reply::Damaged)
        }
        // These are handled by `respond`, or by the replica.
        Query::FromBucket(_)
        | Query::Hold { .. }
        | Query::InBucket { .. }
        | Query::Keep(_)
        | Query::Promise { .. }
        | Query::PushedBy(_)
        | Query::Pull(_)
        | Query::Sign(_)
        | Query::Store(_)
        | Query::Sync(_)
        | Query::Verdict => None,
    }
}

/// The wait for spooled downloads is short, because the requester's Nix is waiting too.
const STORE_WAIT_MAX: Duration = Duration::from_millis(100);
