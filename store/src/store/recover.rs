//! Crash recovery: repairs packs and updates the index.

use std::collections::BTreeSet;

use crate::error::{Result, StoreError};
use crate::hash::{ChunkId, NarHash};
use crate::index::{Index, NarRow, SeqRange};
use crate::pack::{Contents, HEAD_LEN, PackFile, PackWriter, read_contents, recover};
use crate::pack_id::PackId;
use crate::record::{ImportedManifest, RecordKind, Row};
use crate::store::{Inner, now};

/// Applies every pack missing from the index or locator, and seals unsealed packs.
pub(super) fn run(store: &Inner) -> Result<()> {
    let index = store.index()?;
    let on_disk = store.packs.ids();
    if index.is_new() && !on_disk.is_empty() {
        index.set_rebuilt_at(now())?;
    }
    let (applied, mut highest) = applied_of(&index, &on_disk)?;
    forget_unconfirmed(&index, &applied)?;
    store.locator.retain_packs(&on_disk);
    let covered = store.locator.covered();
    let mut nars = BTreeSet::new();
    for pack in &on_disk {
        if !(applied.contains(pack) && covered.contains(pack)) {
            highest = highest.max(take_in(store, *pack, applied.contains(pack), &mut nars)?);
        }
    }
    drop_remains(store, nars)?;
    store.seq.raise_above(highest);
    for (id, at) in index.bad_copies()? {
        store.locator.forget(&id, &at);
    }
    *store.damaged.write() = index.damaged()?.into_iter().collect();
    Ok(())
}

/// Replays lost rows into a reopened index while the store is in use.
pub(super) fn catch_up(store: &Inner, index: &Index) -> Result<()> {
    let on_disk = store.packs.ids();
    if index.is_new() {
        index.set_rebuilt_at(now())?;
    }
    let (applied, _) = applied_of(index, &on_disk)?;
    forget_unconfirmed(index, &applied)?;
    for pack in on_disk.difference(&applied) {
        let Some(file) = store.packs.file(*pack)? else {
            continue;
        };
        let contents = read_contents(&file)?;
        let range = apply_rows(index, &file, &contents)?;
        if contents.sealed {
            index.mark_applied(*pack, range)?;
        }
    }
    let damaged = store.damaged.read();
    damaged
        .iter()
        .try_for_each(|nar| index.set_damaged(nar, true))
}

/// Returns the applied packs on disk and their highest sequence number. Removes deleted packs from
/// the index.
fn applied_of(index: &Index, on_disk: &BTreeSet<PackId>) -> Result<(BTreeSet<PackId>, u64)> {
    let (mut applied, mut highest) = (BTreeSet::new(), 0);
    for (pack, range) in index.applied()? {
        if on_disk.contains(&pack) {
            highest = highest.max(range.max);
            applied.insert(pack);
        } else {
            index.remove_pack(pack)?;
        }
    }
    Ok((applied, highest))
}

/// Forgets NARs whose manifests are in unapplied or deleted packs, since the index may have
/// outlived unsynced records. Replay restores the surviving NARs.
fn forget_unconfirmed(index: &Index, applied: &BTreeSet<PackId>) -> Result<()> {
    let nars: Vec<_> = index.nars().collect::<Result<_, _>>()?;
    for (hash, _) in nars.iter().filter(|(_, row)| !applied.contains(&row.pack)) {
        index.forget_nar(hash)?;
    }
    Ok(())
}

/// Drops the unreferenced, incomplete NARs in `nars`: a manifest outlives its collected chunks
/// until its pack is rewritten.
fn drop_remains(store: &Inner, mut nars: BTreeSet<NarHash>) -> Result<()> {
    if nars.is_empty() {
        return Ok(());
    }
    let index = store.index()?;
    for row in index.all_paths() {
        nars.remove(&row?.info.nar_hash);
    }
    for hash in nars {
        let Some(manifest) = store.manifest(&hash)? else {
            continue;
        };
        let ids: Vec<ChunkId> = manifest.all_chunks().map(|entry| entry.id).collect();
        if store.lookup_many(&ids)?.iter().any(Option::is_none) {
            index.remove_nar(&hash)?;
        }
    }
    Ok(())
}

