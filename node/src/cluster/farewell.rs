//! Delivers this node's last records before it stops or leaves: peers cannot request them afterwards.
//!
//! The last record of a node that leaves says so, and the members no longer wait for it.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::reconcile::{SyncRequest, SyncResponse, bucket_of};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::cluster::Mesh;
use crate::cluster::query::{Query, Reply};
use crate::sys::clock::unix_now_millis;
use crate::sys::task::blocking;

impl Mesh {
    /// Writes the pending records, and waits briefly until a peer, if there is any, has them. Returns
    /// at once if nothing was announced lately.
    pub(crate) async fn flush(&self) {
        if self.is_alone() && !self.view.is_writable() {
            return;
        }
        if timeout(WRITE_MAX, self.written()).await.is_err() {
            return tracing::warn!("this node's latest changes are not in its log");
        }
        let written_at = self.view.directory().hlc(self.me);
        let has_spread = unix_now_millis().saturating_sub(written_at) > SPREAD_MILLIS;
        if has_spread || self.network.peers().is_empty() {
            return;
        }
        // One peer is enough, as it forwards the records. Another may be asleep.
        let confirmed = self.confirmations().any(|has_log| async move { has_log });
        if timeout(CONFIRM_MAX, confirmed).await != Ok(true) {
            tracing::warn!(
                "no member confirmed this node's latest changes: it sends them when it is back"
            );
        }
    }

    /// Waits until the log has all records that were appended so far.
    async fn written(&self) {
        while !self.announcer.is_drained() {
            sleep(PAUSE).await;
        }
        // The runtime handles one event at a time, so it has queued the records once it answers.
        self.take_found(Vec::new()).await;
        while self.view.replica().backlog().outbox_bytes > 0 {
            sleep(PAUSE).await;
        }
    }

    /// Announces the departure and waits briefly until some peers, if any, have it. The node
    /// publishes no membership records afterwards.
    pub(crate) async fn depart(&self) {
        let announcer = Arc::clone(&self.announcer);
        blocking(move || announcer.announce_departure()).await;
        let confirmed = timeout(FAREWELL_MAX, self.departure_confirmed());
        if confirmed.await.is_err() {
            tracing::warn!("some peers did not confirm this node's departure");
        }
    }

    async fn departure_confirmed(&self) {
        while self.view.left_at(self.me).is_none() {
            sleep(PAUSE).await;
        }
        self.confirmations().count().await;
    }

    /// For each of some peers, a wait until it has all of this node's log.
    fn confirmations(&self) -> FuturesUnordered<impl Future<Output = bool>> {
        let seq = self.view.log_end();
        let peers = self.network.peers().into_iter().take(WITNESSES_MAX);
        peers.map(|peer| self.log_reaches(peer.node, seq)).collect()
    }

    /// Waits until a peer has this node's log up to `seq`; false if it cannot be asked.
    pub(super) async fn log_reaches(&self, peer: NodeId, seq: u64) -> bool {
        let buckets = bucket_of(&self.me);
        let query = Query::Sync(SyncRequest::Tips { buckets }.encode());
        while let Some(Reply::Sync(bytes)) = query.send(&self.network, peer).await
            && let Ok(SyncResponse::Tips { tips, .. }) = SyncResponse::decode(&bytes)
        {
            if tips.iter().any(|tip| tip.node == self.me && tip.seq >= seq) {
                return true;
            }
            sleep(PAUSE).await;
        }
        false
    }
}

/// Maximum peers polled for the record. Each forwards it to the rest.
const WITNESSES_MAX: usize = 8;
const FAREWELL_MAX: Duration = Duration::from_secs(3);
/// After a start without peers, the log takes no records for three seconds.
const WRITE_MAX: Duration = Duration::from_secs(4);
const CONFIRM_MAX: Duration = Duration::from_secs(2);
/// After this long, peers have compared logs and fetched what gossip lost.
const SPREAD_MILLIS: u64 = 30_000;
const PAUSE: Duration = Duration::from_millis(50);
