//! Builds and refreshes the index of the bucket's packs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::ids::NodeId;
use attic_p2p::journal::journal_prefix;
use attic_store::PackId;
use attic_store::bucket::pack::{PACK_END_LEN, PACKS, PackContents, PackEnd, read_pack_end};
use attic_store::bucket::{BucketError, Object, Operation, each_object};
use tokio::task::JoinSet;

use crate::bucket::{ReadError, SharedBucket, read_entry};
use crate::sys::log::chain;
use crate::sys::task::{blocking, joined};

impl SharedBucket {
    /// Records the completion of a refresh started at `begun`.
    fn has_looked(&self, begun: Instant) {
        self.looked
            .send_modify(|looked| *looked = (*looked).max(Some(begun)));
    }

    /// Refreshes the index from a full listing.
    ///
    /// **Errors**: bucket errors; progress is kept.
    pub(crate) async fn index_all(self: &Arc<Self>) -> Result<(), ReadError> {
        let begun = Instant::now();
        let looking = Arc::clone(self);
        let before = blocking(move || looking.index.packs()).await;
        let damaged = self.damaged_packs();
        let mut listed = BTreeSet::new();
        let mut unknown = Vec::new();
        let look = |object: Object| {
            if let Some(pack) = PackId::of_object_key(&object.key) {
                listed.insert(pack);
                self.note_len(pack, object.len);
                if !before.contains(&pack) {
                    unknown.push((pack, object.len));
                }
            }
        };
        each_object(&*self.remote, PACKS, None, look).await?;
        self.index_packs(unknown).await?;
        // Packs added during the listing are not in `before`, so they stay.
        let gone: Vec<&PackId> = before.difference(&listed).collect();
        gone.iter().for_each(|pack| self.index.forget(**pack));
        if !gone.is_empty() {
            // The first listing after startup also reports packs deleted long ago.
            tracing::debug!(
                packs = gone.len(),
                "indexed packs are missing from the bucket"
            );
        }
        for pack in damaged.difference(&listed) {
            self.damage().forget(pack);
        }
        self.flush().await;
        self.has_looked(begun);
        Ok(())
    }

    /// Indexes new packs named in the journals of `keepers`.
    ///
    /// **Errors**: bucket errors; progress is kept.
    pub(crate) async fn index_new(
        self: &Arc<Self>,
        keepers: impl IntoIterator<Item = NodeId>,
    ) -> Result<(), ReadError> {
        let begun = Instant::now();
        let looking = Arc::clone(self);
        let known = blocking(move || looking.index.packs()).await;
        let mut keepers = keepers.into_iter().peekable();
        if keepers.peek().is_none() {
            // No other request follows, so probe to detect the start or end of an outage.
            self.ask().await?;
        }
        for keeper in keepers {
            let prefix = journal_prefix(&keeper);
            loop {
                let after = self.read_up_to().get(&keeper).cloned();
                let page = self.remote.list(&prefix, after.as_deref()).await?;
                for object in &page.objects {
                    let packs = self.packs_of(&keeper, &object.key).await?;
                    let mut unknown = Vec::new();
                    for pack in packs.difference(&known) {
                        if let Some(len) = self.remote.head(&pack.object_key()).await? {
                            unknown.push((*pack, len));
                        }
                    }
                    self.index_packs(unknown).await?;
                    self.read_up_to().insert(keeper, object.key.clone());
                }
                if page.is_last || page.objects.is_empty() {
                    break;
                }
            }
        }
        self.has_looked(begun);
        Ok(())
    }

    /// The packs that an entry of a journal names.
    async fn packs_of(&self, keeper: &NodeId, key: &str) -> Result<BTreeSet<PackId>, BucketError> {
        let entry = match read_entry(&*self.remote, &self.cluster, keeper, key).await {
            Err(error) if error.is_of_object() => None,
            read => read?,
        };
        let references = entry.map(|entry| entry.references).unwrap_or_default();
        let packs = references.iter().flat_map(|reference| &reference.packs);
        Ok(packs.map(|(pack, _)| *pack).collect())
    }

    /// Indexes packs from their trailers. If the bucket responds, unreadable packs are skipped
    /// until the next listing.
    ///
    /// **Errors**: the bucket does not respond; progress is kept.
    async fn index_packs(self: &Arc<Self>, packs: Vec<(PackId, u64)>) -> Result<(), ReadError> {
        let unread = self.read_ends(packs).await;
        let (mut left_out, failed): (Vec<_>, Vec<_>) =
            { unread.into_iter() }.partition(|unread| unread.error.is_of_object());
        // Retry once, in case of a brief outage.
        let failed = failed.into_iter().map(|unread| (unread.pack, unread.len));
        left_out.extend(self.read_ends(failed.collect()).await);
        let Some(first) = left_out.first() else {
            return Ok(());
        };
        self.remote.list(&first.pack.object_key(), None).await?;
        let news = left_out.iter().filter(|unread| self.suspect(unread.pack));
        let packs = news.count();
        if packs > 0 {
            tracing::error!(
                packs,
                cause = chain(&first.error),
                "packs in the bucket cannot be read, and are left out"
            );
        }
        Ok(())
    }

    /// Reads pack trailers and returns the failures.
    async fn read_ends(self: &Arc<Self>, packs: Vec<(PackId, u64)>) -> Vec<Unread> {
        let mut packs = packs.into_iter();
        let mut reading = JoinSet::new();
        let mut unread = Vec::new();
        loop {
            while reading.len() < ENDS_AT_ONCE
                && let Some((pack, len)) = packs.next()
            {
                let shared = Arc::clone(self);
                reading.spawn(async move { (pack, len, shared.contents(pack, len).await) });
            }
            let Some(read) = reading.join_next().await else {
                return unread;
            };
            match joined(read) {
                (pack, _, Ok(contents)) => self.add(pack, contents).await,
                // Deleted since the listing.
                (_, _, Err(BucketError::NotFound { .. })) => {}
                (pack, len, Err(error)) => unread.push(Unread { pack, len, error }),
            }
        }
    }

    /// The contents of a pack of `len` bytes.
    ///
    /// **Errors**: bucket errors; [`BucketError::Lied`] if the object is not a complete pack.
    async fn contents(&self, pack: PackId, len: u64) -> Result<PackContents, BucketError> {
        let key = pack.object_key();
        let mut from = len.saturating_sub(PACK_END_LEN);
        for _ in 0..2 {
            let end = self.remote.get_range(&key, from..len).await?;
            match read_pack_end(len, &end) {
                PackEnd::Whole(contents) => return Ok(contents),
                PackEnd::Longer(at) => from = at,
                PackEnd::Damaged => break,
            }
        }
        Err(BucketError::Lied {
            operation: Operation::Get,
            key,
            reason: "not a complete pack".to_owned(),
        })
    }
}

/// A pack whose trailer could not be read.
struct Unread {
    pack: PackId,
    len: u64,
    error: BucketError,
}

/// Maximum concurrent trailer reads.
const ENDS_AT_ONCE: usize = 16;
