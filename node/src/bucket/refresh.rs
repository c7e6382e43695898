//! Builds and refreshes the local index of the S3 bucket's packs.
//!
//! Keepers append entries to their journals, and never delete one. An entry names new packs, and carries log segments.
//! A refresh reads the new entries, or lists all packs if that is cheaper. Progress is kept after an error.
//!
//! `self.read` maps each keeper to the key of its last entry that was read or skipped. If a known entry disappears, the
//! bucket has lost data. `self.losses` counts such signs, and distrusts the index until all packs are listed again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::collector::ListedPack;
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::journal::{JournalEntry, journal_prefix, key_before_entry};
use attic_p2p::membership::time::UnixTime;
use attic_store::PackId;
use attic_store::bucket::pack::{
    FooterParseResult, PACK_END_LEN, PACKS, PackContents, read_pack_end,
};
use attic_store::bucket::{BucketError, BucketOp, ListedObject, for_each_object};
use futures::StreamExt;

use crate::bucket::clock::unix_time;
use crate::bucket::journals::{entry_number, find_journal_end, list_entries_after};
use crate::bucket::{ReadError, SharedBucket, fan_out, read_journal_entry, warn_unwritten};
use crate::sys::file::{FileSecrecy, read_list, replace_file};
use crate::sys::log::chain;

/// The log segments in a span of consecutive entries of a journal, which ends with the entry at the key `last`.
pub(crate) struct JournalSpan {
    pub(crate) keeper: NodeId,
    /// The key of the entry before this span; `None` at the start of the journal.
    pub(crate) after: Option<String>,
    pub(crate) last: String,
    pub(crate) segments: Vec<Vec<u8>>,
    /// The path records whose NARs the keeper has written.
    pub(crate) written: Vec<RecordId>,
}

impl SharedBucket {
    pub(crate) fn journal_end(&self, keeper: &NodeId) -> Option<String> {
        self.read.lock().get(keeper).cloned()
    }

    fn mark_refreshed(&self, started_at: Instant) {
        self.refreshed
            .send_modify(|last| *last = (*last).max(Some(started_at)));
    }

    pub(crate) async fn list_packs(&self) -> Result<Vec<ListedPack>, BucketError> {
        let mut listed = Vec::new();
        let on_object = |object: ListedObject| {
            if let Some(pack) = PackId::from_object_key(&object.key) {
                self.record_pack_len(pack, object.len);
                listed.push(ListedPack {
                    pack,
                    len: object.len,
                    modified: unix_time(object.modified),
                });
            }
        };
        for_each_object(&*self.remote, PACKS, None, on_object).await?;
        Ok(listed)
    }

    /// Refreshes the index from a full listing. A sign of a loss that appears meanwhile will require another listing.
    pub(crate) async fn index_all_packs(self: &Arc<Self>) -> Result<(), ReadError> {
        let started_at = Instant::now();
        let sign_count = self.losses.sign_count();
        let before = self.blocking(|shared| shared.index.covered_packs()).await;
        let damaged = self.damaged_packs();
        let mut packs = self.list_packs().await?;
        let listed: BTreeSet<PackId> = packs.iter().map(|listed| listed.pack).collect();
        packs.retain(|listed| !before.contains(&listed.pack));
        let unknown = packs.iter().map(|new| (new.pack, new.len)).collect();
        self.index_packs(unknown).await?;
        // Indexed or damaged packs that were not listed are gone. Those added meanwhile are in neither set, and stay.
        for pack in before.difference(&listed) {
            self.forget_vanished_pack(*pack);
        }
        for pack in damaged.difference(&listed) {
            self.damage().forget(pack);
        }
        let flushed = self.blocking(|shared| shared.index.flush());
        flushed.await.unwrap_or_else(warn_unwritten);
        self.losses.record_listing(sign_count, listed.is_empty());
        self.mark_refreshed(started_at);
        Ok(())
    }

