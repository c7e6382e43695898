//! This keeper's journal in the bucket.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::journal::{Entry, Reference, entry_key, read_entry_key};
use attic_p2p::signed::Signed;
use attic_store::bucket::BucketError;
use tokio::time::sleep;

use crate::bucket::SharedBucket;
use crate::bucket::journals::last_entry;
use crate::cluster::caches::configs::CacheConfigs;
use crate::cluster::files::ClusterFiles;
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
}

impl Journal {
    /// Finds the end of the journal. Retries until the bucket responds.
    pub(crate) async fn begin(
        configs: &Arc<CacheConfigs>,
        shared: &SharedBucket,
        backlog: &Backlog,
    ) -> Journal {
        let mut failures = 0;
        loop {
            match Journal::open(configs, shared).await {
                Ok(journal) => return journal,
                Err(error) => backlog.record_failure(shared, &error.into()),
            }
            sleep(RETRY.pause(failures)).await;
            failures += 1;
        }
    }

    async fn open(
        configs: &Arc<CacheConfigs>,
        shared: &SharedBucket,
    ) -> Result<Journal, BucketError> {
        let saved = configs.members.files.list(JOURNALED);
        let mut lines = saved.lines();
        let last_saved = lines.next();
        let last = last_entry(&*shared.remote, &configs.view.me, last_saved).await?;
        // A rebuild finds the cluster by its genesis. Other keepers write the same bytes.
        let key = genesis_key(&shared.cluster);
        let genesis = configs.members.genesis();
        if let Some((whole, _)) = configs.local.open_bucket("")
            && whole.head(&key).await?.is_none()
        {
            whole.put(&key, genesis.encode().into()).await?;
        }
        let number = last
            .as_deref()
            .and_then(read_entry_key)
            .map(|(_, number)| number);
        let is_current = last.as_deref() == last_saved;
        let journaled = lines.take_while(|_| is_current).filter_map(|line| {
            let (node, seq) = line.split_once(' ')?;
            Some((node.parse().ok()?, seq.parse().ok()?))
        });
        Ok(Journal {
            configs: Arc::clone(configs),
            identity: configs.local.identity(),
            next: number.unwrap_or(0) + 1,
            journaled: journaled.collect(),
        })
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
        if let Err(error) = files.save_list(JOURNALED, format!("{last}\n{lines}")).await {
            tracing::warn!(cause = chain(&error), "cannot save the journal position");
        }
    }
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
/// The key of the last entry, then the log positions that are valid for it.
const JOURNALED: &str = "bucket/carried";
