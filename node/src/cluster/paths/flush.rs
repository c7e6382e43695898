//! Waits until other members have received this node's log, or until this node has received theirs.
//!
//! A node must deliver its last records before it stops or leaves, because peers cannot request them afterwards.
//! The last record of a leaving node announces its departure, so that the members no longer wait for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::reconcile::{SyncRequest, SyncResponse, group_mask};
use attic_store::Backoff;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::network::request::{ReadWrittenLogEnd, SyncLogs};
use crate::cluster::replica::member_records::MemberRecords;
use crate::sys::clock::unix_now_millis;

/// Writes the pending records, and waits briefly until a peer, if there is any, has them. Returns at once if nothing
/// was written lately, or if this node is alone and its log does not accept writes yet.
pub(crate) async fn flush(context: &ClusterContext) {
    if context.is_standalone() && !context.view.is_writable() {
        return;
    }
    if timeout(WRITE_TIMEOUT, context.log.written()).await.is_err() {
        tracing::warn!("this node's latest changes are not in its log");
        return;
    }
    // This is the timestamp of this node's latest segment, in Unix milliseconds.
    let written_at = context.view.directory().hlc(context.me);
    let has_spread = unix_now_millis().saturating_sub(written_at) > SPREAD_MILLIS;
    if has_spread || context.network.peers().is_empty() {
        return;
    }
    // One peer is enough, as it forwards the records. Another may be asleep.
    let peers = context.connected();
    let confirmed =
        confirmations(context, peers, CONFIRM_TIMEOUT).any(|has_log| async move { has_log });
    if !confirmed.await {
        tracing::warn!(
            "no member confirmed this node's latest changes: it sends them when it is back"
        );
    }
}

/// Announces the departure, and waits briefly until some peers have it. No membership records are published afterwards.
pub(crate) async fn announce_departure(context: &ClusterContext, records: &Arc<MemberRecords>) {
    let records = Arc::clone(records);
    let log = &context.log;
    let commit = log.blocking(move |_| records.announce_departure()).await;
    let is_written = timeout(WRITE_TIMEOUT, commit.wait_unbounded()).await == Ok(Ok(()));
    let peers = context.connected();
    let confirmed: Vec<bool> = confirmations(context, peers, DEPARTURE_TIMEOUT)
        .collect()
        .await;
    if !is_written || confirmed.contains(&false) {
        tracing::warn!("some peers did not confirm this node's departure");
    }
}

/// Returns whether there are other members, and none confirms that it has all of this node's log.
pub(crate) async fn is_log_unconfirmed(context: &ClusterContext) -> bool {
    let Some(peers) = connected_persistent_members(context) else {
        return false;
    };
    // A member that has left an earlier request of the same command unanswered does not get the whole time again.
    let all_silent = join_all(peers.iter().map(|&peer| context.until_silent(peer)));
    let confirmations = confirmations(context, peers, CONFIRM_TIMEOUT);
    tokio::select! {
        biased;
        is_confirmed = confirmations.any(|has_log| async move { has_log }) => !is_confirmed,
        _ = all_silent => true,
    }
}

/// Fetches the new log segments of the connected members. Returns false if the cluster has other members, but the
/// comparison of logs succeeded with none of them.
pub(crate) async fn catch_up(context: &ClusterContext) -> bool {
    let Some(mut peers) = connected_persistent_members(context) else {
        return true;
    };
    peers.truncate(CONFIRMERS_MAX);
    for peer in &peers {
        context.view.replica().request_comparison(*peer);
    }
    // The requested comparisons start at the replica's next event, so this sends an empty one.
    context.log.apply_segments(Vec::new()).await;
    let has_compared = |peer: &NodeId| context.view.replica().has_compared(*peer);
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    let is_awaited = |peer: &NodeId| !has_compared(peer) && !context.is_silent(*peer);
    let mut polls = 0;
    while peers.iter().any(is_awaited) && Instant::now() < deadline {
        sleep(POLL_PAUSES.pause(polls)).await;
        polls += 1;
    }
    peers.iter().any(has_compared)
}

