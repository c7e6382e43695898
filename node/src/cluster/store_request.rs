//! Sends a query about a member's Nix store.

use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::network::{Network, RequestError};
use attic_p2p::record::DelReason;
use attic_store::StorePathHash;
use tokio::time::{Instant, sleep};

use crate::cluster::query::{Query, Reply};
use crate::cluster::store_query::{StoreQuery, StoreReply};
use crate::cluster::view::DirectoryView;

/// Repeats a request that either side turned away for being busy.
pub(crate) async fn send_store_query(
    network: &Network,
    node: NodeId,
    query: StoreQuery,
) -> Option<StoreReply> {
    let (query, started, mut failures) = (Query::Store(query).encode(), Instant::now(), 0);
    while started.elapsed() < REQUEST_DEADLINE {
        let answer = network.request(node, query.clone()).await;
        match answer.map(|bytes| Reply::decode(&bytes)) {
            Ok(Some(Reply::Store(reply))) => return Some(reply),
            Err(RequestError::TooMany) => {}
            Err(RequestError::Failed) if failures < FAILURES_MAX => failures += 1,
            Ok(_) | Err(_) => break,
        }
        sleep(Duration::from_millis(4 << failures)).await;
    }
    None
}

/// Whether somebody has taken the path out of the cache on purpose. It is then neither offered
/// from a Nix store nor fetched from one. Blocks.
pub(crate) fn is_removed(view: &DirectoryView, cache: CacheId, hash: &StorePathHash) -> bool {
    match view.removal_reason(cache, hash) {
        Some(DelReason::Removed | DelReason::Quarantine) => true,
        Some(DelReason::Expired) | None => false,
    }
}

const FAILURES_MAX: u32 = 5;
