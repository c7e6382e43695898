//! Writes this keeper's journal, a numbered series of signed, immutable objects in the bucket.
//!
//! An entry has the new segments of all logs, from which `cluster rebuild` restores them. Its references keep
//! garbage collection from deleting the packs that are needed. A copy of the genesis marks the bucket as the cluster's.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::copies::LogSyncState;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, NodeId, RecordId};
use attic_p2p::journal::{JournalEntry, PackReference, entry_key, key_before_entry};
use attic_p2p::signed::Signed;
use attic_store::bucket::{BucketError, BucketOp, retry_under_new_key};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::bucket::journals::{PAGE_LEN, entry_number, find_journal_end, list_entries_after};
use crate::bucket::{SharedBucket, listing_order};
use crate::cluster::context::ClusterContext;
use crate::jobs::bucket::backlog::{RETRY_BACKOFF, UploadBacklog, WriteError};
use crate::local_node::LocalNode;
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::task::blocking;

/// Appends entries to this keeper's journal. The `BucketUploader` owns it, behind a mutex.
///
/// No object key is written twice. A reference is never written before the log segment with its record. Nothing is
/// written to a bucket that may not be the cluster's.
pub(crate) struct JournalWriter {
    context: ClusterContext,
    identity: Identity,
    /// The number of the next entry.
    next: u64,
    /// The last journaled sequence number of each log.
    journaled: BTreeMap<NodeId, u64>,
    /// How many entries this journal is known to have. If a listing shows fewer, the bucket has lost some.
    entry_count: u64,
    /// The count of the entries in the bucket, while it is under way.
    recount: Option<EntryRecount>,
    /// How many signs of a loss the bucket had shown at the last check.
    checked_signs: u64,
    /// Whether earlier entries are gone, and with them the references of durable paths.
    pub(super) has_lost_references: bool,
}

/// A count of a journal's entries, which advances by one page of a listing at a time.
struct EntryRecount {
    /// How many entries were known when it began.
    expected: u64,
    /// The number of the first entry that was written after that.
    end: u64,
    found: u64,
    after: String,
}

impl JournalWriter {
    /// Retries `open` until the bucket responds and may be written. `s3 adopt` permits a new bucket and ends the pause.
    pub(crate) async fn open_with_retry(
        context: &ClusterContext,
        bucket: &Arc<SharedBucket>,
        backlog: &UploadBacklog,
    ) -> Self {
        let mut failures = 0;
        loop {
            let error = match Self::open(context, bucket).await {
                Ok(journal) => return journal,
                Err(error) => error,
            };
            backlog.record_failure(bucket, &error);
            let _ = timeout(RETRY_BACKOFF.pause(failures), backlog.adopted.notified()).await;
            failures += 1;
        }
    }

    /// Finds the journal's end in the bucket, starting from `last_saved`, the last entry that `save` noted locally. It
    /// checks that the bucket is the cluster's and whether it has lost data, and resumes from the saved log positions.
    async fn open(
        context: &ClusterContext,
        bucket: &Arc<SharedBucket>,
    ) -> Result<Self, WriteError> {
        let ClusterContext { local, view, .. } = context;
        let files = context.members.files.clone();
        let saved = blocking(move || files.list(POSITION_FILE)).await;
        let mut lines = saved.lines();
        let last_saved = lines.next();
        let end = find_journal_end(&*bucket.remote, &view.me, last_saved).await?;
        let has_genesis = has_genesis(context).await?;
        if !has_genesis
            && end.last.is_none()
            && !may_fill(context, bucket, last_saved.is_some()).await
        {
            return Err(WriteError::OtherBucket);
        }
        if end.last.is_none() {
            check_listing_order(local).await?;
        }
        // This node has written before, but that entry (`is_hint_gone`) or the genesis is no longer in the bucket.
        let is_lost = last_saved.is_some() && (end.is_hint_gone || !has_genesis);
        if is_lost {
            bucket.record_loss().await;
        }
        if !has_genesis {
            put_genesis(context).await?;
        }
        bucket
            .blocking(|bucket| bucket.losses.record_objects_found())
            .await;
        let saved_entries = lines
            .clone()
            .find_map(|line| line.strip_prefix(ENTRY_COUNT_PREFIX)?.parse().ok());
        // The saved log positions are valid only for the saved entry. Without them, all logs are journaled again.
        let is_current = end.last.as_deref() == last_saved && !is_lost;
        let journaled = lines.take_while(|_| is_current).filter_map(|line| {
            let (node, seq) = line.split_once(' ')?;
            Some((node.parse().ok()?, seq.parse().ok()?))
        });
        // The numbering continues after a loss, because members remember their positions in this journal.
        let number = end.last.as_deref().max(last_saved).map_or(0, entry_number);
        // The bucket's health checks request `own_entry`, to notice if the bucket is emptied.
        bucket.own_entry.lock().clone_from(&end.last);
        Ok(Self {
            context: context.clone(),
            identity: local.identity(),
            next: number.saturating_add(1),
            journaled: journaled.collect(),
            entry_count: if is_lost {
                0
            } else {
                saved_entries.unwrap_or(0)
            },
            recount: None,
            checked_signs: 0,
            has_lost_references: is_lost,
        })
    }

