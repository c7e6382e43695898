//! Builds and refreshes the index of the bucket's packs. Progress is kept after an error.
//!
//! Each keeper (a member that writes the bucket) appends to a journal in it, whose entries name new packs and carry
//! segments of the members' logs. A refresh reads the new entries, or lists all packs if that is cheaper.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::collector::ListedPack;
use attic_p2p::ids::NodeId;
use attic_p2p::journal::{JournalEntry, before_entry, journal_prefix};
use attic_store::PackId;
use attic_store::bucket::pack::{PACK_END_LEN, PACKS, PackContents, ParsedPackEnd, read_pack_end};
use attic_store::bucket::{BucketError, BucketOp, ListedObject, for_each_object};
use futures::StreamExt;

use crate::bucket::clock::unix_time;
use crate::bucket::journals::{entries_after, last_entry, number_of};
use crate::bucket::{ReadError, SharedBucket, at_once, read_entry, warn_unwritten};
use crate::sys::file::{Secrecy, read_list, replace_file};
use crate::sys::log::chain;

/// The log segments in consecutive entries of a journal.
pub(crate) struct Stretch {
    pub(crate) keeper: NodeId,
    /// The key of the entry before this span; `None` at the start of the journal.
    pub(crate) after: Option<String>,
    pub(crate) last: String,
    pub(crate) segments: Vec<Vec<u8>>,
}

impl SharedBucket {
    /// The last entry of a journal that was read or skipped.
    pub(crate) fn journal_end(&self, keeper: &NodeId) -> Option<String> {
        self.read.lock().get(keeper).cloned()
    }

    fn mark_refreshed(&self, begun: Instant) {
        self.refreshed
            .send_modify(|looked| *looked = (*looked).max(Some(begun)));
    }

    /// Lists all packs and records their lengths.
    pub(crate) async fn list_packs(&self) -> Result<Vec<ListedPack>, BucketError> {
        let mut listed = Vec::new();
        let look = |object: ListedObject| {
            if let Some(pack) = PackId::from_object_key(&object.key) {
                self.note_len(pack, object.len);
                listed.push(ListedPack {
                    pack,
                    len: object.len,
                    modified: unix_time(object.modified),
                });
            }
        };
        for_each_object(&*self.remote, PACKS, None, look).await?;
        Ok(listed)
    }

    /// Refreshes the index from a full listing.
    pub(crate) async fn index_all(self: &Arc<Self>) -> Result<(), ReadError> {
        let begun = Instant::now();
        let signs = self.losses.signs();
        let before = self.blocking(|shared| shared.index.packs()).await;
        let damaged = self.damaged_packs();
        let mut packs = self.list_packs().await?;
        let listed: BTreeSet<PackId> = packs.iter().map(|listed| listed.pack).collect();
        packs.retain(|listed| !before.contains(&listed.pack));
        let unknown = packs.iter().map(|new| (new.pack, new.len)).collect();
        self.index_packs(unknown).await?;
        // Packs added during the listing are not in `before`, so they stay.
        for pack in before.difference(&listed) {
            self.note_vanished(*pack);
        }
        for pack in damaged.difference(&listed) {
            self.damage().forget(pack);
        }
        let flushed = self.blocking(|shared| shared.index.flush());
        flushed.await.unwrap_or_else(warn_unwritten);
        self.losses.note_listed(signs, listed.is_empty());
        self.mark_refreshed(begun);
        Ok(())
    }

    /// Refreshes the index from a full listing, and skips the entries that `keepers` have journaled so far.
    ///
    /// A pack is written before the entry that names it, so a later listing has it.
    pub(crate) async fn skip_journals(
        self: &Arc<Self>,
        keepers: &[NodeId],
    ) -> Result<(), ReadError> {
        let saved = self
            .blocking(|shared| read_list(&shared.dir.join(JOURNAL_ENDS)).unwrap_or_default())
            .await;
        let hints = keepers
            .iter()
            .map(|keeper| {
                let prefix = journal_prefix(keeper);
                let hint = saved.lines().find(|key| key.starts_with(&prefix));
                (*keeper, hint.map(str::to_owned))
            })
            .collect::<Vec<_>>();
        let mut searches = at_once(self, hints, |shared, (keeper, hint)| async move {
            last_entry(&*shared.remote, &keeper, hint.as_deref()).await
        });
        let mut ends = BTreeMap::new();
        let mut has_lost_entry = false;
        while let Some(((keeper, _), end)) = searches.next().await {
            let end = end?;
            has_lost_entry |= end.lacks_hint;
            if let Some(key) = end.last {
                ends.insert(keeper, key);
            }
        }
        let has_entries = !ends.is_empty();
        self.blocking(move |shared| {
            if has_lost_entry {
                shared.losses.note_sign();
            }
            if has_entries {
                shared.losses.note_objects_found();
            }
        })
        .await;
        self.index_all().await?;
        let text: String = ends.values().map(|key| format!("{key}\n")).collect();
        *self.read.lock() = ends;
        if text != saved {
            self.blocking(move |shared| shared.save_journal_ends(&text))
                .await;
        }
        Ok(())
    }

