//! Crash recovery when a store is opened: repairs torn packs, replays them into the index and the locator, and marks
//! incomplete NARs as damaged.

use std::collections::BTreeSet;

use crate::error::{Result, StoreError};
use crate::hash::{ChunkId, NarHash};
use crate::index::SeqRange;
use crate::pack::scan::{PackRecordList, recover};
use crate::pack::writer::PackWriter;
use crate::pack::{HEAD_LEN, PackFile};
use crate::pack_id::PackId;
use crate::record::RecordKind;
use crate::store::inner::StoreInner;
use crate::store::replay::{applied_on_disk, apply_rows, forget_unconfirmed, index_chunks};
use crate::store::timeline::now;

/// Replays and seals the packs that need it. Returns how many pack files have vanished, or 0 if no path lost data.
pub(super) fn run(store: &StoreInner) -> Result<u64> {
    let index = store.index()?;
    let on_disk = store.packs.ids();
    if index.is_new() && !on_disk.is_empty() {
        // Access times are lost with the old index, so expiry must count from now.
        index.set_rebuilt_at(now())?;
    }
    let (applied, mut highest) = applied_on_disk(&index, &on_disk)?;
    let mut vanished: BTreeSet<PackId> =
        index.applied()?.into_iter().map(|(pack, _)| pack).collect();
    vanished.retain(|pack| !on_disk.contains(pack));
    // Unless the index was closed cleanly (`was_sealed`), it may point to manifests that never reached the disk. So it
    // forgets the NARs outside applied packs, and the replay below restores those that have survived.
    let is_unchanged_since_close = index.was_sealed && applied == on_disk && vanished.is_empty();
    if !is_unchanged_since_close {
        vanished.extend(forget_unconfirmed(&index, &applied)?.difference(&on_disk));
    }
    store.locator.retain_packs(&on_disk);
    let covered = store.locator.covered_packs();
    let mut nars = BTreeSet::new();
    for pack in &on_disk {
        let is_applied = applied.contains(pack);
        if !(is_applied && covered.contains(pack)) {
            highest = highest.max(replay_pack(store, *pack, is_applied, &mut nars)?);
        }
    }
    // New rows need higher numbers than all existing ones, and chunks that are known to be corrupt must stay hidden.
    store.seq.raise_above(highest);
    for (id, at) in index.bad_copies()? {
        store.locator.hide_copy(&id, &at);
    }
    *store.damaged.write() = index.damaged()?.into_iter().collect();
    // The index does not record which NARs had chunks in a vanished pack, so all must be checked.
    let incomplete = if vanished.is_empty() {
        check_nars(store, nars)?
    } else {
        check_all_nars(store, nars)?
    };
    // This comes last, so that the next start checks again if this one is interrupted.
    for pack in &vanished {
        index.remove_pack(*pack)?;
    }
    if incomplete == 0 || vanished.is_empty() {
        return Ok(0);
    }
    tracing::error!(
        packs = vanished.len(),
        nars = incomplete,
        "pack files have vanished"
    );
    Ok(vanished.len() as u64)
}

fn check_all_nars(store: &StoreInner, mut nars: BTreeSet<NarHash>) -> Result<u64> {
    let index = store.index()?;
    for row in index.all_paths() {
        nars.insert(row?.info.nar_hash);
    }
    for nar in index.nars() {
        nars.insert(nar?.0);
    }
    check_nars(store, nars)
}

/// Marks the incomplete NARs of paths as damaged, and returns their number. Other incomplete NARs
/// are dropped: a manifest outlives its collected chunks until its pack is rewritten.
fn check_nars(store: &StoreInner, nars: BTreeSet<NarHash>) -> Result<u64> {
    let index = store.index()?;
    let caches = index.caches()?;
    let mut damaged = 0;
    for hash in nars {
        let is_needed = index.is_nar_referenced(&caches, &hash)?;
        if let Some(manifest) = store.manifest(&hash)? {
            // A path is still of use without its file listing (`.ls`), so those chunks are not required.
            let ids: Vec<ChunkId> = if is_needed {
                manifest.chunks().iter().map(|entry| entry.id).collect()
            } else {
                manifest.all_chunks().map(|entry| entry.id).collect()
            };
            if store.lookup_many(&ids)?.iter().all(Option::is_some) {
                continue;
            }
        }
        if !is_needed {
            store.set_damaged(&hash, false)?;
            index.remove_nar(&hash)?;
        } else if !store.is_damaged(&hash) {
            store.set_damaged(&hash, true)?;
            damaged += 1;
        }
    }
    Ok(damaged)
}

/// Reads a pack into locator and index, adds its manifests' NARs to `nars`, and returns its highest new row number.
fn replay_pack(
    store: &StoreInner,
    pack: PackId,
    rows_applied: bool,
    nars: &mut BTreeSet<NarHash>,
) -> Result<u64> {
    let contents = recover(store.packs.root(), pack)?;
    if contents.entries.is_empty() && contents.len <= HEAD_LEN {
        store.packs.delete(pack)?;
        return Ok(0);
    }
    index_chunks(&store.locator, pack, &contents)?;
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

/// Marks a replayed pack as applied. If its writer died, the footer is written first.
fn seal(store: &StoreInner, pack: PackId, contents: PackRecordList, range: SeqRange) -> Result<()> {
    if contents.sealed {
        return store.index()?.mark_applied(pack, range);
    }
    tracing::debug!(%pack, records = contents.entries.len(), "sealing a pack left open");
    let mut writer = PackWriter::resume(store.packs.root(), pack, contents)?;
    let sealed = writer.seal().and_then(|()| {
        store.packs.set_len(pack, writer.len());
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
