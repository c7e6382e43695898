//! Exchanges build claims with other members, so that two of them do not build the same derivation at the same time.
//!
//! A [`ClaimReport`] lists all claims of its sender. A claim is first proposed. Members reply with their own reports,
//! and one that claims the same build is an objection.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::builds::claims::{ClaimReport, ClaimTable, OBJECTION_TIME};
use attic_p2p::ids::{BuildId, CacheId, NodeId};
use attic_p2p::time::UnixMillis;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::cluster::clock::ProtocolClock;
use crate::cluster::context::ClusterContext;
use crate::sys::task::{TaskSet, blocking};
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// Connects the [`ClaimTable`] state machine to the network and the clock. The code in `build_once` calls it. Only
/// writers of a cache can claim its builds, and only its readers are told.
pub(crate) struct BuildClaimExchange {
    context: ClusterContext,
    clock: ProtocolClock,
    claims: Mutex<ClaimTable>,
    /// This wakes the [`BuildClaimSender`], because a report may be due.
    changed: Notify,
    /// This wakes `propose` whenever a member has replied.
    replies: watch::Sender<()>,
}

impl BuildClaimExchange {
    pub(crate) fn new(context: ClusterContext) -> Self {
        let clock = ProtocolClock::new();
        Self {
            claims: Mutex::new(ClaimTable::new(context.me, clock.now())),
            changed: Notify::new(),
            replies: watch::Sender::new(()),
            context,
            clock,
        }
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&ClaimTable, UnixMillis) -> T) -> T {
        read(&self.claims.lock(), self.clock.now())
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut ClaimTable, UnixMillis) -> T) -> T {
        let result = change(&mut self.claims.lock(), self.clock.now());
        self.changed.notify_one();
        result
    }

    /// Proposes to run a build, and waits for objections. The caller then confirms or releases the claim. If the future
    /// is dropped, the proposal remains.
    pub(crate) async fn propose(&self, build: BuildId, cache: CacheId) {
        let mut replies = self.replies.subscribe();
        let version = self.change(|claims, now| claims.propose(build, cache, now));
        let objections = async {
            let audience = self.audience(cache).await;
            while !self.read(|claims, now| claims.is_acknowledged(version, &audience, now)) {
                // This cannot fail, because `self` owns the sender.
                let _ = replies.changed().await;
            }
        };
        let _ = timeout(OBJECTION_TIME, objections).await;
    }

    /// Processes a member's report, and returns this node's report as the reply. This call blocks.
    pub(crate) fn respond(&self, from: NodeId, report: ClaimReport) -> ClaimReport {
        let report = self.checked(from, report);
        let own = self.change(|claims, now| {
            claims.receive(from, report, now);
            claims.report(now)
        });
        match own.cache {
            Some(cache) if !self.context.view.may_read(from, cache) => ClaimReport::default(),
            Some(_) | None => own,
        }
    }

    async fn send(self: Arc<Self>, node: NodeId, report: ClaimReport) {
        let reply = self.context.call(node, report).await;
        blocking(move || {
            let reply = reply.ok().map(|report| self.checked(node, report));
            self.change(|claims, now| claims.record_reply(node, reply, now));
            self.replies.send_replace(());
        })
        .await;
    }

    /// Replaces the report with an empty one if its sender may not write its cache. This call blocks.
    fn checked(&self, from: NodeId, report: ClaimReport) -> ClaimReport {
        match report.cache {
            Some(cache) if !self.context.view.may_write(from, cache) => ClaimReport::default(),
            Some(_) | None => report,
        }
    }

    /// Returns the connected members that may read the cache, and so could fetch a build's outputs.
    async fn audience(&self, cache: CacheId) -> Vec<NodeId> {
        let mut nodes = self.context.connected();
        let view = self.context.view.clone();
        blocking(move || {
            view.retain_readers(&mut nodes, cache);
            nodes
        })
        .await
    }
}

/// The worker that sends the reports that are due. It sleeps while this node builds nothing.
pub(crate) struct BuildClaimSender {
    exchange: Arc<BuildClaimExchange>,
    requests: TaskSet,
}

impl BuildClaimSender {
    pub(crate) fn new(exchange: &Arc<BuildClaimExchange>) -> Self {
        Self {
            exchange: Arc::clone(exchange),
            requests: TaskSet::default(),
        }
    }
}

impl Worker for BuildClaimSender {
    type Error = !;

    fn name(&self) -> &'static str {
        "exchange of builds"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let exchange = &self.exchange;
        let Some(cache) = exchange.read(|claims, _| claims.cache()) else {
            return Ok(UNTIL_WOKEN);
        };
        let audience = exchange.audience(cache).await;
        let mut claims = exchange.claims.lock();
        // The table was unlocked while the audience was computed. If its cache has changed since, the step is repeated.
        if claims.cache() != Some(cache) {
            return Ok(Duration::ZERO);
        }
        let now = exchange.clock.now();
        let due = claims.take_due_recipients(&audience, now);
        let report = claims.report(now);
        drop(claims);
        for node in due {
            self.requests
                .spawn(Arc::clone(exchange).send(node, report.clone()));
        }
        Ok(OBJECTION_TIME)
    }

    async fn woken(&mut self) {
        self.exchange.changed.notified().await;
    }
}
