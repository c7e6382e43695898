//! Indexes and looks up the attachments of store paths. The index only locates a record, which is read from its log.

use attic_store::StorePathHash;

use crate::directory::changes::DirectoryChange;
use crate::directory::position::RecordPosition;
use crate::directory::{AttachmentRow, Directory};
use crate::ids::{CacheId, RecordId};
use crate::log::{LogError, LogStore};
use crate::record::{Attachment, Record};

impl Directory {
    /// The attachments that writers of the cache have announced for a path.
    pub fn attachments<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Vec<Attachment>, LogError> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Ok(Vec::new());
        };
        let mut attachments = Vec::new();
        for row in self.attachment_rows(number, hash) {
            let dot = self.dot(row.author, row.position);
            if self.was_ever_writer(dot.node, &config.genesis.name)
                && let Some(Record::Attachment(attachment)) = self.record(log, dot)?
            {
                attachments.push(attachment);
            }
        }
        Ok(attachments)
    }

    /// The attachments with this key, such as `log/<derivation>`, across all paths of the cache.
    pub fn attachments_by_key<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        key: &str,
    ) -> Result<Vec<Attachment>, LogError> {
        let mut attachments = Vec::new();
        for (_, hash, _) in self.attached_keys.with_prefix(key_tag(key), |row| row.0) {
            attachments.extend(self.attachments(log, cache, StorePathHash::from_bytes(*hash))?);
        }
        attachments.retain(|attachment| attachment.key == key);
        Ok(attachments)
    }

    /// Whether any log names an attachment of the path.
    pub fn has_attachments(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let number = self.cache_numbers.number(&cache);
        number.is_some_and(|number| self.attachment_rows(number, hash).next().is_some())
    }

    /// The paths of a cache that [have attachments](Self::has_attachments). Scans all attachments.
    pub fn paths_with_attachments(&self, cache: CacheId) -> Vec<StorePathHash> {
        let number = self.cache_numbers.number(&cache);
        let rows = self.attachments.iter();
        let of_cache = rows.filter(|row| Some(row.cache) == number);
        let mut paths: Vec<_> = of_cache
            .map(|row| StorePathHash::from_bytes(row.hash))
            .collect();
        paths.dedup();
        paths
    }

    /// Replaces the author's older record for the same path and key. `None` if the author has named too many caches.
    pub(super) fn fold_attachment(
        &mut self,
        author: u32,
        position: RecordPosition,
        attachment: &Attachment,
    ) -> Option<()> {
        let row = AttachmentRow {
            cache: self.intern_cache(author, attachment.cache)?,
            hash: *attachment.path.as_bytes(),
            key: key_tag(&attachment.key),
            author,
            position,
        };
        let older = self
            .attachment_rows(row.cache, attachment.path)
            .find(|older| older.author == author && older.key == row.key);
        if let Some(older) = older.copied() {
            self.attachments.remove(&older);
        }
        self.attachments.insert(row);
        self.attached_keys.insert((row.key, row.hash, author));
        self.changes.add(DirectoryChange::Attachment {
            cache: attachment.cache,
            hash: attachment.path,
        });
        Some(())
    }

    /// Whether a checkpoint must keep the attachment: it is its author's newest, and its path is live. An attachment is
    /// also kept if its cache is unknown, but not if that has ended.
    pub(super) fn is_live_attachment(
        &self,
        author: u32,
        position: RecordPosition,
        attachment: &Attachment,
    ) -> bool {
        let Some((number, _)) = self.live_cache(attachment.cache) else {
            return self.cache(attachment.cache).is_none();
        };
        let mut rows = self.attachment_rows(number, attachment.path);
        rows.any(|row| row.author == author && row.position == position)
            && !self.live_dots(attachment.cache, attachment.path).is_empty()
    }

    /// The record of `author` for the path and the key of `attachment`.
    pub(super) fn attachment_by(&self, author: u32, attachment: &Attachment) -> Option<RecordId> {
        let cache = self.cache_numbers.number(&attachment.cache)?;
        let key = key_tag(&attachment.key);
        let mut rows = self.attachment_rows(cache, attachment.path);
        let row = rows.find(|row| row.author == author && row.key == key)?;
        Some(self.dot(author, row.position))
    }

    fn attachment_rows(
        &self,
        cache: u16,
        hash: StorePathHash,
    ) -> impl Iterator<Item = &AttachmentRow> {
        let path = (cache, *hash.as_bytes());
        self.attachments
            .with_prefix(path, |row| (row.cache, row.hash))
    }
}

/// Shortens a key to 8 bytes for the index. Tags may collide, so a lookup by key compares the full key too.
fn key_tag(key: &str) -> [u8; 8] {
    let hash = blake3::hash(key.as_bytes());
    *hash.as_bytes().first_chunk().expect("8 of 32 bytes")
}