    fn save_journal_ends(&self, text: &str) {
        if let Err(error) = replace_file(&self.dir.join(JOURNAL_ENDS), text, Secrecy::Public) {
            tracing::warn!(
                cause = chain(&error),
                "cannot save the ends of the journals"
            );
        }
    }

    /// Indexes new packs named in the journals of `keepers`, or lists all packs if that is cheaper.
    /// `on_read` gets the segments of the entries that are read.
    pub(crate) async fn index_new(
        self: &Arc<Self>,
        keepers: &[NodeId],
        mut on_read: impl FnMut(Stretch),
    ) -> Result<(), ReadError> {
        if self.read.lock().is_empty() && (keepers.is_empty() || self.own_entry.lock().is_some()) {
            // Without this probe, no request would be sent that could detect an outage or a loss.
            self.probe().await?;
        }
        // The last entries of a former keeper may be unread.
        let has_lost_keeper = self.read.lock().keys().any(|node| !keepers.contains(node));
        if has_lost_keeper || !self.losses.is_listed() {
            return self.skip_journals(keepers).await;
        }
        let begun = Instant::now();
        let mut known = self.blocking(|shared| shared.index.packs()).await;
        let too_many = SKIPPED_ENTRIES_MIN + known.len() / LISTED_PACKS_PER_ENTRY;
        for keeper in keepers {
            let mut read = self.journal_end(keeper);
            // The listing includes the last known entry, which shows that it is still there.
            let from = before_entry(keeper, read.as_deref().map_or(0, number_of));
            let mut unread = entries_after(&*self.remote, keeper, &from, too_many + 1)
                .await?
                .objects;
            if let Some(read) = &read {
                if unread.iter().all(|entry| entry.key != *read) {
                    self.note_loss().await;
                    return self.skip_journals(keepers).await;
                }
                unread.retain(|entry| entry.key > *read);
            }
            if unread.len() >= too_many {
                return self.skip_journals(keepers).await;
            }
            for entries in batches(&unread) {
                let (stretch, packs) = self.read_entries(*keeper, read, entries).await?;
                self.index_named(packs, &mut known).await?;
                self.read.lock().insert(*keeper, stretch.last.clone());
                read = Some(stretch.last.clone());
                on_read(stretch);
            }
        }
        self.mark_refreshed(begun);
        Ok(())
    }

    /// Reads the next batch of the entries after `after` that a full listing has skipped. `None` if there are none.
    pub(crate) async fn read_skipped(
        self: &Arc<Self>,
        keeper: NodeId,
        after: Option<String>,
    ) -> Result<Option<Stretch>, BucketError> {
        let end = self.journal_end(&keeper);
        let from = after.clone().unwrap_or_else(|| before_entry(&keeper, 0));
        let mut skipped = entries_after(&*self.remote, &keeper, &from, 1)
            .await?
            .objects;
        skipped.retain(|entry| Some(&entry.key) <= end.as_ref());
        skipped.truncate(SKIPPED_AT_ONCE);
        let Some(entries) = batches(&skipped).next() else {
            return Ok(None);
        };
        let (stretch, _) = self.read_entries(keeper, after, entries).await?;
        Ok(Some(stretch))
    }

    /// The segments of consecutive `entries`, and the packs that they name.
    async fn read_entries(
        self: &Arc<Self>,
        keeper: NodeId,
        after: Option<String>,
        entries: &[ListedObject],
    ) -> Result<(Stretch, BTreeSet<PackId>), BucketError> {
        let keys: Vec<_> = entries
            .iter()
            .map(|entry| (keeper, entry.key.clone()))
            .collect();
        let last = keys.last().map(|(_, key)| key.clone()).unwrap_or_default();
        let mut reads = at_once(self, keys, |shared, (keeper, key)| async move {
            shared.entry(&keeper, &key).await
        });
        let mut segments = Vec::new();
        let mut packs = BTreeSet::new();
        while let Some((_, entry)) = reads.next().await {
            if let Some(entry) = entry? {
                segments.extend(entry.segments);
                let named = entry
                    .references
                    .into_iter()
                    .flat_map(|reference| reference.packs);
                packs.extend(named.map(|(pack, _)| pack));
            }
        }
        let stretch = Stretch {
            keeper,
            after,
            last,
            segments,
        };
        Ok((stretch, packs))
    }