/// Waits until this node has the records of all pushes and pins that the connected writers of a cache have
/// acknowledged. A writer that is silent or slow is left out.
pub(crate) async fn await_acknowledged(context: &ClusterContext, cache: CacheId) {
    let view = &context.view;
    let mut writers = context.connected();
    writers.retain(|node| view.may_write(*node, cache));
    let waits = writers.into_iter().map(|writer| {
        let wait = async move {
            let Ok(seq) = context.call_unless_silent(writer, ReadWrittenLogEnd).await else {
                return;
            };
            while view.is_missing(writer, seq) {
                sleep(POLL_PAUSES.first).await;
            }
        };
        timeout(context.prompt_reply_limit(writer) + WRITE_MARGIN, wait)
    });
    join_all(waits).await;
}

/// Lists the connected members except CI jobs, which cannot pass records on. Returns `None` if no such member exists.
fn connected_persistent_members(context: &ClusterContext) -> Option<Vec<NodeId>> {
    let view = &context.view;
    let mut others: Vec<NodeId> = view.members().iter().map(|member| member.node).collect();
    others.retain(|node| *node != context.me && !view.is_temporary(*node));
    if others.is_empty() {
        return None;
    }
    others.retain(|node| context.is_connected(node));
    Some(others)
}

/// Returns one future for each of the first few `peers`, which waits until that peer has all of this node's log.
fn confirmations(
    context: &ClusterContext,
    peers: Vec<NodeId>,
    time_limit: Duration,
) -> FuturesUnordered<impl Future<Output = bool>> {
    let seq = context.view.log_end();
    let confirmers = peers.into_iter().take(CONFIRMERS_MAX);
    confirmers
        .map(|peer| log_reaches(context, peer, seq, time_limit))
        .collect()
}

/// Waits until a peer has this node's log up to `seq`. Returns false if the peer is silent, a request fails, or the
/// peer makes no progress for `time_limit` and for at least [`POLLS_MIN`] polls.
async fn log_reaches(
    context: &ClusterContext,
    peer: NodeId,
    seq: u64,
    time_limit: Duration,
) -> bool {
    let link = context.network.link(peer);
    let mut reached = 0;
    let mut advanced_at = Instant::now();
    let mut polls = 0;
    let mut polls_in_vain = 0;
    while (polls_in_vain < POLLS_MIN || advanced_at.elapsed() < time_limit)
        && let Ok(Some(end)) = link
            .wait(time_limit, log_end_at(context, peer, context.me))
            .await
    {
        if end >= seq {
            return true;
        }
        if end > reached {
            reached = end;
            advanced_at = Instant::now();
            polls_in_vain = 0;
        } else {
            polls_in_vain += 1;
        }
        sleep(POLL_PAUSES.pause(polls)).await;
        polls += 1;
    }
    false
}

/// Asks a peer where its copy of `author`'s log ends. Returns `None` if the peer is silent or the request fails.
async fn log_end_at(context: &ClusterContext, peer: NodeId, author: NodeId) -> Option<u64> {
    // Tips are requested for groups of nodes, and only the author's group is of interest.
    let groups = group_mask(&author);
    let request = SyncLogs(SyncRequest::Tips { groups }.encode());
    let bytes = context.call_unless_silent(peer, request).await.ok()?;
    let Ok(SyncResponse::Tips { tips, .. }) = SyncResponse::decode(&bytes) else {
        return None;
    };
    let tip = tips.iter().find(|tip| tip.node == author);
    Some(tip.map_or(0, |tip| tip.seq))
}

/// Waits until `nodes` have this node's current log, and returns those that do not get it in time.
pub(crate) async fn deliver_log(
    context: &ClusterContext,
    nodes: BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let seq = context.view.log_end();
    let missed = join_all(nodes.into_iter().map(|node| async move {
        let reached = log_reaches(context, node, seq, DELIVERY_TIMEOUT).await;
        (!reached).then_some(node)
    }));
    missed.await.into_iter().flatten().collect()
}

/// At most this many peers are polled. Each forwards the records to the others.
const CONFIRMERS_MAX: usize = 8;
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(3);
/// This exceeds the three seconds for which a starting node waits for peers before it writes to its log.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);
/// A record waits up to 250 ms before it is written, and is then synced and gossiped.
const WRITE_MARGIN: Duration = Duration::from_secs(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long, peers have this node's records anyway, because they compare logs periodically.
const SPREAD_MILLIS: u64 = 30_000;
/// A neighbour has a record within milliseconds, so the first pauses are short.
const POLL_PAUSES: Backoff = Backoff {
    first: Duration::from_millis(4),
    max: Duration::from_millis(50),
};
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// On a slow link, polls queue behind the log segments. Counting polls thus adapts the timeout to the link's speed.
const POLLS_MIN: u32 = 20;
