//! Compares this machine's clock with the bucket's or the peers', so that a fast clock does not expire paths too early.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::bucket::clock::server_time;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::request::ReadClock;
use crate::sys::clock::unix_now;

/// Returns how far the local clock is ahead of the bucket's, if this node is a keeper, or else of the median of a few
/// peers. Returns zero if the clock is behind, and `None` if there is no reply.
pub(crate) async fn clock_ahead(context: &ClusterContext) -> Option<Duration> {
    let bucket = context.bucket.as_ref().filter(|_| context.is_keeper());
    if let Some(shared) = bucket
        && let Ok(Ok(server)) = timeout(TIMEOUT, server_time(shared)).await
    {
        return Some(Duration::from_secs(unix_now().saturating_sub(server.0)));
    }
    let mut all = ahead_of_members(context, TIMEOUT).await;
    all.sort_unstable();
    // The lower median is used, because one peer with a slow clock would make this node seem ahead.
    let ahead = all[all.len().checked_sub(1)? / 2];
    Some(Duration::from_secs(ahead.try_into().unwrap_or(0)))
}

/// Returns the seconds by which this node's clock is ahead of each of a few members. A negative value means behind.
pub(crate) async fn ahead_of_members(context: &ClusterContext, time_limit: Duration) -> Vec<i64> {
    let mut peers = context.connected();
    peers.truncate(PEERS_QUERIED_MAX);
    let calls: FuturesUnordered<_> = peers
        .into_iter()
        .map(|node| context.call_unless_silent(node, ReadClock))
        .collect();
    calls
        .take_until(sleep(time_limit))
        .filter_map(|peer_time| async move {
            let now = unix_now().cast_signed();
            Some(now.saturating_sub_unsigned(peer_time.ok()?))
        })
        .collect()
        .await
}

const PEERS_QUERIED_MAX: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(5);
