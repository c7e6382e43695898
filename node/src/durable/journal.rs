//! This keeper's journal in the bucket.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::copies::Knowledge;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::journal::{Entry, Reference, entry_key, journal_prefix, read_entry_key};
use attic_p2p::signed::Signed;
use attic_store::bucket::{BucketError, Operation};
use tokio::time::{sleep, timeout};

use crate::bucket::journals::{last_entry, number_of};
use crate::bucket::{SharedBucket, keys, order};
use crate::cluster::caches::configs::CacheConfigs;
use crate::cluster::files::ClusterFiles;
use crate::cluster::replica::writer::Writes;
use crate::durable::backlog::{Backlog, RETRY, WriteError};
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::task::blocking;

pub(crate) struct Journal {
    configs: Arc<CacheConfigs>,
    identity: Identity,
    next: u64,
    /// The last journaled sequence number of each log.
    journaled: BTreeMap<NodeId, u64>,
    /// The bucket must have at least this many of its entries.
    entries: u64,
    /// Set if earlier entries are gone, and with them the references of durable paths.
    pub(super) has_lost_references: bool,
}

impl Journal {
    /// Finds the end of the journal. Retries until the bucket responds, and may be written.
    pub(crate) async fn begin(
        configs: &Arc<CacheConfigs>,
        shared: &Arc<SharedBucket>,
        backlog: &Backlog,
    ) -> Journal {
        let mut failures = 0;
        loop {
            let error = match Journal::open(configs, shared).await {
                Ok(journal) => return journal,
                Err(error) => error,
            };
            backlog.record_failure(shared, &error);
            let _ = timeout(RETRY.pause(failures), backlog.adopted.notified()).await;
            failures += 1;
        }
    }

    async fn open(
        configs: &Arc<CacheConfigs>,
        shared: &Arc<SharedBucket>,
    ) -> Result<Journal, WriteError> {
        let files = configs.members.files.clone();
        let saved = blocking(move || files.list(JOURNALED)).await;
        let mut lines = saved.lines();
        let last_saved = lines.next();
        let end = last_entry(&*shared.remote, &configs.view.me, last_saved).await?;
        let has_genesis = has_genesis(configs).await?;
        if !has_genesis
            && end.last.is_none()
            && !may_fill(configs, shared, last_saved.is_some()).await
        {
            return Err(WriteError::OtherBucket);
        }
        if end.last.is_none() {
            check_order(configs).await?;
        }
        let is_lost = last_saved.is_some() && (end.lacks_hint || !has_genesis);
        if is_lost {
            shared.note_loss().await;
        }
        if !has_genesis {
            write_genesis(configs).await?;
        }
        shared
            .blocking(|shared| shared.losses.note_objects_found())
            .await;
        let saved_entries = lines
            .clone()
            .find_map(|line| line.strip_prefix(ENTRIES)?.parse().ok());
        let is_current = end.last.as_deref() == last_saved && !is_lost;
        let journaled = lines.take_while(|_| is_current).filter_map(|line| {
            let (node, seq) = line.split_once(' ')?;
            Some((node.parse().ok()?, seq.parse().ok()?))
        });
        // The numbers go on after a loss, since members have positions in the journal.
        let number = end.last.as_deref().max(last_saved).map_or(0, number_of);
        shared.own_entry.lock().clone_from(&end.last);
        Ok(Journal {
            configs: Arc::clone(configs),
            identity: configs.local.identity(),
            next: number.saturating_add(1),
            journaled: journaled.collect(),
            entries: if is_lost {
                0
            } else {
                saved_entries.unwrap_or(0)
            },
            has_lost_references: is_lost,
        })
    }

    /// Begins again if entries are gone. Takes a request for each thousand of them.
    pub(super) async fn check(&mut self, shared: &SharedBucket) -> Result<(), BucketError> {
        let listed = keys(&*shared.remote, &journal_prefix(&self.configs.view.me)).await?;
        if !has_genesis(&self.configs).await? {
            write_genesis(&self.configs).await?;
        }
        let entries = listed.iter().filter_map(|key| read_entry_key(key)).count() as u64;
        if entries < self.entries {
            let lost = self.entries - entries;
            tracing::warn!(
                lost,
                "entries of this node's journal are gone from the bucket"
            );
            self.journaled.clear();
            self.has_lost_references = true;
            *shared.own_entry.lock() = None;
        }
        self.entries = entries;
        Ok(())
    }