    /// Indexes those packs of `unknown` that exist and are not in `known`, and adds all of them to `known`.
    async fn index_named(
        self: &Arc<Self>,
        mut unknown: BTreeSet<PackId>,
        known: &mut BTreeSet<PackId>,
    ) -> Result<(), ReadError> {
        unknown.retain(|pack| known.insert(*pack));
        let mut heads = at_once(self, unknown, |shared, pack| async move {
            shared.remote.head(&pack.object_key()).await
        });
        let mut present = Vec::new();
        while let Some((pack, len)) = heads.next().await {
            if let Some(len) = len? {
                present.push((pack, len));
            }
        }
        self.index_packs(present).await
    }

    /// Reads an entry of a keeper's journal. `None` if it is missing or damaged.
    pub(crate) async fn entry(
        &self,
        of: &NodeId,
        key: &str,
    ) -> Result<Option<JournalEntry>, BucketError> {
        match read_entry(&*self.remote, &self.cluster, of, key).await {
            Err(error) if error.is_object_specific() => Ok(None),
            read => read,
        }
    }

    /// Indexes packs from their trailers. If the bucket responds, unreadable packs are skipped
    /// until the next listing.
    async fn index_packs(self: &Arc<Self>, packs: Vec<(PackId, u64)>) -> Result<(), ReadError> {
        let mut left_out = self.read_ends(packs).await;
        // Retry once, in case of a brief outage.
        let failed = left_out
            .extract_if(.., |unread| !unread.error.is_object_specific())
            .map(|unread| (unread.pack, unread.len))
            .collect();
        left_out.extend(self.read_ends(failed).await);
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

    /// Indexes packs from their trailers, and returns the packs that cannot be read.
    async fn read_ends(self: &Arc<Self>, packs: Vec<(PackId, u64)>) -> Vec<Unread> {
        let mut ends = at_once(self, packs, |shared, (pack, len)| async move {
            shared.contents(pack, len).await
        });
        let mut unread = Vec::new();
        while let Some(((pack, len), contents)) = ends.next().await {
            match contents {
                Ok(contents) => self.add(pack, contents).await,
                // Deleted since the listing.
                Err(BucketError::NotFound { .. }) => {}
                Err(error) => unread.push(Unread { pack, len, error }),
            }
        }
        unread
    }

    /// Reads the table of contents from the end of a pack of `len` bytes.
    async fn contents(&self, pack: PackId, len: u64) -> Result<PackContents, BucketError> {
        let key = pack.object_key();
        let mut from = len.saturating_sub(PACK_END_LEN);
        for _ in 0..2 {
            let end = self.remote.get_range(&key, from..len).await?;
            match read_pack_end(len, &end) {
                ParsedPackEnd::Complete(contents) => return Ok(contents),
                ParsedPackEnd::NeedsMore(at) => from = at,
                ParsedPackEnd::Damaged => break,
            }
        }
        Err(BucketError::InvalidResponse {
            operation: BucketOp::Get,
            key,
            reason: "not a complete pack".to_owned(),
        })
    }
}

/// Groups entries that fit in memory together.
fn batches(entries: &[ListedObject]) -> impl Iterator<Item = &[ListedObject]> {
    let mut len = 0;
    entries.split_inclusive(move |entry| {
        len += entry.len;
        let is_full = len >= ENTRY_BYTES_AT_ONCE;
        if is_full {
            len = 0;
        }
        is_full
    })
}

struct Unread {
    pack: PackId,
    len: u64,
    error: BucketError,
}

/// This file has each journal's last key at the last listing. It shortens the next search, and reveals a loss.
const JOURNAL_ENDS: &str = "journal-ends";
/// With fewer new entries than this, they are always read and not skipped, however small the bucket is.
const SKIPPED_ENTRIES_MIN: usize = 32;
/// Skipped entries are read in batches of this size, so that new packs can be indexed in between.
const SKIPPED_AT_ONCE: usize = 256;
/// Listing this many packs takes about as long as reading one more entry, because pages are listed sequentially.
const LISTED_PACKS_PER_ENTRY: usize = 128;
/// Limits how many long entries are in memory together.
const ENTRY_BYTES_AT_ONCE: u64 = 8 << 20;

#[cfg(test)]
mod tests;
