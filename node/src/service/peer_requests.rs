//! Dispatches each query from another member of the cluster to the part of this node that replies to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::ticket::{Ticket, TicketKind};
use attic_p2p::record::Record;
use attic_p2p::signed::Signed;
use tokio::time::timeout;

use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::cluster::network::nix_store_query::NixStoreQuery;
use crate::cluster::network::peer_exchange::{self, peers_for};
use crate::cluster::network::query::{PeerQuery, PeerReply, SecretText};
use crate::cluster::replica::change_error::log_failure;
use crate::cluster::requests::countersign::sign_for_peer;
use crate::service::Services;
use crate::service::caches::pushed_by::reply_to_pushed_by;
use crate::service::cluster::Cluster;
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
            let copies = &cluster.member.bucket_copies;
            PeerReply::InBucket(copies.reply_to_member(from, cache, versions).await?)
        }
        PeerQuery::PushedBy(request) => {
            reply_to_pushed_by(&cluster.context, services, from, request).await?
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
        PeerQuery::Health => {
            health_reports::reply_to_admin(services, &cluster.context, from).await?
        }
        // The sender skips this node in lookups of unknown paths, until `Pushing` tells it that new paths arrive here.
        PeerQuery::WatchPushes => {
            let has_pushed = cluster.member.notices.add_watcher(from);
            PeerReply::WatchPushes(
                has_pushed || has_paths_ahead_of_gossip(services, &cluster, from),
            )
        }
        PeerQuery::WrittenLogEnd => {
            cluster.context.log.written().await;
            PeerReply::WrittenLogEnd(cluster.context.view.log_end())
        }
        query => blocking(move || respond_blocking(&cluster, from, query)).await?,
    })
}

/// Returns whether a near watcher may not know of a path that no notice covers, such as one from an upstream, or one
/// that waits for the log. A distant watcher waits for gossip, since querying this node would slow all its misses.
fn has_paths_ahead_of_gossip(services: &Services, cluster: &Cluster, watcher: NodeId) -> bool {
    let is_near = cluster.context.tier(&watcher) == Some(SourceTier::Lan);
    // A path passes from the downloads to the announcer, so this order overlooks none.
    is_near
        && (services.resolver.downloads.has_unstored(|_| true)
            || cluster.member.announcer.has_new_paths())
}

