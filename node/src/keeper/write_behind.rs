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
use attic_p2p::record::{PathRecord, Record};
use attic_p2p::signed::Signed;
use attic_p2p::wire::Priority;
use attic_store::bucket::BucketError;
use attic_store::{PackId, StoreError};
use tokio::sync::Mutex as AsyncMutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::bucket::backlog::{Key, RETRY_MIN, WriteError};
use crate::bucket::{SharedBucket, keys};
use crate::cluster::Mesh;
use crate::cluster::journal::{DOTS_MAX, Journal};
use crate::keeper::packing::{Item, Packing};
use crate::sys::log::chain;
use crate::sys::task::{blocking, joined};
use crate::transfer::flight::Wanted;

/// Makes paths durable until the mesh stops.
pub(crate) async fn write_behind(mesh: Arc<Mesh>, shared: Arc<SharedBucket>) {
    while !mesh.is_writing_behind() {
        sleep(LOOK_EVERY).await;
    }
    let journal = mesh
        .journal
        .get_or_init(|| async { AsyncMutex::new(Journal::begin(&mesh, &shared).await) });
    let journal = journal.await;
    mesh.backlog.went_well(&shared, 0);
    shared.known().await;
    let mut scan_at = Instant::now();
    let mut carry_at = Instant::now() + CARRY_EVERY;
    loop {
        if !mesh.is_writing_behind() {
            sleep(LOOK_EVERY).await;
            continue;
        }
        let missed = mesh.backlog.take_overflow();
        if missed || scan_at <= Instant::now() {
            fill(&mesh).await;
            scan_at = Instant::now() + SCAN_EVERY;
        }
        let due = mesh.backlog.take_due(BATCH_PATHS_MAX);
        if due.is_empty() {
            let is_last = mesh.backlog.ends.load(Ordering::Relaxed);
            if is_last || carry_at <= Instant::now() {
                carry_at = Instant::now() + CARRY_EVERY;
                match journal.lock().await.carry(&mesh, &shared).await {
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
            let next = next.map_or(LOOK_EVERY, |at| {
                at.saturating_duration_since(Instant::now())
            });
            let next = next.clamp(Duration::from_millis(10), LOOK_EVERY);
            let _ = timeout(next, mesh.backlog.news.notified()).await;
            continue;
        }
        let failures: BTreeMap<Key, u32> = due.iter().copied().collect();
        let keys = due.into_iter().map(|(key, _)| key).collect();
        let items = gather(&mesh, keys, &failures).await;
        if items.is_empty() {
            continue;
        }
        let wanted: Vec<Key> = items.iter().map(|item| item.key).collect();
        match write(&mesh, &shared, journal, items, &BTreeSet::new()).await {
            Ok(conflicts) => {
                for key in conflicts {
                    mesh.backlog
                        .put_back(key, failures.get(&key).copied().unwrap_or(0));
                }
            }
            Err(error) => {
                mesh.backlog.went_wrong(&shared, &error);
                for key in wanted {
                    mesh.backlog
                        .put_back(key, failures.get(&key).copied().unwrap_or(0));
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
async fn fill(mesh: &Arc<Mesh>) {
    let looking = Arc::clone(mesh);
    let filled = blocking(move || {
        for (cache, ..) in looking.view.caches() {
            let mut after = None;
            loop {
                let page = looking.view.not_durable(cache, after, PAGE);
                let Some((last, _)) = page.last() else {
                    break;
                };
                after = Some(*last);
                for (hash, dots) in page {
                    want_durable(&looking, (cache, hash), &dots);
                }
            }
        }
    });
    filled.await;
}

/// Returns the paths that are ready to write, and fetches missing NARs.
async fn gather(mesh: &Arc<Mesh>, keys: Vec<Key>, failures: &BTreeMap<Key, u32>) -> Vec<Item> {
    let mut items = Vec::new();
    let mut fetching = JoinSet::new();
    for key in keys {
        let looking = Arc::clone(mesh);
        match blocking(move || item(&looking, key)).await {
            Ok(Found::Here(item)) => items.push(*item),
            Ok(Found::Nothing) => {}
            Ok(Found::Elsewhere(record)) => {
                let mesh = Arc::clone(mesh);
                while fetching.len() >= FETCHES_MAX {
                    let _ = fetching.join_next().await;
                }
                let failures = failures.get(&key).copied().unwrap_or(0);
                fetching.spawn(async move {
                    let landed = match mesh.fetch(record, Priority::Background) {
                        Ok(flight) => timeout(FETCH_MAX, flight.landed()).await,
                        Err(error) => Ok(Err(error)),
                    };
                    match landed {
                        Ok(Ok(_)) => mesh.backlog.add(key),
                        Ok(Err(_)) | Err(_) => mesh.backlog.put_back(key, failures),
                    }
                });
            }
            Err(error) => {
                tracing::error!(
                    cause = chain(&error),
                    "a path cannot be read to be made durable"
                );
                mesh.backlog
                    .put_back(key, failures.get(&key).copied().unwrap_or(0));
            }
        }
    }
    // Fetched paths join a later batch; this batch does not wait for them.
    if items.is_empty() {
        while fetching.join_next().await.is_some() {}
    } else {
        fetching.detach_all();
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
/// skips unavailable ones. Returns the paths written.
///
/// **Errors**: any [`WriteError`]; the paths are as durable as before.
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
    for key in keys {
        // The second pass follows a fetch.
        for _ in 0..2 {
            let (looking, key) = (Arc::clone(mesh), *key);
            let found = blocking(move || {
                let dots = looking.view.dots(key.0, &key.1);
                item_of(&looking, key, dots)
            });
            match found.await? {
                Found::Here(item) => {
                    items.push(*item);
                    break;
                }
                Found::Nothing => break,
                Found::Elsewhere(record) => {
                    let Ok(flight) = mesh.fetch(record, Priority::Background) else {
                        break;
                    };
                    if !matches!(timeout(FETCH_MAX, flight.landed()).await, Ok(Ok(_))) {
                        break;
                    }
                }
            }
        }
    }
    let mut written: BTreeSet<Key> = items.iter().map(|item| item.key).collect();
    for left in write(mesh, shared, journal, items, without).await? {
        written.remove(&left);
    }
    Ok(written)
}

/// Makes paths durable, avoiding damaged packs and `without`. Returns the paths whose packs were
/// condemned or missing.
///
/// **Errors**: any [`WriteError`]; no path of the failed batch is announced as durable.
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
        let mut packing = Packing::new(
            Arc::clone(&mesh.local),
            Arc::clone(shared),
            Arc::clone(&without),
        );
        let mut batch: Vec<(Item, BTreeMap<PackId, u32>)> = Vec::new();
        for item in items.by_ref() {
            match packing.add(&item).await {
                Ok(needs) => batch.push((item, needs)),
                // A local chunk is corrupt. The other paths need not wait for it to be fetched
                // again.
                Err(WriteError::Store(StoreError::Chunk(_))) => conflicts.push(item.key),
                Err(error) => return Err(error),
            }
            mesh.backlog.packed_one();
            if packing.is_batch() {
                break;
            }
        }
        packing.finish().await?;
        let reference = |(item, needs): &(Item, BTreeMap<PackId, u32>)| {
            let packs: Vec<_> = needs.iter().map(|(pack, used)| (*pack, *used)).collect();
            item.dots
                .iter()
                .map(move |dot| Reference {
                    dot: *dot,
                    packs: packs.clone(),
                })
                .collect::<Vec<_>>()
        };
        let references = batch.iter().flat_map(reference).collect();
        let Done {
            durable,
            unreliable,
        } = conclude(mesh, shared, journal, references).await?;
        for pack in &unreliable {
            // The pack was collected or is about to be.
            tracing::debug!(%pack, "a pack is not relied on; its chunks are written again");
            shared.index().forget(*pack);
        }
        let conflicting = batch
            .into_iter()
            .filter(|(_, needs)| needs.keys().any(|pack| unreliable.contains(pack)));
        conflicts.extend(conflicting.map(|(item, _)| item.key));
        let count = durable.len();
        let announcer = Arc::clone(&mesh.announcer);
        let said = blocking(move || {
            let words = durable
                .chunks(DOTS_MAX)
                .map(|dots| Record::Durable(dots.to_vec()));
            words.for_each(|word| announcer.append(vec![word]));
        });
        said.await;
        mesh.backlog.went_well(shared, count);
    }
    Ok(conflicts)
}

/// Writes references and checks which are reliable.
///
/// **Errors**: any [`WriteError`]; no reference is reliable then.
async fn conclude(
    mesh: &Arc<Mesh>,
    shared: &Arc<SharedBucket>,
    journal: &AsyncMutex<Journal>,
    references: Vec<Reference>,
) -> Result<Done, WriteError> {
    let mut writer = Writer::new(references);
    loop {
        writer = match writer {
            Writer::Refer(refer) => {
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
            Writer::Seek(seek) => {
                let there = present(shared, seek.packs()).await?;
                seek.sought(&there)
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
    let bytes = match shared.remote.get(key, CONDEMNATIONS_LEN_MAX).await {
        Ok(bytes) => bytes,
        // Superseded and deleted since the listing.
        Err(BucketError::NotFound { .. }) => {
            return Err(WriteError::Condemnations(key.to_owned()));
        }
        Err(error) => return Err(error.into()),
    };
    let read = Signed::<Condemnations>::decode(&bytes).ok();
    let sets = read.and_then(|signed| signed.verify(keeper).cloned().ok());
    sets.ok_or_else(|| WriteError::Condemnations(key.to_owned()))
}

/// The subset of `packs` that exists and that no keeper knows to be damaged.
async fn present(
    shared: &Arc<SharedBucket>,
    packs: &BTreeSet<PackId>,
) -> Result<BTreeSet<PackId>, WriteError> {
    let mut packs = packs.iter().copied();
    let mut asking = JoinSet::new();
    let mut present = BTreeSet::new();
    loop {
        while asking.len() < HEADS_MAX
            && let Some(pack) = packs.next()
        {
            let shared = Arc::clone(shared);
            asking.spawn(async move { (pack, shared.remote.head(&pack.object_key()).await) });
        }
        let Some(answered) = asking.join_next().await else {
            shared.read_marks().await?;
            return Ok(&present - &shared.damaged_packs());
        };
        let (pack, len) = joined(answered);
        if let Some(len) = len? {
            shared.note_len(pack, len);
            present.insert(pack);
        }
    }
}

/// Queues a path, with a delay if another keeper should go first.
pub(crate) fn want_durable(mesh: &Mesh, key: Key, dots: &[Dot]) {
    let own = dots.iter().any(|dot| dot.node == mesh.me);
    let due = match own || is_first_keeper(mesh, &key, dots) {
        true => Instant::now(),
        false => Instant::now() + OTHERS_FIRST,
    };
    mesh.backlog.add_at(key, due);
    mesh.backlog.news.notify_one();
}

/// Whether this node ranks first among connected keepers for a path announced elsewhere. False
/// if a connected keeper announced it, since keepers handle their own paths.
fn is_first_keeper(mesh: &Mesh, key: &Key, dots: &[Dot]) -> bool {
    let peers = mesh.network.peers();
    let connected = |node: &NodeId| peers.iter().any(|peer| peer.node == *node);
    let keepers = mesh.view.keepers().into_iter();
    let keepers: Vec<NodeId> = keepers.filter(connected).collect();
    if dots.iter().any(|dot| keepers.contains(&dot.node)) {
        return false;
    }
    let ranked = rank(key.1.as_bytes(), keepers.into_iter().chain([mesh.me]));
    ranked.first() == Some(&mesh.me)
}

fn item(mesh: &Mesh, key: Key) -> Result<Found, StoreError> {
    let (cache, hash) = key;
    item_of(mesh, key, mesh.view.dots_not_durable(cache, hash))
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
        manifest: Arc::new(manifest),
        encoded,
        _lease: lease,
    })))
}

/// Paths that are made durable together.
const BATCH_PATHS_MAX: usize = 1000;
/// Maximum concurrent HEAD requests.
const HEADS_MAX: usize = 16;
/// NARs that are fetched at once, to be made durable.
const FETCHES_MAX: usize = 8;
const FETCH_MAX: Duration = Duration::from_secs(30 * 60);
/// Hash parts read at a time.
const PAGE: usize = 1 << 12;
const CONDEMNATIONS_LEN_MAX: u64 = 64 << 20;
/// Delay before taking over another keeper's paths.
const OTHERS_FIRST: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Interval between full directory scans.
const SCAN_EVERY: Duration = Duration::from_secs(10 * 60);
/// Interval for journaling records that trigger no batch: removals, keys, pins.
const CARRY_EVERY: Duration = Duration::from_secs(30);