    /// Refreshes the index from a full listing, and marks the entries that `keepers` have journaled so far as read.
    ///
    /// The journals' ends are found first. A pack is written before the entry that names it, so the listing then has
    /// the packs of all skipped entries. The search for an end starts at `hint`, the end at the previous listing.
    pub(crate) async fn reindex_skipping_journals(
        self: &Arc<Self>,
        keepers: &[NodeId],
    ) -> Result<(), ReadError> {
        let saved = self
            .blocking(|shared| read_list(&shared.dir.join(JOURNAL_ENDS_FILE)).unwrap_or_default())
            .await;
        let mut saved_ends = Vec::new();
        for keeper in keepers {
            let prefix = journal_prefix(keeper);
            let hint = saved.lines().find(|key| key.starts_with(&prefix));
            saved_ends.push((*keeper, hint.map(str::to_owned)));
        }
        let mut searches = fan_out(self, saved_ends, |shared, (keeper, hint)| async move {
            find_journal_end(&*shared.remote, &keeper, hint.as_deref()).await
        });
        let mut ends = BTreeMap::new();
        let mut has_lost_entry = false;
        while let Some(((keeper, _), end)) = searches.next().await {
            let end = end?;
            has_lost_entry |= end.is_hint_gone;
            if let Some(key) = end.last {
                ends.insert(keeper, key);
            }
        }
        let has_entries = !ends.is_empty();
        self.blocking(move |shared| {
            if has_lost_entry {
                shared.losses.record_sign();
            }
            if has_entries {
                shared.losses.record_objects_found();
            }
        })
        .await;
        self.index_all_packs().await?;
        let text: String = ends.values().map(|key| format!("{key}\n")).collect();
        *self.read.lock() = ends;
        if text != saved {
            self.blocking(move |shared| shared.save_journal_ends(&text))
                .await;
        }
        Ok(())
    }

    fn save_journal_ends(&self, text: &str) {
        let file = self.dir.join(JOURNAL_ENDS_FILE);
        if let Err(error) = replace_file(&file, text, FileSecrecy::Public) {
            let cause = chain(&error);
            tracing::warn!(cause, "cannot save the ends of the journals");
        }
    }

    /// Indexes new packs named in the journals of `keepers`, or lists all packs if that is cheaper.
    /// `on_read` gets the segments of the entries that are read.
    pub(crate) async fn index_new_packs(
        self: &Arc<Self>,
        keepers: &[NodeId],
        mut on_read: impl FnMut(JournalSpan),
    ) -> Result<(), ReadError> {
        if self.read.lock().is_empty() && (keepers.is_empty() || self.own_entry.lock().is_some()) {
            // Without keepers, the loop below sends no request and would miss an outage. Without a read entry, it would
            // miss a loss, which the probe detects by looking for `own_entry`, an entry that this node has written.
            self.probe().await?;
        }
        // Only a full listing covers the unread entries of a former keeper, or shows what is left after a data loss.
        let has_former_keeper = self.read.lock().keys().any(|node| !keepers.contains(node));
        if has_former_keeper || !self.losses.is_index_current() {
            return self.reindex_skipping_journals(keepers).await;
        }
        let started_at = Instant::now();
        let mut known = self.blocking(|shared| shared.index.covered_packs()).await;
        // From this number of unread entries on, listing all packs is cheaper than reading them.
        let unread_max = SKIPPED_ENTRIES_MIN + known.len() / LISTED_PACKS_PER_ENTRY;
        for keeper in keepers {
            let mut position = self.journal_end(keeper);
            // The page includes the last known entry, to check that the bucket has not lost it.
            let from = key_before_entry(keeper, position.as_deref().map_or(0, entry_number));
            let page = list_entries_after(&*self.remote, keeper, &from, unread_max + 1).await?;
            let mut unread = page.objects;
            if let Some(position) = &position {
                if unread.iter().all(|entry| entry.key != *position) {
                    self.record_loss().await;
                    return self.reindex_skipping_journals(keepers).await;
                }
                unread.retain(|entry| entry.key > *position);
            }
            if unread.len() >= unread_max {
                return self.reindex_skipping_journals(keepers).await;
            }
            for entries in batches_by_size(&unread) {
                let (span, packs) = self.read_entries(*keeper, position, entries).await?;
                self.index_named_packs(packs, &mut known).await?;
                self.read.lock().insert(*keeper, span.last.clone());
                position = Some(span.last.clone());
                on_read(span);
            }
        }
        self.mark_refreshed(started_at);
        Ok(())
    }

