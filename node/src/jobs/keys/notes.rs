//! Adds signatures to paths after a key rotation. A *note* is a record with only signatures. Unlike a new path record,
//! it does not require the node to have the NAR, and cannot bring back a removed path.

use attic_p2p::record::{AddedPathSignatures, PathRecord, Record, SignatureNotes};
use attic_store::PathInfo;

use crate::caches::SharedCache;
use crate::caches::signatures::sign;
use crate::cluster::log_writer::{LogWriter, PendingCommit};
use crate::directory::view::DirectoryView;

/// Signs paths with all keys of the cache that this node has. The caller must have checked that they may be signed. A
/// path has only one note, so all its versions must be adjacent in `paths`. This call blocks.
pub(crate) fn write_notes(
    writer: &LogWriter,
    view: &DirectoryView,
    cache: &SharedCache,
    paths: Vec<PathInfo>,
) -> PendingCommit {
    let mut notes: Vec<AddedPathSignatures> = Vec::new();
    for mut info in paths {
        let hash = *info.path.hash();
        sign(cache, &mut info);
        // A note replaces this node's earlier one, so it may omit only the signatures that every record of the path
        // has. `dots` are the ids of those records.
        let dots = view.dots(cache.id, &hash).into_iter();
        let records: Vec<PathRecord> = dots.filter_map(|dot| view.path_at(dot)).collect();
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
            notes.push(AddedPathSignatures { hash, signatures });
        }
    }
    let mut commit = PendingCommit::default();
    for paths in notes.chunks(NOTES_MAX) {
        let notes = SignatureNotes {
            cache: cache.id,
            ended_keys: Vec::new(),
            paths: paths.to_vec(),
        };
        commit.add(writer.append_for(cache, vec![Record::Notes(notes)]));
    }
    commit
}

/// The maximum number of paths in one record. They fit even with a signature by each of 64 keys.
const NOTES_MAX: usize = 8;