fn respond_blocking(cluster: &Arc<Cluster>, from: NodeId, query: PeerQuery) -> Option<PeerReply> {
    let context = &cluster.context;
    let ClusterContext { view, exchange, .. } = context;
    match query {
        PeerQuery::Paths { cache, hashes } => {
            // A node that was away for long may have paths that the cluster has removed, and must not bring them back.
            let may_read = view.may_read(from, cache) && !view.may_have_missed_removals();
            let found = hashes.iter().map(|hash| {
                if !may_read {
                    return None;
                }
                let local = context.local.caches.find_shared(&cache)?;
                cluster.member.announcer.path_record(&local, hash).ok()?
            });
            Some(PeerReply::paths(found))
        }
        // This node has sent `Sign` for a path whose metadata did not fit the request, and the signer now fetches it.
        PeerQuery::PathToSign(hash) => Some(PeerReply::Paths(vec![
            cluster.member.signings.long_path(&hash),
        ])),
        PeerQuery::Renew { certificate } => {
            let shown = Signed::decode(&certificate).ok();
            let next = shown.and_then(|shown| context.members.renew(from, &shown));
            Some(PeerReply::Renew(next.map(|next| next.encode().into())))
        }
        PeerQuery::Peers => {
            let connected = context.network.peers();
            let peers = peers_for(from, &connected, peer_exchange::random_index());
            Some(PeerReply::Peers(peers))
        }
        PeerQuery::Blob { cache, key } => {
            Some(PeerReply::Blob(context.blob_for(from, cache, &key)))
        }
        PeerQuery::KeepAttachments(request) => {
            log_failure(cluster.copier.reply_to_request(from, request)).map(PeerReply::Keep)
        }
        PeerQuery::ClusterKey => Some(PeerReply::ClusterKey(cluster_key_for(context, from))),
        PeerQuery::IsAdmin => Some(PeerReply::IsAdmin(context.members.is_admin())),
        // The sender, already a member, requests the rights of a ticket.
        PeerQuery::Redeem(ticket) => Some(PeerReply::Redeem(redeem_ticket_for(
            context, from, &ticket.0,
        ))),
        PeerQuery::Claims(report) => Some(PeerReply::Claims(
            cluster.builds.exchange.respond(from, report),
        )),
        PeerQuery::FindPrivate(hashes) => Some(PeerReply::FindPrivate(
            context.private_paths_for(from, &hashes),
        )),
        PeerQuery::Pushing => {
            cluster.member.notices.receive_notice(from);
            Some(PeerReply::Pushing)
        }
        // Neighbours test whether a public cache is faster than this node. They share an uplink, so they queue here.
        PeerQuery::EnterCrowd => {
            let position = exchange.test_queue().enter(from, Instant::now());
            Some(PeerReply::EnterCrowd(position))
        }
        PeerQuery::Clock => Some(PeerReply::Clock(unix_now())),
        PeerQuery::Countersign { cache, hashes } => {
            Some(sign_for_peer(context, from, cache, &hashes))
        }
        // Only a keeper takes reports of damaged packs in the bucket.
        PeerQuery::Damaged(packs) => {
            let bucket = context.bucket.as_ref()?;
            if !context.is_keeper() {
                return None;
            }
            bucket.receive_suspects(packs).then_some(PeerReply::Damaged)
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
        | PeerQuery::WatchPushes
        | PeerQuery::WrittenLogEnd
        | PeerQuery::Health => None,
    }
}

/// Gives an existing member the rights of a ticket, and returns whether it did. A counted ticket records its uses, and
/// applies only at a member's first. A keyless member stays keyless. Blocks on the disk.
fn redeem_ticket_for(
    context: &ClusterContext,
    member: NodeId,
    text: &str,
) -> Result<bool, AdmissionRefusal> {
    let members = &context.members;
    let known = members.view();
    let key = members
        .admin_key()
        .map_err(|_| AdmissionRefusal::TicketUnknown)?;
    let ticket: Ticket = text.parse().map_err(|_| AdmissionRefusal::Malformed)?;
    let ticket_id = ticket.key().id();
    let rights = known.rights_of(&member);
    if ticket.genesis() != &known.genesis {
        return Err(AdmissionRefusal::OtherCluster);
    }
    if known.revocations.is_withdrawn(ticket_id) {
        return Err(AdmissionRefusal::TicketRevoked);
    }
    if known.is_admin(&member) {
        return Ok(false);
    }
    let not_after = ticket.terms().not_after;
    let (mut terms, should_apply) = match ticket.kind() {
        TicketKind::Counted(_) => members.count_ticket_use(ticket_id, member)?,
        TicketKind::Open(_) if now() > not_after => {
            return Err(AdmissionRefusal::TicketExpired { not_after });
        }
        // An open ticket can be reused, which could undo `member set`. So it applies only if no rights were ever set.
        TicketKind::Open(_) => (ticket.terms(), rights.is_none()),
    };
    if should_apply {
        if context.is_keyless(member) {
            let keyless = terms.scopes.keyless();
            terms.scopes = keyless.map_err(|_| AdmissionRefusal::Malformed)?;
        }
        let rights = members.sign_rights(&key, member, (terms.role, terms.scopes), |rights| rights);
        // There is no need to wait for the log: the member itself waits until the record reaches it.
        context.log.append(vec![Record::Rights(rights)]).detach();
    }
    Ok(should_apply)
}

/// Returns the cluster key if `node` is an administrator that is still in the cluster.
fn cluster_key_for(context: &ClusterContext, node: NodeId) -> Option<SecretText> {
    let is_listed_admin = context.members.view().is_admin(&node);
    let key = context.members.cluster_key()?;
    if !is_listed_admin || context.view.is_excluded(node) {
        return None;
    }
    Some(SecretText(key.to_text()))
}

/// The wait for downloads to be stored is short, because the requester's Nix is waiting too.
const STORE_WAIT_MAX: Duration = Duration::from_millis(100);