/// Reads a pack into locator and index; returns its highest sequence number.
///
/// Adds the NARs whose manifests it holds to `nars`.
fn take_in(
    store: &Inner,
    pack: PackId,
    rows_applied: bool,
    nars: &mut BTreeSet<NarHash>,
) -> Result<u64> {
    let contents = recover(store.packs.root(), pack)?;
    if contents.entries.is_empty() && contents.len <= HEAD_LEN {
        store.packs.delete(pack)?;
        return Ok(0);
    }
    locate(store, pack, &contents)?;
    if rows_applied {
        return Ok(0);
    }
    let manifests = contents.of_kind(RecordKind::Manifest);
    nars.extend(manifests.map(|entry| NarHash::from_bytes(entry.key)));
    let file = PackFile::open(store.packs.root(), pack)?;
    let range = apply_rows(&*store.index()?, &file, &contents)?;
    seal(store, pack, contents, range)?;
    Ok(range.max)
}

/// Inserts the chunks of every sealed pack that the locator lost with a damaged run.
pub(super) fn locate_again(store: &Inner) -> Result<()> {
    let covered = store.locator.covered();
    for pack in store.packs.sealed().into_keys() {
        if !covered.contains(&pack)
            && let Some(file) = store.packs.file(pack)?
        {
            locate(store, pack, &read_contents(&file)?)?;
        }
    }
    Ok(())
}

/// Inserts the chunks of a pack that does not change any more.
fn locate(store: &Inner, pack: PackId, contents: &Contents) -> Result<()> {
    for entry in contents.of_kind(RecordKind::Chunk) {
        let id = ChunkId::from_bytes(entry.key);
        store.locator.insert(id, entry.location(pack));
    }
    store.locator.pack_complete(pack);
    // Bounds memory while many packs are read. A full disk must not keep the store from opening.
    if let Err(error) = store.locator.maintain() {
        tracing::warn!(%error, "chunk locator table not written; it is tried again");
    }
    Ok(())
}

fn seal(store: &Inner, pack: PackId, contents: Contents, range: SeqRange) -> Result<()> {
    if contents.sealed {
        return store.index()?.mark_applied(pack, range);
    }
    tracing::debug!(%pack, records = contents.entries.len(), "sealing a pack left open");
    let mut writer = PackWriter::resume(store.packs.root(), pack, contents)?;
    let sealed = writer.seal().and_then(|()| {
        store.packs.grown(pack, writer.len());
        store.index()?.mark_applied(pack, range)
    });
    match sealed {
        // A full disk must not keep the store from opening: the pack is read again next time.
        Err(StoreError::NoSpace { what, .. }) => {
            tracing::warn!(%pack, what, "no space to seal a pack; left as it is");
            Ok(())
        }
        outcome => outcome,
    }
}

/// Applies manifests and rows; damaged ones are skipped, as a re-push heals them.
fn apply_rows(index: &Index, pack: &PackFile, contents: &Contents) -> Result<SeqRange> {
    let mut range = SeqRange::EMPTY;
    for entry in &contents.entries {
        if entry.kind == RecordKind::Chunk {
            continue;
        }
        let Some((_, body)) = pack.read_record(entry)? else {
            tracing::error!(pack = %pack.id, offset = entry.offset, "damaged record skipped");
            continue;
        };
        if entry.kind == RecordKind::Row {
            if let Some(row) = Row::decode(&body) {
                index.apply(&row)?;
                range = range.with(row.seq);
            }
        } else if let Some((imported, manifest)) = ImportedManifest::decode_whole(&body) {
            let row = NarRow::new(&manifest, &imported, pack.id, entry);
            index.put_nar(manifest.nar_hash(), row)?;
            range = range.with(imported.seq);
        }
    }
    Ok(range)
}
