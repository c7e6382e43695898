//! Plans the paths of the queue, and carries out the actions that need other members.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{Action, Depth, Goal, Trigger};
use attic_p2p::ids::CacheId;
use attic_store::{Backoff, StorePathHash};
use tokio::time::Instant;

use crate::cluster::directory::events::{ClusterEvent, Subscription};
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::planner::Planner;
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::replica::writer::Writes;
use crate::jobs::copies::ask::Asker;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::handover::hand_over_and_evict;
use crate::jobs::copies::promiser::Promiser;
use crate::sys::worker::{Pace, UNTIL_WOKEN, Worker};

pub(super) struct PathFollower {
    planner: Arc<Planner>,
    promiser: Arc<Promiser>,
    copier: Arc<AttachmentCopier>,
    peers_changed: Subscription,
    /// The shortest pause before a retry, so that many waiting paths take a small share of the time.
    rest: Duration,
}

/// The paths that have to be planned again, each with its pauses.
type Retries = BTreeMap<StorePathHash, &'static Backoff>;

impl Worker for PathFollower {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "planner of paths"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let queue = &self.planner.promises.queue;
        let mut due = BTreeMap::<CacheId, BTreeMap<StorePathHash, u32>>::new();
        for ((id, hash), failures) in queue.paths.take_due(HASHES_MAX) {
            due.entry(id).or_default().insert(hash, failures);
        }
        for (id, failures) in due {
            let begun = Instant::now();
            let retries = self.follow(id, failures.keys().copied().collect()).await;
            if failures.values().any(|count| *count > 0) {
                let batches = 1 + queue.paths.len() / HASHES_MAX;
                let round = begun.elapsed() * batches as u32;
                self.rest = Pace::Awaited.rest(round).min(SOON.max);
            }
            for (hash, backoff) in retries {
                let pause = backoff.pause(failures[&hash]).max(self.rest);
                queue.paths.put_back((id, hash), failures[&hash], pause);
            }
        }
        if queue.paths.take_scan() {
            queue.request_sweep(Depth::Records);
        }
        if queue.paths.len() == 0 {
            self.rest = Duration::ZERO;
        }
        Ok(queue.paths.until_due().unwrap_or(UNTIL_WOKEN))
    }

    async fn woken(&mut self) {
        let paths = &self.planner.promises.queue.paths;
        tokio::select! {
            () = paths.changed() => {}
            () = self.peers_changed.next() => {
                paths.retry_at(Instant::now() + SOON.first.max(self.rest));
            }
        }
    }
}

impl PathFollower {
    pub(super) fn new(
        planner: &Arc<Planner>,
        promiser: &Arc<Promiser>,
        copier: &Arc<AttachmentCopier>,
    ) -> PathFollower {
        PathFollower {
            peers_changed: planner.context.events.subscribe(ClusterEvent::PeersChanged),
            planner: Arc::clone(planner),
            promiser: Arc::clone(promiser),
            copier: Arc::clone(copier),
            rest: Duration::ZERO,
        }
    }

    /// Sorts the actions by kind, since one request names many paths.
    async fn follow(&self, id: CacheId, hashes: Vec<StorePathHash>) -> Retries {
        let act = move |planner: &Planner| planner.act(id, &hashes, Trigger::Queue);
        let remaining = self.planner.blocking(act).await;
        self.planner
            .context
            .events
            .send(ClusterEvent::DirectoryApplied);
        let mut batch = Batch::default();
        let mut retries = Retries::new();
        for (hash, action) in remaining {
            match action {
                Action::AskForCopies(nar) => batch.lacking_copies.push(Build { hash, nar }),
                Action::FetchRival(nar) => batch.rivals.push(Build { hash, nar }),
                Action::HandOver(nar) => batch.unwanted.push(Build { hash, nar }),
                Action::AnnounceAttachments => batch.with_attachments.push(hash),
                Action::HandOverAttachments => batch.only_attachments.push(hash),
                Action::FetchAttachments(records) => {
                    self.copier.start_fetch((id, hash), records).await;
                    retries.entry(hash).or_insert(&SELDOM);
                }
                // It has to wait, or an action of the planner has failed.
                _ => _ = retries.insert(hash, &SOON),
            }
        }
        for hash in self.carry_out(id, batch).await {
            retries.insert(hash, &SOON);
        }
        retries
    }

    /// Returns the paths that are not done. A sweep finds those that still lack copies.
    async fn carry_out(&self, id: CacheId, batch: Batch) -> Vec<StorePathHash> {
        let mut unfinished = Vec::new();
        if !batch.lacking_copies.is_empty() {
            let asker = Asker::new(Arc::clone(&self.promiser), id, Goal::Repair);
            for builds in batch.lacking_copies.chunks(HASHES_MAX) {
                asker.search(builds).await;
            }
            self.planner.promises.queue.request_sweep(Depth::Copies);
        }
        if !batch.with_attachments.is_empty() {
            unfinished.extend(self.copier.announce(id, batch.with_attachments).await);
        }
        if !batch.rivals.is_empty() {
            unfinished.extend(batch.rivals.iter().map(|build| build.hash));
            let too_large = self.promiser.fetch_copies(id, batch.rivals).await;
            let act = move |planner: &Planner| planner.act(id, &too_large, Trigger::NoRoom);
            self.planner.blocking(act).await;
        }
        if !batch.unwanted.is_empty() {
            // Even an evicted path leaves its attachments behind.
            unfinished.extend(batch.unwanted.iter().map(|build| build.hash));
            log_failure(hand_over_and_evict(&self.promiser, id, batch.unwanted).await);
        }
        if !batch.only_attachments.is_empty() {
            let moving = self.copier.hand_over_and_delete(id, batch.only_attachments);
            unfinished.extend(log_failure(moving.await).unwrap_or_default());
        }
        unfinished
    }
}

/// The paths of one cache, by their action.
#[derive(Default)]
struct Batch {
    lacking_copies: Vec<Build>,
    rivals: Vec<Build>,
    unwanted: Vec<Build>,
    with_attachments: Vec<StorePathHash>,
    only_attachments: Vec<StorePathHash>,
}

const SOON: Backoff = Backoff {
    first: Duration::from_millis(250),
    max: Duration::from_secs(30),
};
/// For attachments, since each attempt asks every connected member.
const SELDOM: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(10 * 60),
};
