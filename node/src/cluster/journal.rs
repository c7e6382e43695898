//! This keeper's journal in the bucket.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::journal::{Entry, Reference, entry_key, journal_prefix, read_entry_key};
use attic_p2p::record::Record;
use attic_p2p::signed::Signed;
use attic_store::bucket::{BucketError, Object, each_object};
use tokio::time::sleep;

use crate::bucket::SharedBucket;
use crate::bucket::backlog::{RETRY_MAX, RETRY_MIN, WriteError};
use crate::cluster::Mesh;
use crate::sys::data_dir::{Secrecy, read_list, replace_file};
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::task::blocking;

pub(crate) struct Journal {
    identity: Identity,
    next: u64,
    /// The last journaled sequence number of each log.
    carried: BTreeMap<NodeId, u64>,
    path: PathBuf,
}

impl Journal {
    /// Finds the end of the journal. Retries until the bucket responds.
    pub(crate) async fn begin(mesh: &Arc<Mesh>, shared: &SharedBucket) -> Journal {
        let mut pause = RETRY_MIN;
        let last = loop {
            match Journal::last(mesh, shared).await {
                Ok(last) => break last,
                Err(error) => mesh.backlog.went_wrong(shared, &error.into()),
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        };
        Journal::publish_genesis(mesh, shared).await;
        let path = mesh.announcer.files.bucket().join("carried");
        let identity = mesh.local.identity();
        let mut journal = Journal {
            identity,
            next: 1,
            carried: BTreeMap::new(),
            path,
        };
        if let Some((key, number)) = last {
            journal.next = number + 1;
            journal.read_carried(&key);
        }
        journal
    }

    /// Writes the cluster's genesis for [`crate::http::bucket`] to find, unless it exists.
    async fn publish_genesis(mesh: &Mesh, shared: &SharedBucket) {
        let Some((whole, _)) = mesh.local.open_bucket("") else {
            return;
        };
        let key = genesis_key(&mesh.cluster);
        let mut pause = RETRY_MIN;
        loop {
            let written = match whole.head(&key).await {
                Ok(Some(_)) => return,
                // Other keepers write the same bytes.
                Ok(None) => {
                    whole
                        .put(&key, mesh.members.genesis().encode().into())
                        .await
                }
                Err(error) => Err(error),
            };
            match written {
                Ok(()) => return,
                Err(error) => mesh.backlog.went_wrong(shared, &error.into()),
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    }

    /// The last entry of this keeper's journal.
    async fn last(
        mesh: &Mesh,
        shared: &SharedBucket,
    ) -> Result<Option<(String, u64)>, BucketError> {
        let mut last = None;
        let look = |object: Object| last = Some(object.key);
        each_object(&*shared.remote, &journal_prefix(&mesh.me), None, look).await?;
        Ok(last.and_then(|key| {
            let (_, number) = read_entry_key(&key)?;
            Some((key, number))
        }))
    }

    /// Loads the saved log positions, which are valid only if saved for entry `last`.
    fn read_carried(&mut self, last: &str) {
        let text = read_list(&self.path).unwrap_or_default();
        let mut lines = text.lines();
        if lines.next() != Some(last) {
            return;
        }
        let carried = lines.filter_map(|line| {
            let (node, seq) = line.split_once(' ')?;
            Some((node.parse().ok()?, seq.parse().ok()?))
        });
        self.carried = carried.collect();
    }

    /// Journals new log segments. Returns whether there were any.
    pub(crate) async fn carry(
        &mut self,
        mesh: &Arc<Mesh>,
        shared: &Arc<SharedBucket>,
    ) -> Result<bool, WriteError> {
        self.write(mesh, shared, Vec::new()).await
    }

    /// Journals all new log segments and `references`. Returns whether any entry was written.
    pub(crate) async fn write(
        &mut self,
        mesh: &Arc<Mesh>,
        shared: &Arc<SharedBucket>,
        references: Vec<Reference>,
    ) -> Result<bool, WriteError> {
        let mut references = references;
        let before = self.next;
        loop {
            let (looking, carried) = (Arc::clone(mesh), self.carried.clone());
            let looked = blocking(move || looking.view.segments_beyond(&carried, SEGMENTS_LEN_MAX));
            let beyond = looked.await;
            // References come last, so that their records are already in the journal.
            let said = match beyond.is_all {
                true => take_some(&mut references),
                false => Vec::new(),
            };
            if said.is_empty() && beyond.segments.is_empty() {
                break;
            }
            let entry = Entry {
                cluster: mesh.cluster,
                keeper: mesh.me,
                references: said,
                segments: beyond.segments,
            };
            let number = self.next;
            self.next += 1;
            let key = entry_key(&mesh.me, number, u32::from_le_bytes(random()));
            let bytes = Signed::new(entry, &self.identity).encode();
            shared.remote.put(&key, bytes.into()).await?;
            self.carried = beyond.carried;
            self.note(&key);
            if beyond.is_all && references.is_empty() {
                break;
            }
        }
        self.announce_escrows(mesh).await;
        Ok(self.next > before)
    }

    /// Announces escrow records as durable, now that the journal is up to date.
    async fn announce_escrows(&self, mesh: &Arc<Mesh>) {
        let (mesh, carried) = (Arc::clone(mesh), self.carried.clone());
        let told = blocking(move || {
            let dots = mesh.view.escrows_carried(&carried);
            let words = dots.chunks(DOTS_MAX);
            let words = words.map(|dots| Record::Durable(dots.to_vec()));
            words.for_each(|word| mesh.announcer.append(vec![word]));
        });
        told.await;
    }

    /// Saves the log positions. If they are lost, the logs are journaled again.
    fn note(&self, last: &str) {
        let lines = self
            .carried
            .iter()
            .map(|(node, seq)| format!("{node} {seq}\n"));
        let text = format!("{last}\n{}", lines.collect::<String>());
        if let Err(error) = replace_file(&self.path, &text, Secrecy::Public) {
            tracing::warn!(cause = chain(&error), "cannot save the journal position");
        }
    }
}

/// Takes references off the end, as many as an entry has room for.
fn take_some(references: &mut Vec<Reference>) -> Vec<Reference> {
    let mut len = 0;
    let len_of = |reference: &Reference| REFERENCE_LEN + NEED_LEN * reference.packs.len();
    let taken = references.iter().rev().take_while(|reference| {
        len += len_of(reference);
        len <= REFERENCES_LEN_MAX
    });
    let count = taken.count().max(1).min(references.len());
    references.split_off(references.len() - count)
}

/// Key prefix of genesis objects, below the configured prefix.
pub(crate) const GENESES: &str = "cluster/";

/// The key of a cluster's genesis.
pub(crate) fn genesis_key(cluster: &ClusterId) -> String {
    format!("{GENESES}{cluster}")
}

impl Mesh {
    /// Journals all new log segments. Returns false if the journal is not open yet.
    pub(crate) async fn carry(
        self: &Arc<Mesh>,
        shared: &Arc<SharedBucket>,
    ) -> Result<bool, WriteError> {
        let Some(journal) = self.journal.get() else {
            return Ok(false);
        };
        journal.lock().await.carry(self, shared).await?;
        Ok(true)
    }
}

/// Bytes of segments in one entry.
const SEGMENTS_LEN_MAX: usize = 8 << 20;
/// Maximum bytes of references per entry, then per reference and per referenced pack.
const REFERENCES_LEN_MAX: usize = 4 << 20;
const REFERENCE_LEN: usize = 64;
const NEED_LEN: usize = 24;
/// Maximum dots per `Durable` record.
pub(crate) const DOTS_MAX: usize = 256;
