//! Finds the paths that need a plan although the queue lacks them: after a start, an eviction or
//! damage, after more changes than the directory lists, and when promises end or lapse.
//!
//! A sweep waits for no other member. The paths that lack copies go to a [`Repair`], which runs
//! beside it and beside the queue. So a long repair delays neither a removal nor a push's copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::Depth;
use attic_p2p::directory::Directory;
use attic_p2p::ids::NodeId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cluster::directory::events::{ClusterEvent, Subscription};
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::planner::Planner;
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::Writes;
use crate::cluster::tasks::ClusterTasks;
use crate::jobs::copies::lost::count_lost;
use crate::jobs::copies::repair::{Outcome, Repair};
use crate::jobs::copies::schedule::Schedule;
use crate::jobs::copies::shortfalls::find_shortfalls;
use crate::sys::clock::until_next_second;
use crate::sys::worker::Worker;

pub(super) struct Sweeper {
    planner: Arc<Planner>,
    repair: Repair,
    tasks: ClusterTasks,
    peers_changed: Subscription,
    copies_changed: Subscription,
    schedule: Schedule,
    /// `None` until the log is writable.
    last_seen: Option<StoreState>,
    running_repair: Option<oneshot::Receiver<Outcome>>,
}

/// The store sends no events, so a change of these values calls for a sweep.
#[derive(Clone, Copy, PartialEq, Eq)]
struct StoreState {
    evicted_paths: u64,
    damaged_nars: u64,
    is_being_announced: bool,
}

impl Worker for Sweeper {
    type Error = ShareError;

    fn name(&self) -> &'static str {
        "sweeper of paths"
    }

    async fn step(&mut self) -> Result<Duration, ShareError> {
        if self.last_seen.is_none() {
            let announcer = &self.planner.announcer;
            announcer.writer.written().await;
            announcer.blocking(PathAnnouncer::review_removals).await;
            self.schedule = Schedule::new();
        }
        let swept = self.sweep_store().await;
        self.sweep_copies().await;
        swept.map(|()| until_next_second().min(self.schedule.until_count()))
    }

    async fn woken(&mut self) {
        let promises = &self.planner.promises;
        let requested = promises.queue.sweep_requested.notified();
        // A change during a repair counts after it, since the repair has missed it for some paths.
        if let Some(running) = &mut self.running_repair {
            let outcome = tokio::select! {
                () = requested => return,
                outcome = running => outcome.unwrap_or_default(),
            };
            self.running_repair = None;
            promises.shortage.set_stuck(outcome.stuck);
            self.schedule.after_repair(&outcome);
        } else {
            tokio::select! {
                () = requested => {}
                () = self.peers_changed.next() => self.schedule.after_change(),
                () = self.copies_changed.next() => self.schedule.after_change(),
            }
        }
    }
}

impl Sweeper {
    pub(super) fn new(repair: Repair, tasks: &ClusterTasks) -> Sweeper {
        let events = &repair.planner.context.events;
        Sweeper {
            peers_changed: events.subscribe(ClusterEvent::PeersChanged),
            copies_changed: events.subscribe(ClusterEvent::CopiesChanged),
            planner: Arc::clone(&repair.planner),
            tasks: tasks.clone(),
            schedule: Schedule::new(),
            last_seen: None,
            running_repair: None,
            repair,
        }
    }

    /// Sweeps if that is requested. `Store` compares the stored builds, and `Records` their signatures too.
    async fn sweep_store(&mut self) -> Result<(), ShareError> {
        let planner = &self.planner;
        let queue = &planner.promises.queue;
        let state = StoreState::of(planner);
        if self.last_seen.replace(state) != Some(state) {
            queue.request_sweep(Depth::Store);
        }
        let Some(depth) = [Depth::Records, Depth::Store]
            .into_iter()
            .find(|depth| self.schedule.has_rested_for(*depth) && queue.take_sweep(*depth))
        else {
            return Ok(());
        };
        queue.take_sweep(Depth::Store);
        let begun = Instant::now();
        let swept = planner.blocking(move |planner| sweep(planner, depth)).await;
        match swept {
            Ok(()) => self.schedule.after_store(begun.elapsed()),
            Err(_) => queue.repeat_sweep(depth),
        }
        if depth == Depth::Records {
            self.schedule.bring_forward();
        }
        swept
    }

    async fn sweep_copies(&mut self) {
        let promises = &self.planner.promises;
        let members = promises.context.view.with_directory(lasting_members);
        self.schedule.set_members(members);
        let is_repairing = self.running_repair.is_some();
        if is_repairing {
            self.schedule.count_for_progress();
        } else if promises.queue.take_sweep(Depth::Copies) {
            self.schedule.bring_forward();
        }
        if !self.schedule.until_count().is_zero() {
            return;
        }
        let begun = Instant::now();
        let found = promises.blocking(find_shortfalls).await;
        promises.shortage.set_lacking(found.lacking, found.missed);
        promises.shortage.set_sole(found.sole);
        self.schedule.after_count(begun.elapsed());
        let is_admin = promises.writer.keys.members.issues();
        if is_admin && self.schedule.has_rested_for_losses() {
            let begun = Instant::now();
            promises.blocking(count_lost).await;
            self.schedule.after_losses(begun.elapsed());
        }
        if found.due.is_empty() || is_repairing {
            return;
        }
        if self.schedule.is_repair_due() {
            let (done, outcome) = oneshot::channel();
            let repair = self.repair.clone();
            self.tasks.spawn(async move {
                // The node may be stopping.
                let _ = done.send(repair.run(found.due).await);
            });
            self.running_repair = Some(outcome);
        } else {
            self.schedule.count_before_repair();
        }
    }
}

/// Plans the stored paths that differ from the directory. Promises and announcements of held NARs
/// (hints) do not name their path, so they are compared with the whole store.
fn sweep(planner: &Planner, depth: Depth) -> Result<(), ShareError> {
    if depth == Depth::Records {
        planner.announcer.review_removals();
    }
    let planned = planner.sweep(depth);
    planner.context.events.send(ClusterEvent::DirectoryApplied);
    planner.promises.review()?;
    // While a whole cache is announced, its hints are still to come.
    if !StoreState::of(planner).is_being_announced {
        planner.announcer.announce_holdings()?;
    }
    planned
}

/// The members that have said that they are no CI job.
fn lasting_members(directory: &Directory) -> BTreeSet<NodeId> {
    directory
        .current_members()
        .map(|member| member.node)
        .filter(|node| {
            directory
                .presence(*node)
                .is_some_and(|presence| !presence.is_temporary)
        })
        .collect()
}

impl StoreState {
    fn of(planner: &Planner) -> StoreState {
        let store = &planner.context.local.store;
        StoreState {
            evicted_paths: store.evicted_paths(),
            damaged_nars: store.usage().damaged_nars,
            is_being_announced: planner.announcer.paths_ahead_of_pages() > 0,
        }
    }
}
