//! The keeper task that makes paths durable.
//!
//! The work is derived from the logs: every path record that no keeper has announced as durable. So
//! a crash needs no state beyond the bucket's, and a bucket outage costs no disk. An in-memory
//! queue is filled from the directory at startup and periodically. A keeper immediately handles its
//! own records and its share by rendezvous hashing, and takes over the rest after a delay.
//!
//! A batch follows the steps of [`attic_p2p::collector::Writer`]. Each starts only after the
//! previous one is acknowledged:
//!
//! 1. Write chunks not known to be in the bucket to new, uniquely named packs.
//! 2. Write an [entry](attic_p2p::journal) with the packs each record needs and the log segments
//!    added since the previous entry.
//! 3. Read all keepers' condemnations.
//! 4. Check that every needed pack exists.
//! 5. Announce the records as durable in this node's log.
//!
//! A pack that fails step 3 or 4 is dropped from the index, and its records start over with other
//! packs. The name of an unacknowledged pack or entry is never reused; the contents are written
//! under a new name. If the upload did succeed, a listing finds it and indexes its chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_p2p::collector::{Done, Writer};
use attic_p2p::ids::{Dot, ManifestId, NodeId};
use attic_p2p::journal::{CONDEMNATIONS, Condemnations, Reference};
use attic_p2p::placement::rank;
use attic_p2p::record::PathRecord;
use attic_p2p::signed::Signed;
use attic_store::bucket::BucketError;
use attic_store::{PackId, StoreError};
use futures::StreamExt;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{sleep, timeout};

use crate::bucket::backlog::{Key, RETRY_MIN, WriteError};
use crate::bucket::{SharedBucket, at_once, keys};
use crate::cluster::Mesh;
use crate::cluster::journal::Journal;
use crate::keeper::packing::{Item, Packing};
use crate::keeper::write_behind::fetches::{Fetches, fetch};
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::transfer::flight::Wanted;

mod fetches;

/// Makes paths durable until the mesh stops.
pub(crate) async fn write_behind(mesh: Arc<Mesh>, shared: Arc<SharedBucket>) {
    while !mesh.is_writing_behind() {
        sleep(LOOK_EVERY).await;
    }
    let begin = || async { AsyncMutex::new(Journal::begin(&mesh, &shared).await) };
    let journal = mesh.journal.get_or_init(begin).await;
    mesh.backlog.went_well(&shared, 0);
    shared.known().await;
    let mut fetches = Fetches::new();
    let mut scan_at = Instant::now();
    let mut carry_at = Instant::now() + CARRY_EVERY;
    loop {
        if !mesh.is_writing_behind() {
            sleep(LOOK_EVERY).await;
            continue;
        }
        if mesh.backlog.take_overflow() || scan_at <= Instant::now() {
            mesh.blocking(fill).await;
            scan_at = Instant::now() + SCAN_EVERY;
        }
        let due = mesh.backlog.take_due(BATCH_PATHS_MAX);
        if due.is_empty() {
            let is_last = mesh.backlog.ends.load(Ordering::Relaxed);
            if is_last || carry_at <= Instant::now() {
                carry_at = Instant::now() + CARRY_EVERY;
                match journal.lock().await.write(&mesh, &shared, Vec::new()).await {
                    Ok(true) => mesh.backlog.went_well(&shared, 0),
                    Ok(false) => {}
                    Err(error) => mesh.backlog.went_wrong(&shared, &error),
                }
            }
            if is_last {
                mesh.backlog.ended.notify_one();
                return;
            }
            let next = mesh.backlog.next_due();
            let next = next.map_or(LOOK_EVERY, |at| at.duration_since(Instant::now()));
            let next = next.clamp(Duration::from_millis(10), LOOK_EVERY);
            let _ = timeout(next, mesh.backlog.news.notified()).await;
            continue;
        }
        let items = gather(&mesh, &due, &mut fetches).await;
        let wanted: Vec<Key> = items.iter().map(|item| item.key).collect();
        let put_back = |key| mesh.backlog.put_back(key, due[&key]);
        let packs_before = shared.packs_written();
        match write(&mesh, &shared, journal, items, &BTreeSet::new()).await {
            Ok(conflicts) => conflicts.into_iter().for_each(put_back),
            Err(error) => {
                mesh.backlog.went_wrong(&shared, &error);
                // The pause grows only while nothing gets into the bucket.
                let has_advanced = shared.packs_written() > packs_before;
                for key in wanted {
                    let failures = if has_advanced { 0 } else { due[&key] };
                    mesh.backlog.put_back(key, failures);
                }
                if matches!(&error, WriteError::Bucket(BucketError::Unclear { .. })) {
                    // The upload may have succeeded. If so, indexing it avoids a second one.
                    let _ = shared.index_all().await;
                }
                sleep(RETRY_MIN).await;
            }
        }
    }
}

/// Queues all paths in the directory that are not durable.
fn fill(mesh: &Mesh) {
    mesh.view
        .each_not_durable(|key, dots| want_durable(mesh, key, dots));
}