    /// A full listing skips entries, but their log segments are still needed. Reads the next such batch after `after`.
    /// All entries of a former keeper count as skipped. Those from `revoked_at` on, by the bucket's clock, are ignored.
    pub(crate) async fn read_skipped_entries(
        self: &Arc<Self>,
        keeper: NodeId,
        after: Option<String>,
        revoked_at: Option<UnixTime>,
    ) -> Result<Option<JournalSpan>, BucketError> {
        let end = self.journal_end(&keeper);
        let from = after
            .clone()
            .unwrap_or_else(|| key_before_entry(&keeper, 0));
        let page = list_entries_after(&*self.remote, &keeper, &from, 1).await?;
        let mut skipped = page.objects;
        skipped.retain(|entry| end.as_ref().is_none_or(|end| entry.key <= *end));
        skipped.truncate(SKIPPED_BATCH_LEN);
        let Some(entries) = batches_by_size(&skipped).next() else {
            return Ok(None);
        };
        let mut trusted = entries.to_vec();
        trusted.retain(|entry| revoked_at.is_none_or(|at| unix_time(entry.modified) < at));
        let (mut span, _) = self.read_entries(keeper, after, &trusted).await?;
        span.last = last_key(entries);
        Ok(Some(span))
    }

    /// Reads the [`SAMPLE_LEN`] entries of a journal that end with the entry `number`.
    pub(crate) async fn read_entries_up_to(
        self: &Arc<Self>,
        keeper: NodeId,
        number: u64,
    ) -> Result<Option<JournalSpan>, BucketError> {
        let from = key_before_entry(&keeper, number.saturating_sub(SAMPLE_LEN - 1));
        let page = list_entries_after(&*self.remote, &keeper, &from, 1).await?;
        let mut entries = page.objects;
        entries.retain(|entry| entry_number(&entry.key) <= number);
        let Some(entries) = batches_by_size(&entries).next() else {
            return Ok(None);
        };
        let (span, _) = self.read_entries(keeper, None, entries).await?;
        Ok(Some(span))
    }

    async fn read_entries(
        self: &Arc<Self>,
        keeper: NodeId,
        after: Option<String>,
        entries: &[ListedObject],
    ) -> Result<(JournalSpan, BTreeSet<PackId>), BucketError> {
        let keys: Vec<_> = entries
            .iter()
            .map(|entry| (keeper, entry.key.clone()))
            .collect();
        let mut reads = fan_out(self, keys, |shared, (keeper, key)| async move {
            shared.read_entry(&keeper, &key).await
        });
        let mut segments = Vec::new();
        let mut written = Vec::new();
        let mut packs = BTreeSet::new();
        while let Some((_, entry)) = reads.next().await {
            if let Some(entry) = entry? {
                segments.extend(entry.segments);
                for reference in entry.references {
                    written.push(reference.dot);
                    packs.extend(reference.packs.into_iter().map(|(pack, _)| pack));
                }
            }
        }
        let span = JournalSpan {
            keeper,
            after,
            last: last_key(entries),
            segments,
            written,
        };
        Ok((span, packs))
    }

