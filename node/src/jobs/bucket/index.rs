//! Keeps the local index of the bucket up to date. The index tells which pack has each chunk.
//!
//! The entries of a keeper's journal name its new packs. A refresh reads the new entries, or from time to time lists
//! all packs. It is due after a keeper announces an upload, after a miss in the index, and every few minutes.
//!
//! A refresh has two more tasks. The entries also carry log segments, and [`JournalLogReader`] applies those that an
//! offline keeper cannot send. And [`LostPathDetector`] checks that the paths which the logs report as durable are in
//! the refreshed index.
//!
//! **Requests**: a member lists each keeper's journal 288 times a day, or 1,440 times while it reaches no keeper, and
//! each new entry takes one more. It lists all packs every hour, with one request for 1,000. A keeper may do so more
//! often, within 288 requests a day, and each time counts another 1,000 entries of its own journal.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_store::Backoff;
use tokio::time::{Instant, timeout};

use crate::bucket::journals::PAGE_LEN;
use crate::bucket::outage::BucketAccessKind;
use crate::bucket::{ReadError, SharedBucket};
use crate::cluster::context::ClusterContext;
use crate::cluster::member::Member;
use crate::directory::events::ClusterEvent;
use crate::jobs::bucket::backlog::UploadBacklog;
use crate::jobs::bucket::journal_logs::{JournalLogReader, KEEPERS_CONNECT_WITHIN, LogUpdateRoute};
use crate::jobs::bucket::lost_paths::LostPathDetector;
use crate::jobs::bucket::uploader::BucketUploader;
use crate::sys::worker::Worker;

/// The worker that refreshes the index on every member with a bucket. If the bucket cannot be read, it records an
/// outage and retries; it never fails itself.
pub(super) struct BucketIndexer {
    member: Arc<Member>,
    bucket: Arc<SharedBucket>,
    backlog: Arc<UploadBacklog>,
    logs: JournalLogReader,
    lost_paths: LostPathDetector,
    /// Whether the last refresh has left journal entries whose log segments are still to be read.
    has_more: bool,
    /// When all packs were last listed. It is `None` until the first listing has succeeded.
    listed_at: Option<Instant>,
    /// The former keepers at that time. Only a listing finds the packs in the unread entries of another one.
    former_keepers: Vec<NodeId>,
    refresh_at: Instant,
    /// A deadline for a refresh besides `refresh_at`. It applies only while log updates arrive solely via the bucket.
    poll_at: Instant,
    /// The number of consecutive failed refreshes.
    failures: u32,
}

impl BucketIndexer {
    pub(super) fn new(
        member: &Arc<Member>,
        bucket: &Arc<SharedBucket>,
        backlog: &Arc<UploadBacklog>,
        uploader: &Arc<BucketUploader>,
    ) -> Self {
        Self {
            member: Arc::clone(member),
            bucket: Arc::clone(bucket),
            backlog: Arc::clone(backlog),
            logs: JournalLogReader::open(member, bucket, backlog),
            lost_paths: LostPathDetector::new(&member.context, bucket, uploader),
            has_more: false,
            listed_at: None,
            former_keepers: Vec::new(),
            refresh_at: Instant::now(),
            poll_at: Instant::now(),
            failures: 0,
        }
    }

    /// Returns how much longer a CI job can do without an index, because it is still connecting to the members, or
    /// because they bring it the logs and read the bucket for it. `None` means that it needs the index now.
    fn deferral(&self) -> Option<Duration> {
        let bucket = &self.bucket;
        let context = &self.member.context;
        if !bucket.is_index_deferred() || context.is_keeper() {
            return None;
        }
        let has_peers = !context.connected().is_empty();
        let is_catching_up =
            has_peers && !context.view.has_caught_up() && !self.member.finder.has_synced();
        if is_catching_up || self.refresh_at.elapsed() < KEEPERS_CONNECT_WITHIN {
            return Some(KEEPERS_CONNECT_WITHIN / 10);
        }
        if LogUpdateRoute::current(context) == LogUpdateRoute::Bucket
            || context.connected_keepers().is_empty()
        {
            return None;
        }
        bucket.has_read_journals.store(true, Ordering::Release);
        Some(POLL_EVERY)
    }

    /// Refreshes the index, and reads some log segments. Returns whether the journals have more segments to read.
    async fn refresh(&mut self) -> Result<bool, ReadError> {
        if self.listed_at.is_some() && !self.has_more {
            // Announcements come in bursts, so the refresh waits for more. An index miss ends the wait.
            let _ = timeout(REFRESH_PAUSE, self.bucket.index_missed.notified()).await;
        }
        let mut keepers = self.member.context.view.keepers();
        keepers.retain(|node| *node != self.member.context.me);
        // The sample of uploaded paths is taken first, so that the refresh finds them all unless some are lost.
        let sample = self.lost_paths.take_sample(keepers.clone()).await;
        self.index_packs(&keepers).await?;
        self.record_success();
        let has_more = self
            .logs
            .read_updates(&keepers, &self.former_keepers)
            .await?;
        // While segments are unread, a path that is missing may not be lost: one of them may record its removal.
        if !has_more {
            self.lost_paths.check_sample(sample).await;
        }
        Ok(has_more)
    }

