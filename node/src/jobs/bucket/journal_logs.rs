//! Reads the logs from the journals in the bucket, for a member that cannot reach all keepers.
//!
//! For each journal, this node has a *position*: the entry up to which it has all segments. The position advances as
//! the `BucketIndexer` reads entries to find new data. When that lists the bucket instead, it skips entries. Those are
//! read here, unless their keeper is connected: then the replica compares logs with it and fetches what is missing.
//!
//! A former keeper's journal may have records that no member has received, so each keeper reads it to its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::journal::{key_before_entry, parse_entry_key};
use attic_p2p::segment::Segment;
use attic_store::bucket::BucketError;
use tokio::time::{Instant, sleep, timeout_at};

use crate::bucket::SharedBucket;
use crate::bucket::journals::entry_number;
use crate::bucket::refresh::{JournalSpan, SAMPLE_LEN};
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFiles;
use crate::cluster::member::Member;
use crate::jobs::bucket::backlog::UploadBacklog;
use crate::jobs::bucket::missing_segments::MissingSegments;
use crate::sys::file::{FileError, make_dir};
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// The way by which new log records of the other keepers reach this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LogUpdateRoute {
    /// The keepers are connected, or other members pass their records on.
    Members,
    /// Some keepers are offline. A connected keeper reads their journals, but it may have just started.
    Both,
    /// Some keepers are offline, and no member reads their journals for this node.
    Bucket,
}

impl LogUpdateRoute {
    /// Determines the source from the open connections. A keeper never relies on others to read the journals for it.
    pub(super) fn current(context: &ClusterContext) -> Self {
        let keepers = context.view.other_keepers_with_bucket();
        let present = keepers
            .iter()
            .filter(|node| context.is_connected(node))
            .count();
        // In a large cluster, few members are connected to a keeper, and those pass its records on.
        let has_indirect_route =
            context.network.is_dialing_on_demand() && !context.network.peers().is_empty();
        if present == keepers.len() {
            Self::Members
        } else if context.is_keeper() {
            Self::Bucket
        } else if has_indirect_route {
            Self::Members
        } else if present > 0 {
            Self::Both
        } else {
            Self::Bucket
        }
    }
}

/// Passes log segments from the journals to the replica, for the `BucketIndexer`. A position is saved only once the
/// logs on disk have all segments up to it.
pub(super) struct JournalLogReader {
    member: Arc<Member>,
    bucket: Arc<SharedBucket>,
    backlog: Arc<UploadBacklog>,
    opened_at: Instant,
    /// For each keeper, the key of the last entry whose segments are in the logs or in `missing`.
    positions: BTreeMap<NodeId, String>,
    /// The positions that become valid once the replica has compared its logs with their keeper's.
    unconfirmed: BTreeMap<NodeId, String>,
    /// The segments that were read from the journals and that the replica does not have yet.
    missing: MissingSegments,
    has_unapplied: bool,
    former: Option<FormerJournal>,
    saved: BTreeMap<NodeId, String>,
    save_at: Instant,
}

/// The journal of a former keeper that is being read. Its segments are kept apart from the others, because a thief may
/// have added some that never fit, which would keep all positions from being saved.
struct FormerJournal {
    keeper: NodeId,
    position: Option<String>,
    missing: MissingSegments,
    written: Vec<RecordId>,
}

impl JournalLogReader {
    pub(super) fn open(
        member: &Arc<Member>,
        bucket: &Arc<SharedBucket>,
        backlog: &Arc<UploadBacklog>,
    ) -> Self {
        let files = &member.context.members.files;
        let saved: BTreeMap<NodeId, String> = files
            .list(POSITIONS_FILE)
            .lines()
            .filter_map(|key| Some((parse_entry_key(key)?.0, key.to_owned())))
            .collect();
        Self {
            member: Arc::clone(member),
            bucket: Arc::clone(bucket),
            backlog: Arc::clone(backlog),
            opened_at: Instant::now(),
            positions: saved.clone(),
            unconfirmed: BTreeMap::new(),
            missing: MissingSegments::default(),
            has_unapplied: false,
            former: None,
            saved,
            save_at: Instant::now(),
        }
    }

    /// Queues the segments of the entries that follow `span.after`. The position advances only if it has reached that.
    pub(super) fn add(&mut self, span: JournalSpan) {
        for segment in decode(span.segments) {
            self.missing.add(&self.member.context.view, &segment);
            self.has_unapplied = true;
        }
        if self.positions.get(&span.keeper) >= span.after.as_ref() {
            self.advance(span.keeper, span.last);
        }
    }