    /// Counts the next page of the journal's entries, or all of them if the bucket has lost data. If entries are
    /// missing, the next write journals all logs again. It also restores a missing genesis object.
    pub(super) async fn check(&mut self, bucket: &SharedBucket) -> Result<(), BucketError> {
        if !has_genesis(&self.context).await? {
            put_genesis(&self.context).await?;
        }
        let me = self.context.me;
        let signs = bucket.losses.sign_count();
        let has_new_sign = signs != self.checked_signs;
        if has_new_sign {
            self.recount = None;
        }
        let recount = self.recount.get_or_insert_with(|| EntryRecount {
            expected: self.entry_count,
            end: self.next,
            found: 0,
            after: key_before_entry(&me, 0),
        });
        let count_min = if has_new_sign { usize::MAX } else { PAGE_LEN };
        let page = list_entries_after(&*bucket.remote, &me, &recount.after, count_min).await?;
        self.checked_signs = signs;
        let numbers = page.objects.iter().map(|entry| entry_number(&entry.key));
        recount.found += numbers.filter(|number| *number < recount.end).count() as u64;
        if let Some(last) = page.objects.last()
            && !page.is_last
        {
            recount.after.clone_from(&last.key);
            return Ok(());
        }
        let EntryRecount {
            expected, found, ..
        } = *recount;
        self.recount = None;
        if found < expected {
            tracing::warn!(
                lost = expected - found,
                "entries of this node's journal are gone from the bucket"
            );
            self.journaled.clear();
            self.has_lost_references = true;
            *bucket.own_entry.lock() = None;
        }
        self.entry_count = self.entry_count - expected + found;
        Ok(())
    }

    /// Journals all new log segments and `references`. Returns whether any entry was written.
    pub(crate) async fn write(
        &mut self,
        bucket: &SharedBucket,
        mut references: Vec<PackReference>,
    ) -> Result<bool, WriteError> {
        let before = self.next;
        loop {
            let view = self.context.view.clone();
            let journaled = self.journaled.clone();
            let unjournaled =
                blocking(move || view.unjournaled_segments(&journaled, SEGMENTS_LEN_MAX)).await;
            // References come last, so that their records are already in the journal.
            let batch = if unjournaled.is_complete {
                take_batch(&mut references)
            } else {
                Vec::new()
            };
            if batch.is_empty() && unjournaled.segments.is_empty() {
                break;
            }
            let entry = JournalEntry {
                cluster: bucket.cluster,
                keeper: self.context.me,
                references: batch,
                segments: unjournaled.segments,
            };
            let bytes = Bytes::from(Signed::new(entry, &self.identity).encode());
            let key = retry_under_new_key(|_| {
                let key = entry_key(&self.context.me, self.next, u32::from_le_bytes(random()));
                self.next += 1;
                let bytes = bytes.clone();
                async move { bucket.remote.put(&key, bytes).await.map(|()| key) }
            });
            let key = key.await?;
            self.entry_count += 1;
            bucket.own_entry.lock().get_or_insert_with(|| key.clone());
            self.journaled = unjournaled.journaled;
            self.save(&key).await;
            if unjournaled.is_complete && references.is_empty() {
                break;
            }
        }
        let journaled = self.journaled.clone();
        let announce = move |context: &ClusterContext| announce_escrows(context, &journaled);
        self.context.blocking(announce).await;
        Ok(self.next > before)
    }