    /// Indexes those packs of `unknown` that exist and are not in `known`, and adds all of them to `known`.
    async fn index_named_packs(
        self: &Arc<Self>,
        mut unknown: BTreeSet<PackId>,
        known: &mut BTreeSet<PackId>,
    ) -> Result<(), ReadError> {
        unknown.retain(|pack| known.insert(*pack));
        let mut heads = fan_out(self, unknown, |shared, pack| async move {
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
    pub(crate) async fn read_entry(
        &self,
        keeper: &NodeId,
        key: &str,
    ) -> Result<Option<JournalEntry>, BucketError> {
        match read_journal_entry(&*self.remote, &self.cluster, keeper, key).await {
            Err(error) if error.is_object_specific() => Ok(None),
            read => read,
        }
    }

    /// Indexes `(pack, length)` pairs by their tables of contents. Unreadable packs wait for the next full listing.
    async fn index_packs(self: &Arc<Self>, packs: Vec<(PackId, u64)>) -> Result<(), ReadError> {
        let mut unreadable = self.index_trailers(packs).await;
        // Retry once, in case of a brief outage.
        let failed = unreadable
            .extract_if(.., |failure| !failure.error.is_object_specific())
            .map(|failure| (failure.pack, failure.len))
            .collect();
        unreadable.extend(self.index_trailers(failed).await);
        let Some(first) = unreadable.first() else {
            return Ok(());
        };
        // If this request fails too, the bucket is down. Otherwise the packs become suspects, for a keeper to verify.
        self.remote.list(&first.pack.object_key(), None).await?;
        let new_suspects = unreadable
            .iter()
            .filter(|failure| self.suspect_pack(failure.pack));
        let packs = new_suspects.count();
        if packs > 0 {
            tracing::error!(
                packs,
                cause = chain(&first.error),
                "packs in the bucket cannot be read, and are left out"
            );
        }
        Ok(())
    }

    /// Indexes packs from the tables of contents at their ends, and returns the packs that cannot be read.
    async fn index_trailers(self: &Arc<Self>, packs: Vec<(PackId, u64)>) -> Vec<UnreadablePack> {
        let mut ends = fan_out(self, packs, |shared, (pack, len)| async move {
            shared.read_trailer(pack, len).await
        });
        let mut unreadable = Vec::new();
        while let Some(((pack, len), contents)) = ends.next().await {
            match contents {
                Ok(contents) => self.index_pack(pack, contents).await,
                // Deleted since the listing.
                Err(BucketError::NotFound { .. }) => {}
                Err(error) => unreadable.push(UnreadablePack { pack, len, error }),
            }
        }
        unreadable
    }

    /// Reads the table of contents from the end of a pack of `len` bytes. An unusually long one takes a second read.
    async fn read_trailer(&self, pack: PackId, len: u64) -> Result<PackContents, BucketError> {
        let key = pack.object_key();
        let mut from = len.saturating_sub(PACK_END_LEN);
        for _ in 0..2 {
            let end = self.remote.get_range(&key, from..len).await?;
            match read_pack_end(len, &end) {
                FooterParseResult::Complete(contents) => return Ok(contents),
                FooterParseResult::NeedsMore(at) => from = at,
                FooterParseResult::Damaged => break,
            }
        }
        Err(BucketError::InvalidResponse {
            operation: BucketOp::Get,
            key,
            reason: "not a complete pack".to_owned(),
        })
    }
}

fn last_key(entries: &[ListedObject]) -> String {
    let last = entries.last();
    last.map(|entry| entry.key.clone()).unwrap_or_default()
}

/// Splits `entries` into consecutive batches of about `BATCH_BYTES_MAX` bytes, which are read into memory together.
fn batches_by_size(entries: &[ListedObject]) -> impl Iterator<Item = &[ListedObject]> {
    let mut len = 0;
    entries.split_inclusive(move |entry| {
        len += entry.len;
        let is_full = len >= BATCH_BYTES_MAX;
        if is_full {
            len = 0;
        }
        is_full
    })
}

struct UnreadablePack {
    pack: PackId,
    len: u64,
    error: BucketError,
}

/// This file has each journal's last key at the last listing. It shortens the next search, and reveals a loss.
const JOURNAL_ENDS_FILE: &str = "journal-ends";
/// With fewer new entries than this, they are always read and not skipped, however small the bucket is.
const SKIPPED_ENTRIES_MIN: usize = 32;
/// Skipped entries are read in batches of this size, so that new packs can be indexed in between.
const SKIPPED_BATCH_LEN: usize = 256;
/// If a node's logs have the segments of this many consecutive entries, those of all earlier ones are assumed too.
pub(crate) const SAMPLE_LEN: u64 = 32;
/// Listing this many packs takes about as long as reading one more entry, because pages are listed sequentially.
const LISTED_PACKS_PER_ENTRY: usize = 128;
/// Limits how many long entries are in memory together.
const BATCH_BYTES_MAX: u64 = 8 << 20;

#[cfg(test)]
mod tests;
