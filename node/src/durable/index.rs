//! Reads the keepers' journals: for the index of the bucket, and for the logs.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::collector::Liveness;
use attic_p2p::copies::Knowledge;
use attic_p2p::ids::{Dot, NodeId};
use attic_store::Backoff;
use tokio::time::{Instant, timeout, timeout_at};

use crate::bucket::ReadError;
use crate::bucket::outage::Access;
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::network::context::ClusterContext;
use crate::durable::logs::{JournalLogs, NewsRoute};
use crate::durable::write_behind::WriteBehind;
use crate::sys::worker::{CpuShare, Worker};

/// A bucket that cannot be read shows as an outage, and is no failure of this job.
pub(super) struct Indexer {
    writer: Arc<WriteBehind>,
    logs: JournalLogs,
    begun: Instant,
    /// Whether the last refresh has left entries for the logs.
    has_more: bool,
    /// `None` until the first listing has succeeded.
    listed_at: Option<Instant>,
    /// The last segment of each keeper's log that was sampled.
    sampled: BTreeMap<NodeId, u64>,
    /// The number of vanished packs when the directory was last searched for their paths.
    vanished: u64,
    refresh_at: Instant,
    /// The same, while news comes only through the bucket.
    poll_at: Instant,
    count_at: Instant,
    /// Attempts in a row that have failed.
    failures: u32,
}

impl Indexer {
    pub(super) fn new(writer: &Arc<WriteBehind>) -> Indexer {
        Indexer {
            writer: Arc::clone(writer),
            logs: JournalLogs::open(writer),
            begun: Instant::now(),
            has_more: false,
            listed_at: None,
            sampled: BTreeMap::new(),
            vanished: 0,
            refresh_at: Instant::now(),
            poll_at: Instant::now(),
            count_at: Instant::now(),
            failures: 0,
        }
    }

    /// Returns whether the journals have more for the logs.
    async fn refresh(&mut self) -> Result<bool, ReadError> {
        let writer = Arc::clone(&self.writer);
        let WriteBehind {
            bucket, context, ..
        } = &*writer;
        if self.listed_at.is_some() && !self.has_more {
            // Announcements come in bursts, so wait for more. An index miss ends the wait.
            let _ = timeout(REFRESH_PAUSE, bucket.missed.notified()).await;
        }
        let keepers = other_keepers(context);
        let mut samples = self.sample_durable(keepers.clone()).await;
        let vanished = bucket.losses.vanished();
        if vanished != self.vanished {
            samples.extend(writer.blocking(sample_missing).await);
        }
        let list_every = writer.blocking(list_every).await;
        let begun = Instant::now();
        let lists_all = self.listed_at.is_none_or(|at| at.elapsed() >= list_every);
        let outcome = if lists_all {
            bucket.skip_journals(&keepers).await
        } else {
            bucket
                .index_new(&keepers, |stretch| self.logs.add(stretch))
                .await
        };
        // A later listing that fails is not repeated before its next turn.
        if lists_all && (outcome.is_ok() || self.listed_at.is_some()) {
            self.listed_at = Some(begun);
        }
        outcome?;
        bucket.outage.record_success(&bucket.name, Access::Read);
        if std::mem::take(&mut self.failures) > 0 {
            writer.backlog.retry();
        }
        context.events.send(ClusterEvent::HoldersChanged);
        if !writer.paths.finder.has_synced() {
            // A keeper that is about to connect sends its logs in fewer requests.
            let awaited = context.view.other_keepers_with_bucket();
            let connected = context
                .network
                .until(move |status| awaited.iter().all(|keeper| status.peer(keeper).is_some()));
            let _ = timeout_at(self.begun + KEEPERS_CONNECT_WITHIN, connected).await;
        }
        self.logs.confirm();
        let has_more = self.logs.catch_up(&keepers, news_route(context)).await?;
        // Until the logs are complete, a missing path may have been removed.
        if has_more {
            return Ok(true);
        }
        self.vanished = vanished;
        if !bucket.losses.is_open() && !samples.is_empty() {
            let lacks_one =
                move |writer: &WriteBehind| samples.into_iter().any(|dot| is_missing(writer, dot));
            if writer.blocking(lacks_one).await {
                bucket.note_loss().await;
            }
        }
        Ok(false)
    }

    /// A record that each keeper has made durable since the last call. If the next refresh does not find
    /// it, that keeper writes to another bucket, as during a move.
    async fn sample_durable(&mut self, keepers: Vec<NodeId>) -> Vec<Dot> {
        let mut sampled = std::mem::take(&mut self.sampled);
        let sample = move |writer: &WriteBehind| {
            let view = &writer.context.view;
            let mut samples = Vec::new();
            for keeper in keepers {
                let last = view.directory().seq(keeper);
                let before = sampled.insert(keeper, last).unwrap_or(0);
                let first = before.max(last.saturating_sub(SAMPLED_SEGMENTS_MAX)) + 1;
                samples.extend(view.made_durable_in(keeper, first..=last));
            }
            (sampled, samples)
        };
        let (sampled, samples) = self.writer.blocking(sample).await;
        self.sampled = sampled;
        samples
    }