/// Returns the paths that are ready to write, and starts to fetch missing NARs.
async fn gather(mesh: &Arc<Mesh>, due: &BTreeMap<Key, u32>, fetches: &mut Fetches) -> Vec<Item> {
    let (mut items, mut is_fetching) = (Vec::new(), false);
    for (&key, &failures) in due {
        let find = move |mesh: &Mesh| item_of(mesh, key, mesh.view.dots_not_durable(key.0, key.1));
        match mesh.blocking(find).await {
            Ok(Found::Here(item)) => items.push(*item),
            Ok(Found::Nothing) => {}
            Ok(Found::Elsewhere(_)) => {
                fetches.start(mesh, key, failures);
                is_fetching = true;
            }
            Err(error) => {
                tracing::error!(
                    cause = chain(&error),
                    "a path cannot be read to be made durable"
                );
                mesh.backlog.put_back(key, failures);
            }
        }
    }
    if items.is_empty() && is_fetching {
        // Paths that arrive together share a batch, and so the requests to the bucket.
        let _ = timeout(GATHER_MAX, fetches.finish()).await;
    }
    items
}

enum Found {
    Here(Box<Item>),
    /// The NAR must be fetched first.
    Elsewhere(Arc<PathRecord>),
    /// The path is durable, removed, or not this node's responsibility.
    Nothing,
}

/// Rewrites durable paths so that the packs in `without` can be deleted. Fetches missing NARs and
/// skips unavailable ones. Returns the paths written. After an error they are as durable as before.
pub(crate) async fn rewrite(
    mesh: &Arc<Mesh>,
    shared: &Arc<SharedBucket>,
    keys: &BTreeSet<Key>,
    without: &BTreeSet<PackId>,
) -> Result<BTreeSet<Key>, WriteError> {
    let Some(journal) = mesh.journal.get() else {
        return Ok(BTreeSet::new());
    };
    let mut items = Vec::new();
    for &key in keys {
        let find = move |mesh: &Mesh| item_of(mesh, key, mesh.view.dots(key.0, &key.1));
        let mut found = mesh.blocking(find).await?;
        if let Found::Elsewhere(record) = &found
            && fetch(mesh, Arc::clone(record)).await
        {
            found = mesh.blocking(find).await?;
        }
        if let Found::Here(item) = found {
            items.push(*item);
        }
    }
    let mut written: BTreeSet<Key> = items.iter().map(|item| item.key).collect();
    for left in write(mesh, shared, journal, items, without).await? {
        written.remove(&left);
    }
    Ok(written)
}

/// Makes paths durable, avoiding damaged packs and `without`. Returns the paths whose packs were
/// condemned or missing. No path of a failed batch is announced as durable.
async fn write(
    mesh: &Arc<Mesh>,
    shared: &Arc<SharedBucket>,
    journal: &AsyncMutex<Journal>,
    items: Vec<Item>,
    without: &BTreeSet<PackId>,
) -> Result<Vec<Key>, WriteError> {
    let mut items = items.into_iter().peekable();
    let mut conflicts = Vec::new();
    let without = Arc::new(without | &shared.damaged_packs());
    while items.peek().is_some() {
        let mut packing = Packing::new(mesh.local.store.clone(), shared.clone(), without.clone());
        let mut batch: Vec<(Item, BTreeMap<PackId, u32>)> = Vec::new();
        for item in items.by_ref() {
            match packing.add(&item).await {
                Ok(needs) => batch.push((item, needs)),
                // A local chunk is corrupt. The other paths need not wait for its repair.
                Err(WriteError::Store(StoreError::Chunk(_))) => conflicts.push(item.key),
                Err(error) => return Err(error),
            }
            mesh.backlog.packed_one();
            if packing.is_batch() {
                break;
            }
        }
        packing.finish().await?;
        let references = batch.iter().flat_map(|(item, needs)| {
            item.dots.iter().map(|&dot| {
                let packs = needs.clone().into_iter().collect();
                Reference { dot, packs }
            })
        });
        let references = references.collect();
        let done = conclude(mesh, shared, journal, references).await?;
        for pack in &done.unreliable {
            // The pack was collected or is about to be.
            tracing::debug!(%pack, "a pack is not relied on; its chunks are written again");
            shared.index().forget(*pack);
        }
        batch.retain(|(_, needs)| needs.keys().any(|pack| done.unreliable.contains(pack)));
        conflicts.extend(batch.into_iter().map(|(item, _)| item.key));
        let (count, announcer) = (done.durable.len(), Arc::clone(&mesh.announcer));
        blocking(move || announcer.announce_durable(&done.durable)).await;
        mesh.backlog.went_well(shared, count);
    }
    Ok(conflicts)
}

/// Writes references and checks which are reliable. After an error none is.
async fn conclude(
    mesh: &Arc<Mesh>,
    shared: &Arc<SharedBucket>,
    journal: &AsyncMutex<Journal>,
    references: Vec<Reference>,
) -> Result<Done, WriteError> {
    let mut writer = Writer::new(references);
    loop {
        writer = match writer {
            Writer::WriteReferences(refer) => {
                let references = refer.references().to_vec();
                journal.lock().await.write(mesh, shared, references).await?;
                refer.written()
            }
            Writer::List(list) => {
                let keys = keys(&*shared.remote, CONDEMNATIONS).await?;
                list.listed(keys.iter().map(String::as_str))?
            }
            Writer::Read(read) => {
                let (keeper, key) = read.next();
                let condemnations = condemnations(shared, keeper, key).await?;
                read.read(&condemnations)
            }
            Writer::CheckPacks(seek) => {
                let there = present(shared, seek.packs()).await?;
                seek.checked(&there)
            }
            Writer::Done(done) => return Ok(done),
        };
    }
}