    /// Advances the positions of the keepers with which a comparison of logs has completed.
    pub(super) fn confirm_positions(&mut self) {
        for (keeper, end) in std::mem::take(&mut self.unconfirmed) {
            if self.member.context.view.replica().has_compared(keeper) {
                self.advance(keeper, end);
            } else if self.member.context.is_connected(&keeper) {
                self.unconfirmed.insert(keeper, end);
            }
        }
    }

    /// Reads some of the entries whose segments may be missing from the logs. Returns whether there are more.
    pub(super) async fn read_updates(
        &mut self,
        keepers: &[NodeId],
        former_keepers: &[NodeId],
    ) -> Result<bool, BucketError> {
        let context = &self.member.context;
        if !self.member.finder.has_synced() {
            // This node has just started. It waits for the keepers to connect, which is cheaper than reading journals.
            let awaited = context.view.other_keepers_with_bucket();
            let connected = context
                .network
                .until(move |status| awaited.iter().all(|keeper| status.peer(keeper).is_some()));
            let _ = timeout_at(self.opened_at + KEEPERS_CONNECT_WITHIN, connected).await;
        }
        self.confirm_positions();
        let route = LogUpdateRoute::current(&self.member.context);
        let has_more = self.catch_up(keepers, route).await?;
        Ok(self.read_former_journals(former_keepers).await? || has_more)
    }

    /// Reads the next entries of the journals of former `keepers`. Returns whether there may be more.
    async fn read_former_journals(&mut self, keepers: &[NodeId]) -> Result<bool, BucketError> {
        let bucket = Arc::clone(&self.bucket);
        let context = self.member.context.clone();
        let view = &context.view;
        // A member can become a keeper again, and continue its journal.
        let finished = &bucket.finished_journals;
        finished.lock().retain(|node| keepers.contains(node));
        if !context.is_keeper() || context.is_ci_job {
            return Ok(false);
        }
        for &keeper in keepers {
            if finished.lock().contains(&keeper) {
                continue;
            }
            let resumed = self.former.take().filter(|former| former.keeper == keeper);
            let former = self.former.insert(resumed.unwrap_or_else(|| FormerJournal {
                keeper,
                position: self.positions.get(&keeper).map(|key| {
                    key_before_entry(&keeper, entry_number(key).saturating_sub(REREAD_ENTRIES))
                }),
                missing: MissingSegments::default(),
                written: Vec::new(),
            }));
            let revoked_at = view.directory().revoked_at(keeper);
            let read = bucket.read_skipped_entries(keeper, former.position.clone(), revoked_at);
            if let Some(span) = read.await? {
                for segment in decode(span.segments) {
                    former.missing.add(view, &segment);
                }
                former.written.extend(span.written);
                former.position = Some(span.last);
                return Ok(true);
            }
            former.missing.apply(view, &context.log).await;
            let written = std::mem::take(&mut former.written);
            let provenance = Arc::clone(&self.member.provenance);
            blocking(move || provenance.trust_written(written)).await;
            self.backlog.retry_now();
            if former.missing.drop_arrived(view) == 0
                && let Some(end) = former.position.take()
            {
                self.advance(keeper, end);
            }
            self.former = None;
            finished.lock().insert(keeper);
        }
        Ok(false)
    }

    /// Advances the positions towards the journals' known ends. Returns whether there is more to read.
    async fn catch_up(
        &mut self,
        keepers: &[NodeId],
        route: LogUpdateRoute,
    ) -> Result<bool, BucketError> {
        let context = self.member.context.clone();
        let mut has_more = false;
        for &keeper in keepers {
            let end = self.bucket.journal_end(&keeper);
            if self.positions.get(&keeper) > end.as_ref() {
                // The journal ends before the saved position, so it is a different journal.
                self.positions.remove(&keeper);
            }
            let mut position = self.positions.get(&keeper).cloned();
            let Some(end) = end.filter(|end| Some(end) != position.as_ref()) else {
                continue;
            };
            let must_read = match route {
                LogUpdateRoute::Members => false,
                // A newcomer relies on the connected keeper, which spares every CI job the search for a position.
                LogUpdateRoute::Both => position.is_some(),
                LogUpdateRoute::Bucket => true,
            };
            if context.is_connected(&keeper) {
                self.compare_with(keeper, end).await;
                continue;
            }
            if !must_read {
                continue;
            }
            if position.is_none() {
                position = self.find_position(keeper, &end).await?;
                self.positions
                    .extend(position.clone().map(|key| (keeper, key)));
            }
            let read = self.bucket.read_skipped_entries(keeper, position, None);
            if let Some(span) = read.await? {
                // The local logs count as incomplete until the indexer has read the rest.
                context.view.replica().set_reading_bucket(true);
                has_more |= span.last < end;
                self.add(span);
            }
        }
        // If all keepers are connected, they send these segments themselves, so none has to be applied here.
        if self.has_unapplied && keepers.iter().any(|keeper| !context.is_connected(keeper)) {
            self.missing.apply(&context.view, &context.log).await;
            self.has_unapplied = false;
        }
        Ok(has_more)
    }

