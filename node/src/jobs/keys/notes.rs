//! Adds signatures to the cluster's paths as notes, which need no bytes and publish nothing.

use attic_p2p::record::{Note, Notes, PathRecord, Record};
use attic_store::PathInfo;

use crate::caches::SharedCache;
use crate::caches::signatures::sign;
use crate::cluster::directory::view::DirectoryView;
use crate::cluster::replica::writer::{Commit, LogWriter};

/// Signs live paths with all keys of the cache that this node has. The caller has checked that they
/// deserve it. A path has one note, so all its builds must be there, side by side. Blocks.
pub(crate) fn write_notes(
    writer: &LogWriter,
    view: &DirectoryView,
    cache: &SharedCache,
    paths: Vec<PathInfo>,
) -> Commit {
    let mut notes: Vec<Note> = Vec::new();
    for mut info in paths {
        let hash = *info.path.hash();
        sign(cache, &mut info);
        // A note replaces this node's earlier one, so it lacks only what every record has.
        let dots = view.dots(cache.id, &hash).into_iter();
        let records: Vec<PathRecord> = dots.filter_map(|dot| view.path_of(dot)).collect();
        let mut signatures = info.signatures;
        signatures.retain(|signature| {
            let mut own = cache.own_keys.keys().iter();
            own.any(|key| key.name() == signature.key_name())
                && !records
                    .iter()
                    .all(|record| record.info.signatures.contains(signature))
        });
        if let Some(note) = notes.last_mut()
            && note.hash == hash
        {
            note.signatures.extend(signatures);
        } else if !signatures.is_empty() {
            notes.push(Note { hash, signatures });
        }
    }
    let mut commit = Commit::default();
    for paths in notes.chunks(NOTES_MAX) {
        let notes = Notes {
            cache: cache.id,
            ended_keys: Vec::new(),
            paths: paths.to_vec(),
        };
        commit.add(writer.append_for(cache, vec![Record::Notes(notes)]));
    }
    commit
}

/// Paths in one record. With a signature by each of 64 keys, they still fit.
const NOTES_MAX: usize = 8;
