//! Carries the reports of [`Claims`] between members.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::builds::claims::{Claims, OBJECTION_TIME, Report};
use attic_p2p::ids::{BuildId, CacheId, NodeId};
use attic_p2p::time::Millis;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::cluster::clock::Clock;
use crate::cluster::network::context::ClusterContext;
use crate::sys::task::{Tasks, blocking};
use crate::sys::worker::{UNTIL_WOKEN, Worker};

pub(crate) struct ClaimExchange {
    context: ClusterContext,
    clock: Clock,
    claims: Mutex<Claims>,
    /// A report may be due.
    changed: Notify,
    replies: watch::Sender<()>,
}

impl ClaimExchange {
    pub(crate) fn new(context: ClusterContext) -> ClaimExchange {
        let clock = Clock::new();
        ClaimExchange {
            claims: Mutex::new(Claims::new(context.me, clock.now())),
            changed: Notify::new(),
            replies: watch::Sender::new(()),
            context,
            clock,
        }
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Claims, Millis) -> T) -> T {
        read(&self.claims.lock(), self.clock.now())
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Claims, Millis) -> T) -> T {
        let outcome = change(&mut self.claims.lock(), self.clock.now());
        self.changed.notify_one();
        outcome
    }

    /// Proposes a build and waits for objections. The caller then confirms or releases it. If this is
    /// dropped, the proposal stays.
    pub(crate) async fn propose(&self, build: BuildId, cache: CacheId) {
        let mut replies = self.replies.subscribe();
        let version = self.change(|claims, now| claims.propose(build, cache, now));
        let objections = async {
            let audience = self.audience(cache).await;
            while !self.read(|claims, now| claims.is_heard(version, &audience, now)) {
                // `self` holds the sender.
                let _ = replies.changed().await;
            }
        };
        let _ = timeout(OBJECTION_TIME, objections).await;
    }

    /// Takes a member's report, and returns the reply. Blocks.
    pub(crate) fn respond(&self, from: NodeId, report: Report) -> Report {
        let report = self.checked(from, report);
        let own = self.change(|claims, now| {
            claims.receive(from, report, now);
            claims.report(now)
        });
        match own.cache {
            Some(cache) if !self.context.view.may_read(from, cache) => Report::default(),
            Some(_) | None => own,
        }
    }

    async fn send(self: Arc<Self>, node: NodeId, report: Report) {
        let reply = self.context.call(node, report).await;
        blocking(move || {
            let reply = reply.ok().map(|report| self.checked(node, report));
            self.change(|claims, now| claims.replied(node, reply, now));
            self.replies.send_replace(());
        })
        .await;
    }

    /// Leaves nothing of the report of a member that may not write its cache. Blocks.
    fn checked(&self, from: NodeId, report: Report) -> Report {
        match report.cache {
            Some(cache) if !self.context.view.may_write(from, cache) => Report::default(),
            Some(_) | None => report,
        }
    }

    /// The members that could fetch a result.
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

/// Sends the reports that are due. Sleeps while this node builds nothing.
pub(crate) struct ClaimSender {
    exchange: Arc<ClaimExchange>,
    requests: Tasks,
}

impl ClaimSender {
    pub(crate) fn new(exchange: &Arc<ClaimExchange>) -> ClaimSender {
        ClaimSender {
            exchange: Arc::clone(exchange),
            requests: Tasks::default(),
        }
    }
}

impl Worker for ClaimSender {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "exchange of builds"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let exchange = &self.exchange;
        let Some(cache) = exchange.read(|claims, _| claims.cache()) else {
            return Ok(UNTIL_WOKEN);
        };
        let audience = exchange.audience(cache).await;
        let mut claims = exchange.claims.lock();
        if claims.cache() != Some(cache) {
            return Ok(Duration::ZERO);
        }
        let now = exchange.clock.now();
        let due = claims.due(&audience, now);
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