    /// Finds an entry up to which the logs have a journal's segments, by sampling ever further before its `end`. A
    /// member that has recent segments of a keeper has compared logs with it, and so has the earlier ones too.
    async fn find_position(
        &self,
        keeper: NodeId,
        end: &str,
    ) -> Result<Option<String>, BucketError> {
        let bucket = &self.bucket;
        let context = &self.member.context;
        let deadline = Instant::now() + LOGS_ARRIVE_WITHIN;
        while !context.view.has_caught_up()
            && !context.connected().is_empty()
            && Instant::now() < deadline
        {
            sleep(KEEPERS_CONNECT_WITHIN / 10).await;
        }
        let mut distance: u64 = 0;
        // A journal's beginning needs no sample, since reading it costs as much.
        while let number @ SAMPLE_LEN.. = entry_number(end).saturating_sub(distance) {
            if let Some(sample) = bucket.read_entries_up_to(keeper, number).await? {
                let segments: Vec<Segment> = decode(sample.segments).collect();
                let mut heads = segments.iter().map(Segment::head);
                if !segments.is_empty()
                    && !heads.any(|head| context.view.would_accept(head.node, head.seq))
                {
                    return Ok(Some(sample.last));
                }
            }
            distance = distance.saturating_mul(4).max(SAMPLE_LEN);
        }
        Ok(None)
    }

    /// Saves the positions, once the logs on disk are complete up to them.
    pub(super) async fn save(&mut self) {
        if self.missing.drop_arrived(&self.member.context.view) > 0
            || self.positions == self.saved
            || Instant::now() < self.save_at
        {
            return;
        }
        self.save_at = Instant::now() + SAVE_EVERY;
        let positions = self.positions.clone();
        let saved = self.member.context.blocking(move |context| {
            context.view.sync_logs().map_err(|error| chain(&error))?;
            save_positions(&context.members.files, &positions).map_err(|error| chain(&error))
        });
        match saved.await {
            Ok(()) => self.saved.clone_from(&self.positions),
            Err(cause) => tracing::warn!(cause, "cannot save the positions in the journals"),
        }
    }

    /// Requests a comparison of logs with a connected keeper. The keeper has every segment that it has journaled, so a
    /// comparison that begins now brings all segments up to `end`.
    async fn compare_with(&mut self, keeper: NodeId, end: String) {
        self.unconfirmed.insert(keeper, end);
        let view = &self.member.context.view;
        view.replica().request_comparison(keeper);
        // The replica starts the comparison only when it next handles an input, so it is given an empty one.
        self.member.context.log.apply_segments(Vec::new()).await;
    }

    fn advance(&mut self, keeper: NodeId, to: String) {
        let position = self.positions.entry(keeper).or_default();
        if to > *position {
            *position = to;
        }
    }
}

/// Records that the logs on disk have the segments of each keeper's journal up to the entry with that key. Blocks.
pub(crate) fn save_positions(
    files: &ClusterFiles,
    positions: &BTreeMap<NodeId, String>,
) -> Result<(), FileError> {
    make_dir(&files.bucket_dir())?;
    let text: String = positions.values().map(|key| format!("{key}\n")).collect();
    files.write_text(POSITIONS_FILE, &text)
}

/// Decodes the segments of a journal entry, and skips damaged ones. Their signatures are not checked.
pub(crate) fn decode(segments: Vec<Vec<u8>>) -> impl Iterator<Item = Segment> {
    let segments = segments.into_iter();
    segments.filter_map(|bytes| Segment::decode(bytes.into()).ok())
}

/// This file has one line for each journal, with the key of the entry at its position.
const POSITIONS_FILE: &str = "bucket/log-positions";
/// A former keeper's last entries are always read again, since they name the paths that it has not declared durable.
const REREAD_ENTRIES: u64 = 8;
/// How long a newcomer waits for the logs of a connected member, before it looks which entries it lacks.
const LOGS_ARRIVE_WITHIN: Duration = Duration::from_secs(60);
const SAVE_EVERY: Duration = Duration::from_secs(10);
/// How long after startup the keepers are awaited. It leaves time to read the journals before clients need responses.
pub(super) const KEEPERS_CONNECT_WITHIN: Duration = Duration::from_millis(500);
