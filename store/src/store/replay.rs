//! Replays packs: their rows and manifests into the index, and their chunks into the locator.

use std::collections::{BTreeSet, HashSet};

use crate::error::Result;
use crate::hash::{ChunkId, NarHash};
use crate::index::{NarRow, SeqRange, StoreIndex};
use crate::locator::ChunkLocator;
use crate::lock::RwLock;
use crate::pack::PackFile;
use crate::pack::scan::{PackRecordList, read_contents};
use crate::pack_id::PackId;
use crate::pack_set::PackDirectory;
use crate::record::{ImportedManifest, MetadataRow, RecordKind};
use crate::store::timeline::now;

/// Replays lost rows into a reopened index while the store is in use, and restores the marks of `damaged` NARs.
pub(super) fn catch_up(
    packs: &PackDirectory,
    damaged: &RwLock<HashSet<NarHash>>,
    index: &StoreIndex,
) -> Result<()> {
    let on_disk = packs.ids();
    if index.is_new() {
        // Access times are lost with the old index, so expiry must count from now.
        index.set_rebuilt_at(now())?;
    }
    let (applied, _) = applied_on_disk(index, &on_disk)?;
    forget_unconfirmed(index, &applied)?;
    for pack in on_disk.difference(&applied) {
        let Some(file) = packs.file(*pack)? else {
            continue;
        };
        let contents = read_contents(&file)?;
        let range = apply_rows(index, &file, &contents)?;
        if contents.sealed {
            index.mark_applied(*pack, range)?;
        }
    }
    let damaged = damaged.read();
    damaged
        .iter()
        .try_for_each(|nar| index.set_damaged(nar, true))
}

/// Returns the applied packs on disk and their highest sequence number.
pub(super) fn applied_on_disk(
    index: &StoreIndex,
    on_disk: &BTreeSet<PackId>,
) -> Result<(BTreeSet<PackId>, u64)> {
    let mut applied = BTreeSet::new();
    let mut highest = 0;
    for (pack, range) in index.applied()? {
        if on_disk.contains(&pack) {
            highest = highest.max(range.max);
            applied.insert(pack);
        }
    }
    Ok((applied, highest))
}

/// Forgets NARs whose manifests are in unapplied or deleted packs, because a crash may have kept the index's entry but
/// lost the record. Replay restores the NARs that survived. Returns the packs concerned.
pub(super) fn forget_unconfirmed(
    index: &StoreIndex,
    applied: &BTreeSet<PackId>,
) -> Result<BTreeSet<PackId>> {
    let mut packs = BTreeSet::new();
    for nar in index.nars() {
        let (hash, row) = nar?;
        if !applied.contains(&row.pack) {
            index.forget_nar(&hash)?;
            packs.insert(row.pack);
        }
    }
    Ok(packs)
}

/// Inserts the chunks of every sealed pack that is no longer covered, because a file of the locator was damaged.
pub(super) fn reindex_lost_packs(packs: &PackDirectory, locator: &ChunkLocator) -> Result<()> {
    let covered = locator.covered_packs();
    for pack in packs.sealed().into_keys() {
        if !covered.contains(&pack)
            && let Some(file) = packs.file(pack)?
        {
            index_chunks(locator, pack, &read_contents(&file)?)?;
        }
    }
    Ok(())
}

/// Inserts the chunks of a pack that does not change any more.
pub(super) fn index_chunks(
    locator: &ChunkLocator,
    pack: PackId,
    contents: &PackRecordList,
) -> Result<()> {
    let chunks = contents.of_kind(RecordKind::Chunk);
    locator.insert_pack(
        pack,
        chunks.map(|entry| (ChunkId::from_bytes(entry.key), entry.location(pack))),
    );
    // This moves entries to disk, which bounds memory. A full disk must not keep the store from opening.
    if let Err(error) = locator.maintain() {
        tracing::warn!(%error, "chunk locator table not written; it is tried again");
    }
    Ok(())
}

/// Applies manifests and rows, and returns the range of their numbers. Damaged ones are skipped; a re-push heals them.
pub(super) fn apply_rows(
    index: &StoreIndex,
    pack: &PackFile,
    contents: &PackRecordList,
) -> Result<SeqRange> {
    let mut range = SeqRange::EMPTY;
    for entry in &contents.entries {
        if entry.kind == RecordKind::Chunk {
            continue;
        }
        let Some((_, body)) = pack.read_record(entry)? else {
            tracing::error!(pack = %pack.id, offset = entry.offset, "damaged record skipped");
            continue;
        };
        if entry.kind == RecordKind::MetadataRow {
            if let Some(row) = MetadataRow::decode(&body) {
                index.apply(&row)?;
                range = range.with(row.seq);
            }
        } else if let Some((imported, manifest)) = ImportedManifest::decode_full(&body) {
            let row = NarRow::new(&manifest, &imported, pack.id, entry);
            index.put_nar(manifest.nar_hash(), row)?;
            range = range.with(imported.seq);
        }
    }
    Ok(range)
}