    /// After a loss, counts the paths that are still missing, and has a keeper write them.
    async fn count_missing(&mut self) {
        let losses = &self.writer.bucket.losses;
        let begun = Instant::now();
        if !losses.is_suspected() || !losses.is_listed() || begun < self.count_at {
            return;
        }
        let count = |writer: &WriteBehind| {
            let view = &writer.context.view;
            let losses = &writer.bucket.losses;
            let signs = losses.signs();
            let missing: Vec<_> = view.paths_missing_in_bucket().collect();
            let named = missing
                .iter()
                .filter_map(|(cache, hash)| view.path(*cache, hash))
                .map(|record| record.info.path.to_string())
                .take(NAMED_MAX);
            losses.note_count(signs, missing.len() as u64, named.collect());
            // After a new sign, the index is out of date until the next listing.
            if losses.signs() == signs && losses.is_listed() {
                writer.write_again(missing);
            }
        };
        self.writer.blocking(count).await;
        self.count_at = Instant::now() + CpuShare::Unhurried.rest(begun.elapsed());
    }
}

impl Worker for Indexer {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "bucket indexer"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let mut rest = LOOK_EVERY;
        let is_poll_due =
            self.poll_at <= Instant::now() && news_route(&self.writer.context) == NewsRoute::Bucket;
        if self.refresh_at <= Instant::now() || is_poll_due {
            self.poll_at = Instant::now() + LOOK_EVERY;
            let outcome = self.refresh().await;
            self.has_more = matches!(outcome, Ok(true));
            self.writer
                .context
                .view
                .replica()
                .set_reading_bucket(self.has_more);
            if !self.has_more {
                self.writer
                    .bucket
                    .has_read_news
                    .store(true, Ordering::Release);
            }
            if let Err(error) = outcome {
                let bucket = &self.writer.bucket;
                bucket
                    .outage
                    .record_failure(&bucket.name, Access::Read, &error);
                self.failures += 1;
                self.refresh_at = Instant::now();
                // Fetches skip an unreachable bucket, so this job has to detect its recovery.
                return Ok(BACKOFF.pause(self.failures - 1));
            }
            if self.has_more {
                rest = Duration::ZERO;
                self.refresh_at = Instant::now();
            } else {
                self.refresh_at = Instant::now() + REFRESH_EVERY;
            }
        }
        self.logs.confirm();
        self.logs.save().await;
        self.count_missing().await;
        if let Some(until_poll) = self.poll_at.checked_duration_since(Instant::now()) {
            rest = rest.min(until_poll);
        }
        if self.writer.bucket.losses.is_open() {
            rest = rest.min(COUNT_EVERY);
        }
        Ok(rest)
    }

    async fn woken(&mut self) {
        if self.listed_at.is_none() {
            return std::future::pending().await;
        }
        self.writer.bucket.refresh_due.notified().await;
        self.refresh_at = Instant::now();
    }
}

/// Some durable records whose NAR the index lacks. A full scan.
fn sample_missing(writer: &WriteBehind) -> Vec<Dot> {
    let records = writer.context.view.live_records().into_iter();
    records
        .filter(|(dot, is_durable)| *is_durable && is_missing(writer, *dot))
        .map(|(dot, _)| dot)
        .take(SAMPLED_MISSING_MAX)
        .collect()
}

/// A keeper has to notice lost packs while members still have their paths. So it lists as often as
/// one request for each refresh allows. Blocks.
fn list_every(writer: &WriteBehind) -> Duration {
    if !writer.context.am_keeper() {
        return LIST_EVERY;
    }
    let pages = 1 + writer.bucket.index().packs().len() / PAGE_LEN;
    LIST_EVERY.min(REFRESH_EVERY.saturating_mul(pages as u32))
}

/// Whether the index lacks a live, durable record's NAR. Blocks.
fn is_missing(writer: &WriteBehind, dot: Dot) -> bool {
    let view = &writer.context.view;
    view.knowledge() != Knowledge::CatchingUp
        && view.liveness(dot) == Liveness::Durable
        && view
            .path_of(dot)
            .is_some_and(|record| !writer.bucket.has(&record.manifest))
}

fn news_route(context: &ClusterContext) -> NewsRoute {
    let keepers = context.view.other_keepers_with_bucket();
    let present = keepers
        .iter()
        .filter(|keeper| context.answers(keeper))
        .count();
    // In a large cluster few members are connected to a keeper, and those pass its news on.
    let hears_from_others =
        context.network.dials_on_demand() && !context.network.peers().is_empty();
    if present == keepers.len() {
        NewsRoute::Members
    } else if context.am_keeper() {
        NewsRoute::Bucket
    } else if hears_from_others {
        NewsRoute::Members
    } else if present > 0 {
        NewsRoute::Both
    } else {
        NewsRoute::Bucket
    }
}

fn other_keepers(context: &ClusterContext) -> Vec<NodeId> {
    let mut keepers = context.view.keepers();
    keepers.retain(|node| *node != context.me);
    keepers
}

/// The pauses during an outage.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(5),
};
/// Poll interval for journals when no announcement arrives.
const REFRESH_EVERY: Duration = Duration::from_secs(5 * 60);
/// The same while news comes only through the bucket. With the 30 s that a keeper waits, news takes under two minutes.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// After the start. It leaves time to read the journals before the first answers are due.
const KEEPERS_CONNECT_WITHIN: Duration = Duration::from_millis(500);
const COUNT_EVERY: Duration = Duration::from_secs(2);
const NAMED_MAX: usize = 8;
const SAMPLED_SEGMENTS_MAX: u64 = 32;
const SAMPLED_MISSING_MAX: usize = 1024;
/// The objects in one page of a listing.
const PAGE_LEN: usize = 1000;
const REFRESH_PAUSE: Duration = Duration::from_millis(300);
/// How often all packs are listed, at the least.
const LIST_EVERY: Duration = Duration::from_secs(60 * 60);
