//! Paths that a job has to look at, again and again until it is done with them.
//!
//! A list has at most one entry for each path. It is not saved: its job fills it at the start.

use std::collections::BTreeSet;
use std::time::Duration;

use attic_store::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::cluster::directory::events::{ClusterEvent, Events, Subscription};
use crate::cluster::directory::view::PathKey;

#[derive(Default)]
pub(crate) struct Worklist {
    paths: Mutex<BTreeSet<PathKey>>,
    added: Notify,
}

impl Worklist {
    pub(crate) fn add(&self, path: PathKey) {
        self.paths.lock().insert(path);
        self.added.notify_one();
    }

    /// The job's end of the list. `retry` has the pauses for paths that it puts off.
    pub(crate) fn rounds(&self, events: &Events, retry: Backoff) -> Rounds<'_> {
        Rounds {
            list: self,
            peers_changed: events.subscribe(ClusterEvent::PeersChanged),
            retry,
            put_off: BTreeSet::new(),
            retries: 0,
            retry_begun: None,
            last_retry: Instant::now(),
            rest: Duration::ZERO,
        }
    }
}

pub(crate) struct Rounds<'a> {
    list: &'a Worklist,
    peers_changed: Subscription,
    retry: Backoff,
    put_off: BTreeSet<PathKey>,
    /// Retries since anything has changed.
    retries: u32,
    /// When the current round began, if it is a retry.
    retry_begun: Option<Instant>,
    last_retry: Instant,
    /// The shortest pause, so that many retried paths take a small share of the time.
    rest: Duration,
}

impl Rounds<'_> {
    /// Waits for new paths, or for the time to retry those that were put off.
    pub(crate) async fn next(&mut self) -> Vec<PathKey> {
        loop {
            let mut paths = std::mem::take(&mut *self.list.paths.lock());
            let retry_at = self.last_retry + self.retry.pause(self.retries).max(self.rest);
            if !self.put_off.is_empty() && Instant::now() >= retry_at {
                paths.append(&mut self.put_off);
                self.retry_begun = Some(Instant::now());
            }
            if !paths.is_empty() {
                return paths.into_iter().collect();
            }
            tokio::select! {
                () = self.list.added.notified() => {}
                () = self.peers_changed.next() => self.retries = 0,
                () = sleep_until(retry_at), if !self.put_off.is_empty() => {}
            }
        }
    }

    /// Ends a round with the paths that are not done.
    pub(crate) fn end(&mut self, left: Vec<PathKey>) {
        if let Some(begun) = self.retry_begun.take() {
            self.retries = self.retries.saturating_add(1);
            self.last_retry = Instant::now();
            self.rest = (begun.elapsed() * 10).min(self.retry.max);
        } else if !left.is_empty() {
            self.retries = 0;
        }
        self.put_off.extend(left);
    }
}