    /// Saves the journal's position on the local disk. If that file is lost, the logs are journaled again.
    async fn save(&self, last: &str) {
        let logs = self.journaled.iter();
        let lines: String = logs.map(|(node, seq)| format!("{node} {seq}\n")).collect();
        let text = format!("{last}\n{lines}{ENTRY_COUNT_PREFIX}{}\n", self.entry_count);
        let files = &self.context.members.files;
        if let Err(error) = files.save_text(POSITION_FILE, text).await {
            tracing::warn!(cause = chain(&error), "cannot save the journal position");
        }
    }
}

/// Announces each cache's newest escrow record as durable, once it is `journaled`. A rebuild needs that record to read
/// a private cache. Blocks.
fn announce_escrows(context: &ClusterContext, journaled: &BTreeMap<NodeId, u64>) {
    let directory = context.view.directory();
    let dots: Vec<RecordId> = directory
        .caches()
        .into_iter()
        .filter_map(|cache| Some(directory.escrows(cache.id).first()?.0))
        .filter(|dot| journaled.get(&dot.node) >= Some(&dot.seq))
        .filter(|dot| !directory.is_durable(*dot))
        .collect();
    drop(directory);
    context.log.append_durable(&dots);
}

/// Returns whether a bucket without the cluster's objects may be written: if it is the same one as before, emptied, or
/// the first (this node has not written and no path is durable). Any other may be the result of a mistyped name.
async fn may_fill(context: &ClusterContext, bucket: &SharedBucket, has_written: bool) -> bool {
    if let Some(is_same) = bucket.losses.is_same_bucket() {
        return is_same;
    }
    // The logs tell a new keeper whether the cluster has a bucket already.
    while context.view.sync_state() == LogSyncState::CatchingUp {
        sleep(RETRY_BACKOFF.first).await;
    }
    if has_written {
        return false;
    }
    let is_first = context.blocking(|context| context.view.paths_made_durable().next().is_none());
    is_first.await
}

/// Fails if the server lists objects out of order, because no cluster could be restored from such a server.
async fn check_listing_order(local: &LocalNode) -> Result<(), WriteError> {
    let Some((root, _)) = local.bucket.get() else {
        return Ok(());
    };
    listing_order::check(&**root)
        .await
        .map_err(|error| match error {
            BucketError::InvalidResponse {
                operation: BucketOp::List,
                ..
            } => WriteError::BadListing(error),
            error => error.into(),
        })
}

async fn has_genesis(context: &ClusterContext) -> Result<bool, BucketError> {
    let genesis = context.members.genesis();
    let Some((root, _)) = context.local.bucket.get() else {
        return Ok(false);
    };
    let found = root.head(&genesis_key(&genesis.cluster_id())).await?;
    Ok(found.is_some())
}

/// Writes the genesis, by which keepers and a rebuild recognize the bucket. All write the same bytes.
pub(crate) async fn put_genesis(context: &ClusterContext) -> Result<(), BucketError> {
    let genesis = context.members.genesis();
    if let Some((root, _)) = context.local.bucket.get() {
        root.put(&genesis_key(&genesis.cluster_id()), genesis.encode().into())
            .await?;
    }
    Ok(())
}

/// Takes as many references off the end as fit into one entry.
fn take_batch(references: &mut Vec<PackReference>) -> Vec<PackReference> {
    let mut len = 0;
    let taken = references.iter().rev().take_while(|reference| {
        len += REFERENCE_LEN + REFERENCED_PACK_LEN * reference.packs.len();
        len <= REFERENCES_LEN_MAX
    });
    let count = taken.count().max(1).min(references.len());
    references.split_off(references.len() - count)
}

/// The key prefix of the genesis objects, below the configured prefix.
pub(crate) const GENESIS_PREFIX: &str = "cluster/";

pub(crate) fn genesis_key(cluster: &ClusterId) -> String {
    format!("{GENESIS_PREFIX}{cluster}")
}

/// The approximate limit on the bytes of segments in one entry.
const SEGMENTS_LEN_MAX: usize = 8 << 20;
/// The limit on the bytes of references in one entry. The next two constants estimate the size of a reference.
const REFERENCES_LEN_MAX: usize = 4 << 20;
const REFERENCE_LEN: usize = 64;
const REFERENCED_PACK_LEN: usize = 24;
/// This file has the key of the last entry, then the log positions up to that entry, then the number of entries.
const POSITION_FILE: &str = "bucket/carried";
/// This prefix begins the line with the number of entries.
const ENTRY_COUNT_PREFIX: &str = "entries ";
