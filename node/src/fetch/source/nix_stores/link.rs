//! Sends requests to one member's Nix store, and decides how long lookups and downloads wait for the replies.
//!
//! A member that owes a reply and sends nothing counts as *silent* after the timeout of lookups, which then skip it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use attic_p2p::control::{REQUEST_DEADLINE, ResponseObserver};
use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use attic_p2p::link::{PeerLink, Reachability};
use attic_p2p::link_speed::TransferSample;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::context::ClusterContext;
use crate::cluster::exchange::BanCause;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::fetch::source::nix_stores::progress::PieceProgress;
use crate::fetch::source::nix_stores::window::{PiecePermit, PieceWindow};
use crate::nix_store::archive::PIECE_LEN;
use crate::sys::task::spawn;

/// The connection to one member that shares its Nix store. All lookups and transfers use it.
pub(super) struct MemberStoreLink {
    pub(super) node: NodeId,
    pub(super) window: Arc<PieceWindow>,
    context: ClusterContext,
    link: PeerLink,
    /// Counts the pieces, of all members, that have been in flight for longer than [`LATE_AFTER`].
    late_pieces: Arc<AtomicUsize>,
}

impl MemberStoreLink {
    pub(super) fn new(
        node: NodeId,
        context: ClusterContext,
        late_pieces: Arc<AtomicUsize>,
    ) -> Self {
        Self {
            node,
            window: Arc::default(),
            link: context.network.link(node),
            context,
            late_pieces,
        }
    }

    pub(super) fn is_banned(&self) -> bool {
        self.context.exchange.is_banned(&self.node)
    }

    /// Bans the only sender of a wrong NAR. It has hashed its copy before sending, so damage cannot be the cause.
    pub(super) fn ban(&self) {
        let why = "it sent a wrong NAR from its Nix store";
        self.context
            .exchange
            .ban(self.node, BanCause::WrongBytes, why);
    }

    /// An unknown distance counts as `Wan`.
    pub(super) fn tier(&self) -> SourceTier {
        let tier = self.context.source_tier(&self.node);
        tier.unwrap_or(SourceTier::Wan)
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.context.round_trip(&self.node).min(ROUND_TRIP_MAX)
    }

    pub(super) fn is_slow(&self) -> bool {
        self.context.exchange.is_slow(&self.node)
    }

    /// Estimates how long a piece would take if it were requested now.
    pub(super) fn piece_time(&self) -> Duration {
        let speed = self.context.exchange.speed(&self.node).unwrap_or_default();
        let expected = match speed.rate() {
            Some(_) => speed.time_for(self.window.bytes_in_flight() + PIECE_LEN),
            None => UNMEASURED_PIECE_TIME,
        };
        expected.max(self.window.longest_wait())
    }

    /// Returns how long a lookup waits while the link makes no progress. `PeerLink` allows time to resend one lost
    /// packet, and this timeout adds time for a second one, because Nix would build the path after a miss.
    pub(super) fn lookup_timeout(&self) -> Duration {
        let deadline = self.context.lookup_deadline();
        deadline.max(LOOKUP_TIMEOUT_MIN + 4 * self.round_trip())
    }

    /// Returns whether lookups have stopped waiting for the member. They wait longer while pieces from any member may
    /// saturate this node's network line, because replies then queue for longer than the measured round trip suggests.
    pub(super) fn is_silent(&self) -> bool {
        let timeout = self.lookup_timeout();
        self.link.is_silent(timeout)
            && (!self.may_line_be_full() || self.link.is_silent(timeout.max(REQUEST_DEADLINE)))
    }

    fn may_line_be_full(&self) -> bool {
        !self.window.is_empty()
            || self.late_pieces.load(Relaxed) > 0
            || self.context.exchange.links().is_congested()
    }

    pub(super) fn reachability(&self) -> Reachability {
        self.context.reachability(self.node)
    }

    pub(super) async fn until_silent(&self) {
        while !self.is_silent() {
            sleep(LOOKUP_TIMEOUT_MIN / 16).await;
        }
    }

    /// Sends a query. If the future is dropped, the request continues, so a late reply still counts as a sign of life.
    pub(super) async fn send(self: &Arc<Self>, query: NixStoreQuery) -> Option<NixStoreReply> {
        let link = Arc::clone(self);
        spawn(async move { link.request(query, None).await })
            .await
            .ok()?
    }

    /// Sends a query like `send`, and repeats it for up to `wait_max` while the member replies `RetryLater`.
    pub(super) async fn send_until_ready(
        self: &Arc<Self>,
        query: &NixStoreQuery,
        wait_max: Duration,
    ) -> Option<NixStoreReply> {
        let started_at = Instant::now();
        loop {
            let reply = self.send(query.clone()).await;
            if reply != Some(NixStoreReply::RetryLater) || started_at.elapsed() >= wait_max {
                return reply;
            }
        }
    }

    /// Requests a piece, and measures the link by it. A dropped future keeps the permit taken until the reply is in.
    pub(super) async fn fetch_piece(
        self: &Arc<Self>,
        query: NixStoreQuery,
        permit: PiecePermit,
        progress: Arc<PieceProgress>,
    ) -> Option<NixStoreReply> {
        let task = spawn(Arc::clone(self).request_piece(query, permit, progress));
        task.await.ok()?
    }

    async fn request_piece(
        self: Arc<Self>,
        query: NixStoreQuery,
        permit: PiecePermit,
        progress: Arc<PieceProgress>,
    ) -> Option<NixStoreReply> {
        let requested_at = Instant::now().into_std();
        let reply = self
            .request_counting_late(query, Arc::clone(&progress))
            .await?;
        if let Some(bytes) = reply.frame() {
            progress.complete(bytes.len() as u64);
            let sample = TransferSample {
                len: bytes.len() as u64,
                is_delta: matches!(
                    reply,
                    NixStoreReply::Delta(_) | NixStoreReply::RegionDelta(..)
                ),
                requested_at,
            };
            self.context
                .exchange
                .traffic()
                .add_received(self.node, sample.len);
            self.link.measure(sample);
            permit.record_reply(self.round_trip());
        }
        Some(reply)
    }

    async fn request_counting_late(
        &self,
        query: NixStoreQuery,
        progress: Arc<PieceProgress>,
    ) -> Option<NixStoreReply> {
        let mut request = pin!(self.request(query, Some(progress)));
        if let Ok(reply) = timeout(LATE_AFTER, &mut request).await {
            return reply;
        }
        self.late_pieces.fetch_add(1, Relaxed);
        let reply = request.await;
        self.late_pieces.fetch_sub(1, Relaxed);
        reply
    }

    async fn request(
        &self,
        query: NixStoreQuery,
        observer: Option<Arc<dyn ResponseObserver>>,
    ) -> Option<NixStoreReply> {
        let reply = self
            .context
            .call_prompt(self.node, query, observer)
            .await
            .ok();
        if reply == Some(NixStoreReply::RetryLater) {
            self.link.record_busy();
            sleep(RETRY_PAUSE).await;
        }
        reply
    }
}

const UNMEASURED_PIECE_TIME: Duration = Duration::from_millis(500);
const LOOKUP_TIMEOUT_MIN: Duration = Duration::from_millis(750);
/// A piece this slow reveals a saturated network before a lookup gives up. `is_congested` takes a second or two.
const LATE_AFTER: Duration = Duration::from_millis(400);
/// A longer round trip comes from a full queue, not from the distance.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// Keeps the waiting requests from flooding a busy member.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