    /// Journals all new log segments and `references`. Returns whether any entry was written.
    pub(crate) async fn write(
        &mut self,
        shared: &SharedBucket,
        mut references: Vec<Reference>,
    ) -> Result<bool, WriteError> {
        let configs = Arc::clone(&self.configs);
        let before = self.next;
        loop {
            let view = configs.view.clone();
            let journaled = self.journaled.clone();
            let beyond = blocking(move || view.segments_beyond(&journaled, SEGMENTS_LEN_MAX)).await;
            // References come last, so that their records are already in the journal.
            let batch = if beyond.is_all {
                take_some(&mut references)
            } else {
                Vec::new()
            };
            if batch.is_empty() && beyond.segments.is_empty() {
                break;
            }
            let entry = Entry {
                cluster: shared.cluster,
                keeper: configs.view.me,
                references: batch,
                segments: beyond.segments,
            };
            let key = entry_key(&configs.view.me, self.next, u32::from_le_bytes(random()));
            self.next += 1;
            let bytes = Signed::new(entry, &self.identity).encode();
            shared.remote.put(&key, bytes.into()).await?;
            self.entries += 1;
            shared.own_entry.lock().get_or_insert_with(|| key.clone());
            self.journaled = beyond.journaled;
            self.save(&configs.members.files, &key).await;
            if beyond.is_all && references.is_empty() {
                break;
            }
        }
        let journaled = self.journaled.clone();
        blocking(move || configs.announce_escrows(&journaled)).await;
        Ok(self.next > before)
    }

    /// Saves the log positions. If they are lost, the logs are journaled again.
    async fn save(&self, files: &ClusterFiles, last: &str) {
        let line = |(node, seq)| format!("{node} {seq}\n");
        let lines: String = self.journaled.iter().map(line).collect();
        let text = format!("{last}\n{lines}{ENTRIES}{}\n", self.entries);
        if let Err(error) = files.save_list(JOURNALED, text).await {
            tracing::warn!(cause = chain(&error), "cannot save the journal position");
        }
    }
}

/// Whether a bucket without the cluster's objects may get them: it is the cluster's first, or was
/// emptied. Any other may have a mistyped name.
async fn may_fill(configs: &Arc<CacheConfigs>, shared: &SharedBucket, has_written: bool) -> bool {
    if let Some(is_same) = shared.losses.is_same_bucket() {
        return is_same;
    }
    // The logs tell a new keeper whether the cluster has a bucket already.
    while configs.view.knowledge() == Knowledge::CatchingUp {
        sleep(RETRY.first).await;
    }
    let is_first = |configs: &CacheConfigs| configs.view.paths_made_durable().next().is_none();
    !has_written && configs.blocking(is_first).await
}

/// Nothing may count as durable on a server from which it could not be restored.
async fn check_order(configs: &CacheConfigs) -> Result<(), WriteError> {
    let Some((whole, _)) = configs.local.bucket.get() else {
        return Ok(());
    };
    order::check(&**whole).await.map_err(|error| match error {
        BucketError::InvalidResponse {
            operation: Operation::List,
            ..
        } => WriteError::BadListing(error),
        error => error.into(),
    })
}

async fn has_genesis(configs: &CacheConfigs) -> Result<bool, BucketError> {
    let genesis = configs.members.genesis();
    let Some((whole, _)) = configs.local.open_bucket("") else {
        return Ok(false);
    };
    Ok(whole
        .head(&genesis_key(&genesis.cluster_id()))
        .await?
        .is_some())
}

/// Marks the bucket as the cluster's, for keepers and for a rebuild. All keepers write the same bytes.
pub(crate) async fn write_genesis(configs: &CacheConfigs) -> Result<(), BucketError> {
    let genesis = configs.members.genesis();
    if let Some((whole, _)) = configs.local.open_bucket("") {
        whole
            .put(&genesis_key(&genesis.cluster_id()), genesis.encode().into())
            .await?;
    }
    Ok(())
}

/// Takes references off the end, as many as an entry has room for.
fn take_some(references: &mut Vec<Reference>) -> Vec<Reference> {
    let mut len = 0;
    let taken = references.iter().rev().take_while(|reference| {
        len += REFERENCE_LEN + NEED_LEN * reference.packs.len();
        len <= REFERENCES_LEN_MAX
    });
    let count = taken.count().max(1).min(references.len());
    references.split_off(references.len() - count)
}

/// Key prefix of genesis objects, below the configured prefix.
pub(crate) const GENESES: &str = "cluster/";

pub(crate) fn genesis_key(cluster: &ClusterId) -> String {
    format!("{GENESES}{cluster}")
}

/// Bytes of segments in one entry.
const SEGMENTS_LEN_MAX: usize = 8 << 20;
/// Maximum bytes of references per entry, then per reference and per referenced pack.
const REFERENCES_LEN_MAX: usize = 4 << 20;
const REFERENCE_LEN: usize = 64;
const NEED_LEN: usize = 24;
/// The key of the last entry, then the log positions that are valid for it, then the number of entries.
const JOURNALED: &str = "bucket/carried";
/// Begins the line with that number. Older versions skip it.
const ENTRIES: &str = "entries ";