/// Reads a keeper's condemnations from a listed object.
pub(crate) async fn condemnations(
    shared: &SharedBucket,
    keeper: &NodeId,
    key: &str,
) -> Result<Condemnations, WriteError> {
    let read = match shared.remote.get(key, CONDEMNATIONS_LEN_MAX).await {
        // Superseded and deleted since the listing.
        Err(BucketError::NotFound { .. }) => None,
        bytes => Signed::<Condemnations>::decode(&bytes?).ok(),
    };
    let sets = read.and_then(|signed| signed.verify(keeper).cloned().ok());
    sets.ok_or_else(|| WriteError::Condemnations(key.to_owned()))
}

/// The subset of `packs` that exists and that no keeper knows to be damaged.
async fn present(
    shared: &Arc<SharedBucket>,
    packs: &BTreeSet<PackId>,
) -> Result<BTreeSet<PackId>, WriteError> {
    let mut heads = at_once(shared, packs.clone(), |shared, pack| async move {
        shared.remote.head(&pack.object_key()).await
    });
    let mut present = BTreeSet::new();
    while let Some((pack, len)) = heads.next().await {
        if let Some(len) = len? {
            shared.note_len(pack, len);
            present.insert(pack);
        }
    }
    shared.read_marks().await?;
    Ok(&present - &shared.damaged_packs())
}

/// Queues a path, with a delay if another keeper should go first.
pub(crate) fn want_durable(mesh: &Mesh, key: Key, dots: &[Dot]) {
    let own = dots.iter().any(|dot| dot.node == mesh.me);
    let due = match own || is_first_keeper(mesh, &key, dots) {
        true => Instant::now(),
        false => Instant::now() + OTHERS_FIRST,
    };
    mesh.backlog.add_at(key, due);
}

/// Whether this node ranks first among connected keepers for a path announced elsewhere. False
/// if a connected keeper announced it, since keepers handle their own paths.
fn is_first_keeper(mesh: &Mesh, key: &Key, dots: &[Dot]) -> bool {
    let keepers = mesh.connected_keepers();
    if dots.iter().any(|dot| keepers.contains(&dot.node)) {
        return false;
    }
    let ranked = rank(key.1.as_bytes(), keepers.into_iter().chain([mesh.me]));
    ranked.first() == Some(&mesh.me)
}

/// Prepares these records of a path for writing.
fn item_of(mesh: &Mesh, key: Key, mut dots: Vec<Dot>) -> Result<Found, StoreError> {
    let (cache, hash) = key;
    if dots.is_empty() || mesh.local.caches.find_shared(&cache).is_none() {
        return Ok(Found::Nothing);
    }
    // Untrusted records need not be durable.
    let Some(record) = mesh.view.path(cache, &hash) else {
        return Ok(Found::Nothing);
    };
    // A path may have two NARs. Only the served one is made durable.
    let is_served = |path: PathRecord| path.manifest == record.manifest;
    dots.retain(|dot| mesh.view.path_of(*dot).is_some_and(is_served));
    if dots.is_empty() {
        return Ok(Found::Nothing);
    }
    let lease = mesh.local.store.lease();
    mesh.local.store.hold(&lease, [record.info.nar_hash]);
    // Peers trust keepers, and a NAR fetched for another cache may not belong to this one.
    let here = mesh.local.store.nar(&record.info.nar_hash)?.is_some()
        && mesh.provenance.may_take(&Wanted::of(&record));
    let manifest = match here {
        true => mesh.local.store.manifest(&record.info.nar_hash)?,
        false => None,
    };
    let Some(manifest) = manifest else {
        return Ok(Found::Elsewhere(Arc::new(record)));
    };
    let encoded = manifest.encode();
    if ManifestId::of(&encoded) != record.manifest {
        tracing::error!(%hash, "a path is stored with one manifest but announced with another");
        return Ok(Found::Nothing);
    }
    Ok(Found::Here(Box::new(Item {
        key,
        dots,
        manifest,
        encoded,
        _lease: lease,
    })))
}

/// Paths that are made durable together.
const BATCH_PATHS_MAX: usize = 1000;
/// How long an empty batch waits for NARs that are being fetched.
const GATHER_MAX: Duration = Duration::from_secs(2);
const CONDEMNATIONS_LEN_MAX: u64 = 64 << 20;
/// Delay before taking over another keeper's paths.
const OTHERS_FIRST: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Interval between full directory scans.
const SCAN_EVERY: Duration = Duration::from_secs(10 * 60);
/// Interval for journaling records that trigger no batch: removals, keys, pins.
const CARRY_EVERY: Duration = Duration::from_secs(30);