    /// Indexes the packs that new journal entries name, and queues the entries' segments in `logs`. If a listing of all
    /// packs is due, that replaces reading the entries, and `logs` gets their segments later.
    async fn index_packs(&mut self, keepers: &[NodeId]) -> Result<(), ReadError> {
        let bucket = &self.bucket;
        let list_every = self.member.context.blocking(list_every).await;
        let begun = Instant::now();
        let former_keepers = self.member.context.view.former_keepers();
        if self.listed_at.is_some_and(|at| at.elapsed() < list_every)
            && former_keepers == self.former_keepers
        {
            return bucket
                .index_new_packs(keepers, |segments| self.logs.add(segments))
                .await;
        }
        let outcome = bucket.reindex_skipping_journals(keepers).await;
        if outcome.is_ok() {
            self.former_keepers = former_keepers;
        }
        // Only the first listing is retried until it succeeds. After a later failure, the journals serve meanwhile.
        if outcome.is_ok() || self.listed_at.is_some() {
            self.listed_at = Some(begun);
        }
        outcome
    }

    /// Records that the bucket has responded, which ends an outage and makes failed uploads due.
    fn record_success(&mut self) {
        let bucket = &self.bucket;
        let outage = &bucket.outage;
        outage.record_success(&bucket.name, BucketAccessKind::Read);
        if std::mem::take(&mut self.failures) > 0 {
            self.backlog.retry_now();
        }
        // The index may have gained NARs, for which the bucket is now a source.
        let events = &self.member.context.events;
        events.send(ClusterEvent::HoldersChanged);
    }
}

impl Worker for BucketIndexer {
    type Error = !;

    fn name(&self) -> &'static str {
        "bucket indexer"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        if let Some(pause) = self.deferral() {
            return Ok(pause);
        }
        if self.bucket.is_index_deferred() {
            self.bucket.request_index();
        }
        let mut pause = POLL_EVERY;
        let is_poll_due = self.poll_at <= Instant::now()
            && LogUpdateRoute::current(&self.member.context) == LogUpdateRoute::Bucket;
        if self.refresh_at <= Instant::now() || is_poll_due {
            self.poll_at = Instant::now() + POLL_EVERY;
            let outcome = self.refresh().await;
            self.has_more = matches!(outcome, Ok(true));
            let bucket = &self.bucket;
            let view = &self.member.context.view;
            // While more segments are to come, the local logs count as incomplete.
            view.replica().set_reading_bucket(self.has_more);
            if !self.has_more {
                // The node's startup waits for this flag. A failure sets it too, so that an outage does not block it.
                bucket.has_read_journals.store(true, Ordering::Release);
            }
            if let Err(error) = outcome {
                let outage = &bucket.outage;
                outage.record_failure(&bucket.name, BucketAccessKind::Read, &error);
                self.failures += 1;
                self.refresh_at = Instant::now();
                // Fetches skip an unreachable bucket, so this job has to detect its recovery.
                return Ok(BACKOFF.pause(self.failures - 1));
            }
            if self.has_more {
                pause = Duration::ZERO;
                self.refresh_at = Instant::now();
            } else {
                self.refresh_at = Instant::now() + REFRESH_EVERY;
            }
        }
        // Entries whose segments have arrived directly from their keeper are marked as read, and the read positions are
        // saved. If the bucket has lost data, the paths that are still missing are counted again.
        self.logs.confirm_positions();
        self.logs.save().await;
        self.lost_paths.count_missing().await;
        if let Some(until_poll) = self.poll_at.checked_duration_since(Instant::now()) {
            pause = pause.min(until_poll);
        }
        if self.bucket.losses.has_loss() {
            pause = pause.min(COUNT_LOST_EVERY);
        }
        Ok(pause)
    }

    async fn woken(&mut self) {
        // If the first listing fails, `step` retries it on its own schedule.
        if self.listed_at.is_none() && self.failures > 0 {
            return std::future::pending().await;
        }
        self.bucket.refresh_due.notified().await;
        self.refresh_at = Instant::now();
    }
}

/// Returns the interval between listings of all packs. A keeper must notice lost packs while members can still supply
/// their paths, so it lists more often: it waits one `REFRESH_EVERY` per page (S3 request) of the listing. Blocks.
fn list_every(context: &ClusterContext) -> Duration {
    let Some(bucket) = context.bucket.as_ref().filter(|_| context.is_keeper()) else {
        return LIST_EVERY;
    };
    let pages = 1 + bucket.index.covered_packs().len() / PAGE_LEN;
    LIST_EVERY.min(REFRESH_EVERY.saturating_mul(pages as u32))
}

const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(5),
};
/// The longest pause between refreshes. An announcement or an index miss ends it early.
const REFRESH_EVERY: Duration = Duration::from_mins(5);
/// The journals are polled at this interval while log updates arrive only through the bucket. A keeper journals every
/// 30 s, so an update takes under two minutes.
const POLL_EVERY: Duration = Duration::from_secs(60);
const COUNT_LOST_EVERY: Duration = Duration::from_secs(2);
const REFRESH_PAUSE: Duration = Duration::from_millis(300);
/// The longest interval between two listings of all packs.
const LIST_EVERY: Duration = Duration::from_hours(1);
