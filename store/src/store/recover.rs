//! Crash recovery: repairs packs and updates the index.

use std::collections::BTreeSet;

use crate::error::{Result, StoreError};
use crate::hash::{ChunkId, NarHash};
use crate::index::SeqRange;
use crate::pack::scan::{Contents, recover};
use crate::pack::writer::PackWriter;
use crate::pack::{HEAD_LEN, PackFile};
use crate::pack_id::PackId;
use crate::record::RecordKind;
use crate::store::inner::Inner;
use crate::store::replay::{applied_of, apply_rows, forget_unconfirmed, locate};
use crate::store::timeline::now;

/// Applies every pack missing from the index or locator, and seals unsealed packs.
pub(super) fn run(store: &Inner) -> Result<()> {
    let index = store.index()?;
    let on_disk = store.packs.ids();
    if index.is_new() && !on_disk.is_empty() {
        index.set_rebuilt_at(now())?;
    }
    let marked = index.applied()?.len();
    let (applied, mut highest) = applied_of(&index, &on_disk)?;
    let is_as_closed = index.was_sealed && applied == on_disk && marked == applied.len();
    if !is_as_closed {
        forget_unconfirmed(&index, &applied)?;
    }
    store.locator.retain_packs(&on_disk);
    let covered = store.locator.covered();
    let mut nars = BTreeSet::new();
    for pack in &on_disk {
        if !(applied.contains(pack) && covered.contains(pack)) {
            highest = highest.max(replay_pack(
                store,
                *pack,
                applied.contains(pack),
                &mut nars,
            )?);
        }
    }
    drop_incomplete_nars(store, nars)?;
    store.seq.raise_above(highest);
    for (id, at) in index.bad_copies()? {
        store.locator.forget(&id, &at);
    }
    *store.damaged.write() = index.damaged()?.into_iter().collect();
    Ok(())
}

/// Drops the unreferenced, incomplete NARs in `nars`: a manifest outlives its collected chunks
/// until its pack is rewritten.
fn drop_incomplete_nars(store: &Inner, mut nars: BTreeSet<NarHash>) -> Result<()> {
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
fn replay_pack(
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
    locate(&store.locator, pack, &contents)?;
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
