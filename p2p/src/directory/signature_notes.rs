//! Indexes and applies signature notes, with which a cache changes its key without republishing its paths.

use attic_store::{Signature, StorePathHash};

use crate::directory::changes::DirectoryChange;
use crate::directory::position::RecordPosition;
use crate::directory::{AddedSignaturesRow, Directory};
use crate::ids::CacheId;
use crate::log::{LogError, LogStore};
use crate::membership::time::UnixTime;
use crate::record::{CacheConfig, PathRecord, Record, SignatureNotes};

impl Directory {
    /// Adds the valid signatures from a path's notes, and removes the signatures of retired keys.
    pub(super) fn apply_notes<L: LogStore>(
        &self,
        log: &L,
        config: &CacheConfig,
        path: &mut PathRecord,
    ) -> Result<(), LogError> {
        let Some(cache) = self.cache_numbers.number(&path.cache) else {
            return Ok(());
        };
        let hash = *path.info.path.hash();
        // Only the notes of the cache's writers count.
        let counts =
            |author: u32| self.was_ever_writer(self.nodes.name(author), &config.genesis.name);
        let fingerprint = path.info.fingerprint(&config.store_dir);
        let is_valid = |signature: &Signature| {
            config.public_keys.iter().any(|key| {
                key.name() == signature.key_name() && key.verify(fingerprint.as_ref(), signature)
            })
        };
        let is_ended = |signature: &Signature| {
            let mut of_cache = self.ended_keys.range((cache, 0)..=(cache, u32::MAX));
            of_cache
                .any(|((_, author), names)| names.contains(signature.key_name()) && counts(*author))
        };
        // A current key may have the name of an ended one.
        let signatures = &mut path.info.signatures;
        signatures.retain(|signature| !is_ended(signature) || is_valid(signature));
        for row in self.note_rows(cache, hash).filter(|row| counts(row.author)) {
            let dot = self.dot(row.author, row.position);
            let Some(Record::Notes(notes)) = self.record(log, dot)? else {
                continue;
            };
            let Some(note) = notes.paths.into_iter().find(|note| note.hash == hash) else {
                continue;
            };
            let signatures_max = config.public_keys.len() + EXTRA_SIGNATURES_MAX;
            for signature in note.signatures.into_iter().take(signatures_max) {
                if !path.info.signatures.contains(&signature) && is_valid(&signature) {
                    path.info.add_signature(signature);
                }
            }
        }
        Ok(())
    }

    /// Whether a note or a tombstone may make a path differ from what its record says.
    pub fn has_note_or_tombstone(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let number = self.cache_numbers.number(&cache);
        number.is_some_and(|number| self.note_rows(number, hash).next().is_some())
            || self.removed_since(cache, hash, UnixTime(0)).is_some()
    }

    /// Indexes notes, each replacing its author's earlier one for the path. `None` if the author names too many caches.
    pub(super) fn fold_notes(
        &mut self,
        author: u32,
        position: RecordPosition,
        notes: SignatureNotes,
    ) -> Option<()> {
        let cache = self.intern_cache(author, notes.cache)?;
        for name in notes.ended_keys {
            let names = self.ended_keys.entry((cache, author)).or_default();
            if names.len() < ENDED_KEYS_MAX && name.len() <= KEY_NAME_MAX {
                names.insert(name);
            }
        }
        for note in notes.paths {
            let older = self
                .note_rows(cache, note.hash)
                .find(|row| row.author == author);
            if let Some(older) = older.copied() {
                self.notes.remove(&older);
            }
            let hash = *note.hash.as_bytes();
            self.notes.insert(AddedSignaturesRow {
                cache,
                hash,
                author,
                position,
            });
            self.changes.add(DirectoryChange::Path {
                cache: notes.cache,
                hash: note.hash,
            });
        }
        Some(())
    }

    /// Drops the superseded notes and those of removed paths, for a checkpoint. Returns whether anything is left.
    pub(super) fn retain_live_notes(
        &self,
        author: u32,
        position: RecordPosition,
        notes: &mut SignatureNotes,
    ) -> bool {
        let id = notes.cache;
        if let Some(cache) = self.cache_numbers.number(&id)
            && self.cache(id).is_some()
        {
            notes.paths.retain(|note| {
                let mut rows = self.note_rows(cache, note.hash);
                rows.any(|row| row.author == author && row.position == position)
                    && !self.live_dots(id, note.hash).is_empty()
            });
        }
        !notes.paths.is_empty() || !notes.ended_keys.is_empty()
    }

    fn note_rows(
        &self,
        cache: u16,
        hash: StorePathHash,
    ) -> impl Iterator<Item = &AddedSignaturesRow> {
        let path = (cache, *hash.as_bytes());
        self.notes.with_prefix(path, |row| (row.cache, row.hash))
    }
}

/// A note may also have signatures of retired keys. So this many more are checked than the cache has keys.
const EXTRA_SIGNATURES_MAX: usize = 64;
/// These limit the number of ended keys that one author can name for a cache, and the bytes of each name.
const ENDED_KEYS_MAX: usize = 1024;
const KEY_NAME_MAX: usize = 256;
