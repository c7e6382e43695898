//! Graceful departure: notifies the members so that they do not wait for this node.
//!
//! The node's last record states that its author has left, and spreads like any other. The node
//! waits until some peers have the record, because they cannot request it afterwards.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::reconcile::{Answer, Ask, bucket_of};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::cluster::Mesh;
use crate::cluster::query::{Query, Reply};
use crate::sys::task::blocking;

impl Mesh {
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
        let seq = self.view.log_end();
        let peers = self.network.peers().into_iter().take(WITNESSES_MAX);
        join_all(peers.map(|peer| self.log_reaches(peer.node, seq))).await;
    }

    /// Waits until a peer has this node's log up to `seq`; false if it cannot be asked.
    pub(super) async fn log_reaches(&self, peer: NodeId, seq: u64) -> bool {
        let buckets = bucket_of(&self.me);
        let query = Query::Sync(Ask::Tips { buckets }.encode());
        while let Some(Reply::Sync(bytes)) = query.send(&self.network, peer).await
            && let Ok(Answer::Tips { tips, .. }) = Answer::decode(&bytes)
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
const PAUSE: Duration = Duration::from_millis(50);
