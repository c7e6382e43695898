//! On-demand garbage collection of the bucket.
//!
//! The [`Collector`] orders the requests; this module performs them. Journal entries are immutable,
//! so their contents are cached between runs.
//!
//! A pack whose last record died or was rewritten is condemned only after it has been seen
//! unreferenced for `s3.grace` by the local clock, as reads may be in flight. Safety does not
//! depend on this delay.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use attic_p2p::collector::{
    Blocked, Clocks, Collector, Fate, Life, Limits, Listed, Plan, PlanInput, ReferencesFull,
    Repack, Stop, outdated,
};
use attic_p2p::ids::{Dot, NodeId};
use attic_p2p::journal::{
    CONDEMNATIONS, Condemnations, Entry, JOURNALS, newest_condemnations, read_entry_key,
};
use attic_p2p::segment::Segment;
use attic_p2p::signed::Signed;
use attic_store::bucket::pack::PACKS;
use attic_store::bucket::{BucketError, Object, each_object};
use attic_store::{PackId, StorePath};
use bytes::Bytes;
use thiserror::Error;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::bucket::backlog::{Key, WriteError};
use crate::bucket::clock::{server_time, unix_time};
use crate::bucket::survey::Known;
use crate::bucket::{SharedBucket, keys, read_entry};
use crate::cluster::Mesh;
use crate::keeper::dead_packs::{Dead, note_dead, read_dead};
use crate::keeper::write_behind::{condemnations, rewrite};
use crate::sys::clock::unix_now;
use crate::sys::random::random;
use crate::sys::task::{blocking, joined};

/// Options for a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    /// Report without changing anything.
    pub(crate) dry_run: bool,
    /// Lift the safety limit on the share of the bucket that is deleted.
    pub(crate) force: bool,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Collected {
    /// All packs, as count and bytes.
    pub(crate) packs: (u64, u64),
    /// Packs eligible for deletion.
    pub(crate) going: (u64, u64),
    /// Eligible packs still in their grace period.
    pub(crate) in_grace: (u64, u64),
    pub(crate) deleted: (u64, u64),
    /// Condemned packs that are needed again.
    pub(crate) saved: u64,
    /// Packs kept because their use is unknown, or because they are unreferenced but young.
    pub(crate) unknown: u64,
    pub(crate) young: u64,
    /// Packs worth repacking.
    pub(crate) sparse: u64,
    /// Paths moved out of sparse packs, which a later run deletes.
    pub(crate) rewritten: u64,
    /// Paths that lost data and were uploaded again.
    pub(crate) healed: u64,
    /// Paths that lost data and have no copy on a reachable node.
    pub(crate) lost: Vec<StorePath>,
    /// Reasons why nothing was deleted.
    pub(crate) stops: Vec<Stop>,
}

/// An error that ended a run. The next run resumes the work.
#[derive(Debug, Error)]
pub(crate) enum CollectError {
    #[error("this node is not a keeper of the bucket, or the bucket's contents are not known yet")]
    NotReady,
    /// The bucket has log segments that do not fit the local replica. Liveness is then unknown: a
    /// removed path may have been added again.
    #[error("the bucket has segments of the log of {0} that this node cannot apply")]
    Behind(NodeId),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Full(#[from] ReferencesFull),
    #[error("write the list of dead packs")]
    Noted(#[source] crate::sys::data_dir::FileError),
    #[error("{0} packs are still there after they were deleted")]
    Left(usize),
}

/// Runs a collection. Records in `gone` count as dead, for use in dry runs.
pub(crate) async fn collect(
    mesh: &Arc<Mesh>,
    shared: &Arc<SharedBucket>,
    order: Order,
    gone: HashSet<Dot>,
) -> Result<Collected, CollectError> {
    let mut known = mesh.collection.0.lock().await;
    let is_ready = mesh.is_writing_behind() && (order.dry_run || mesh.carry(shared).await?);
    if !is_ready {
        return Err(CollectError::NotReady);
    }
    let run = Run {
        mesh,
        shared,
        grace: mesh
            .local
            .config
            .s3
            .as_ref()
            .map_or(Duration::ZERO, |s3| s3.grace),
        dead_file: mesh.announcer.files.bucket().join("dead"),
        gone,
    };
    let (others, own) = run.all_condemnations().await?;
    run.read_journals(&mut known).await?;
    let noted = read_dead(&run.dead_file);
    let mut plan = run.plan(&known, &others, &noted, order).await?;
    if !order.dry_run && is_lost(&plan) && shared.acquit().await? > 0 {
        plan = run.plan(&known, &others, &noted, order).await?;
    }
    if !order.dry_run {
        // The removals that the plan relies on must survive the loss of this node.
        mesh.carry(shared).await?;
    }
    let mut collected = summary(&plan);
    let ripe = run.ripe(&plan, &noted, order, &mut collected)?;
    if order.dry_run {
        return Ok(collected);
    }
    let going = match plan.going() {
        Ok(_) => ripe,
        // Condemn nothing new, but finish earlier deletions: they were safe to start.
        Err(_) => BTreeSet::new(),
    };
    let lens: HashMap<PackId, u64> = plan
        .packs
        .iter()
        .map(|(listed, _)| (listed.pack, listed.len))
        .collect();
    run.drive(own, going, &lens, &mut known, &mut collected)
        .await?;
    match plan.stops.as_slice() {
        [] => collected.rewritten = run.rewrite_sparse(&plan, &known).await?,
        _ if is_lost(&plan) => (collected.healed, collected.lost) = run.heal(&plan).await?,
        _ => {}
    }
    run.clear_away().await?;
    Ok(collected)
}

/// Whether a durable record has lost packs.
fn is_lost(plan: &Plan) -> bool {
    let mut stops = plan.stops.iter();
    stops.any(|stop| matches!(stop, Stop::Lost { .. }))
}

struct Run<'a> {
    mesh: &'a Arc<Mesh>,
    shared: &'a Arc<SharedBucket>,
    grace: Duration,
    /// Records when each pack was first seen dead.
    dead_file: PathBuf,
    /// Records that count as dead.
    gone: HashSet<Dot>,
}

impl Run<'_> {
    /// Returns the packs condemned by other keepers and this keeper's resumed collector.
    async fn all_condemnations(&self) -> Result<(Vec<PackId>, Collector), CollectError> {
        let keys = keys(&*self.shared.remote, CONDEMNATIONS).await?;
        let (mut others, mut own) = (Vec::new(), Collector::resume(0, []));
        for (keeper, newest) in newest_condemnations(keys.iter().map(String::as_str)) {
            let mut sets = Vec::new();
            for key in newest.keys {
                sets.push(condemnations(self.shared, &keeper, key).await?);
            }
            if keeper == self.mesh.me {
                own = Collector::resume(newest.version, &sets);
            } else {
                others.extend(sets.iter().flat_map(Condemnations::packs));
            }
        }
        Ok((others, own))
    }

    /// Lists the journals, reads new entries and folds their log segments.
    async fn read_journals(&self, known: &mut Known) -> Result<(), CollectError> {
        let keys = keys(&*self.shared.remote, JOURNALS).await?;
        // Damaged entries may have been repaired.
        known.damaged.clear();
        // Some tools create placeholder objects for directories.
        let is_new = |key: &String| !known.read.contains(key) && !key.ends_with('/');
        let mut keys = { keys.into_iter() }
            .filter(is_new)
            .collect::<Vec<_>>()
            .into_iter();
        let mut reading = JoinSet::new();
        loop {
            while reading.len() < READS_MAX
                && let Some(key) = keys.next()
            {
                let shared = Arc::clone(self.shared);
                reading.spawn(async move {
                    let entry = match read_entry_key(&key) {
                        Some((keeper, _)) => {
                            let cluster = &shared.cluster;
                            read_entry(&*shared.remote, cluster, &keeper, &key).await
                        }
                        None => Ok(None),
                    };
                    (key, entry)
                });
            }
            let Some(read) = reading.join_next().await else {
                self.hear(known).await;
                return Ok(());
            };
            let (key, entry) = joined(read);
            let entry = match entry {
                Err(error) if error.is_of_object() => None,
                entry => entry?,
            };
            match entry {
                Some(entry) => {
                    for reference in &entry.references {
                        known.references.add(reference)?;
                    }
                    self.note_logs(known, entry);
                    known.read.insert(key);
                }
                None => drop(known.damaged.insert(key)),
            }
        }
    }

    /// Records an entry's log positions and keeps the segments missing locally.
    fn note_logs(&self, known: &mut Known, entry: Entry) {
        // A non-keeper could forge logs to block collection.
        let counts = self.mesh.view.is_keeper(entry.keeper);
        let segments = entry.segments.into_iter();
        for segment in segments.filter_map(|bytes| Segment::decode(bytes.into()).ok()) {
            let (node, seq) = (segment.head().node, segment.head().seq);
            if counts {
                let carried = known.carried.entry(node).or_default();
                *carried = seq.max(*carried);
            }
            if self.mesh.view.lacks(node, seq) {
                known.unheard.insert((node, seq), segment.bytes().clone());
            }
        }
    }

    /// Folds journal segments that peers have not delivered. Keeps any that do not fit yet.
    async fn hear(&self, known: &mut Known) {
        let mut before = usize::MAX;
        loop {
            known
                .unheard
                .retain(|(node, seq), _| self.mesh.view.lacks(*node, *seq));
            // One log may have to wait for another.
            if known.unheard.is_empty() || known.unheard.len() == before {
                return;
            }
            before = known.unheard.len();
            let segments: Vec<Bytes> = known.unheard.values().cloned().collect();
            for some in segments.chunks(HEARD_AT_ONCE) {
                self.mesh.take_found(some.to_vec()).await;
            }
        }
    }

    async fn plan(
        &self,
        known: &Known,
        condemned: &[PackId],
        noted: &BTreeMap<PackId, Dead>,
        order: Order,
    ) -> Result<Plan, CollectError> {
        let mut listed = Vec::new();
        let look = |object: Object| {
            if let Some(pack) = PackId::of_object_key(&object.key) {
                self.shared.note_len(pack, object.len);
                listed.push(Listed {
                    pack,
                    len: object.len,
                    modified: unix_time(object.modified),
                });
            }
        };
        each_object(&*self.shared.remote, PACKS, None, look).await?;
        // Read after listing: damage is marked before its replacement pack is written.
        self.shared.read_marks().await?;
        let server = server_time(self.shared).await?;
        let mut limits = Limits::default();
        if order.force {
            limits.share_max_percent = 100;
        }
        let lives = self.lives(known).await?;
        let spoilt: Vec<PackId> = self.shared.damaged_packs().into_iter().collect();
        let damaged: Vec<String> = known.damaged.iter().cloned().collect();
        let allowed = noted.iter().filter(|(_, dead)| dead.is_allowed);
        let allowed: Vec<PackId> = allowed.map(|(pack, _)| *pack).collect();
        let input = PlanInput {
            listed: &listed,
            references: &known.references,
            damaged: &damaged,
            spoilt: &spoilt,
            condemned,
            allowed: &allowed,
            now: Clocks {
                server,
                own: unix_time(SystemTime::now()),
            },
            limits,
        };
        Ok(tokio::task::block_in_place(|| {
            Plan::new(input, |dot| lives.of(dot))
        }))
    }

    /// Determines the live records from a replica at least as current as the journals.
    ///
    /// **Errors**: [`CollectError::Behind`].
    async fn lives(&self, known: &Known) -> Result<Lives<'_>, CollectError> {
        let view = self.mesh.view.clone();
        if let Some(node) = view.behind(&known.carried) {
            return Err(CollectError::Behind(node));
        }
        let looking = view.clone();
        let living = blocking(move || looking.living()).await;
        let gone = &self.gone;
        let are_durable = living.values().all(|is_durable| *is_durable);
        Ok(Lives {
            view,
            living,
            are_durable,
            gone,
        })
    }

    /// Returns the deletable packs whose grace period is over. Except in a dry run, persists when
    /// each pack died and whether it is exempt from the safety limit.
    fn ripe(
        &self,
        plan: &Plan,
        before: &BTreeMap<PackId, Dead>,
        order: Order,
        collected: &mut Collected,
    ) -> Result<BTreeSet<PackId>, CollectError> {
        let now = unix_now();
        let (mut all, mut ripe) = (BTreeMap::new(), BTreeSet::new());
        let going = plan.packs.iter().filter(|(_, fate)| fate.goes());
        for (listed, fate) in going {
            let known = before.get(&listed.pack);
            // Deleting a replaced pack loses nothing, even after the records naming both copies are
            // gone.
            let is_allowed = order.force || *fate == Fate::Replaced;
            let dead = Dead {
                since: known.map_or(now, |dead| now.min(dead.since)),
                is_allowed: is_allowed || known.is_some_and(|dead| dead.is_allowed),
            };
            all.insert(listed.pack, dead);
            match now - dead.since >= self.grace.as_secs() {
                true => drop(ripe.insert(listed.pack)),
                false => add(&mut collected.in_grace, listed.len),
            }
        }
        if !order.dry_run && all != *before {
            note_dead(&self.dead_file, &all).map_err(CollectError::Noted)?;
        }
        Ok(ripe)
    }

    /// Runs the collector until it is idle with nothing left to condemn.
    async fn drive(
        &self,
        mut collector: Collector,
        going: BTreeSet<PackId>,
        lens: &HashMap<PackId, u64>,
        known: &mut Known,
        collected: &mut Collected,
    ) -> Result<(), CollectError> {
        let mut going = going.into_iter().peekable();
        let mut looks = 0;
        // The packs under review, until the outcome is written.
        let mut asked = BTreeSet::new();
        loop {
            collector = match collector {
                Collector::Idle(idle) => {
                    if going.peek().is_none() {
                        return Ok(());
                    }
                    idle.condemn(&mut going)
                }
                Collector::Write(write) => {
                    if !self.mesh.is_writing_behind() {
                        return Err(CollectError::NotReady);
                    }
                    let key = write.key(&self.mesh.me, u32::from_le_bytes(random()));
                    let sets = write.condemnations().clone();
                    let saved = take(&mut asked).difference(&sets.doomed).count();
                    collected.saved += saved as u64;
                    let bytes = Signed::new(sets, &self.mesh.local.identity()).encode();
                    self.shared.remote.put(&key, bytes.into()).await?;
                    write.written()
                }
                Collector::Look(look) => {
                    self.read_journals(known).await?;
                    let lives = self.lives(known).await?;
                    asked.clone_from(look.condemned());
                    // Dead records must also be dead to a node that has only the bucket.
                    self.mesh.carry(self.shared).await?;
                    match known.damaged.is_empty() {
                        true => tokio::task::block_in_place(|| {
                            look.looked(&known.references, |dot| lives.of(dot))
                        }),
                        false => look.unreadable(),
                    }
                }
                Collector::List(list) => {
                    let keys = keys(&*self.shared.remote, CONDEMNATIONS).await?;
                    list.listed(keys.iter().map(String::as_str))
                }
                Collector::Read(read) => {
                    let (keeper, key) = read.next();
                    match condemnations(self.shared, keeper, key).await {
                        Ok(sets) => read.read(&sets),
                        Err(WriteError::Condemnations(_)) => read.unreadable(),
                        Err(error) => return Err(error.into()),
                    }
                }
                Collector::Seek(seek) => {
                    let there = self.listed(seek.packs()).await?;
                    self.shared.read_marks().await?;
                    seek.sought(&(&there - &self.shared.damaged_packs()))
                }
                Collector::Delete(delete) => {
                    looks += 1;
                    if looks > LOOKS_MAX {
                        return Err(CollectError::Left(delete.left().len()));
                    }
                    if looks > 1 {
                        sleep(LOOK_AGAIN).await;
                    }
                    self.delete(delete.left()).await?;
                    let there = self.listed(delete.left()).await?;
                    if there.is_empty() {
                        looks = 0;
                        for pack in delete.doomed() {
                            add(
                                &mut collected.deleted,
                                lens.get(pack).copied().unwrap_or_default(),
                            );
                            self.shared.index().forget(*pack);
                        }
                    }
                    delete.looked(|pack| there.contains(pack))
                }
            };
        }
    }

    /// Repacks the live data of sparse packs, and of small packs if there are many. A later run
    /// deletes the old packs. Returns the number of paths written.
    async fn rewrite_sparse(&self, plan: &Plan, known: &Known) -> Result<u64, CollectError> {
        let small = plan.repack().filter(|(_, why)| *why == Repack::Small);
        // Replacing one small pack with another would never end.
        let are_small_many = small.count() >= SMALL_MIN;
        let is_worth_it = |(_, why): &(PackId, Repack)| *why == Repack::Sparse || are_small_many;
        let without = plan.repack().filter(is_worth_it);
        let without: BTreeSet<PackId> = without.map(|(pack, _)| pack).take(REPACKED_MAX).collect();
        if without.is_empty() {
            return Ok(0);
        }
        let dots = known.references.records_of(&without);
        let keys = self.living_paths(dots).await;
        let written = rewrite(self.mesh, self.shared, &keys, &without).await?;
        if written == keys {
            self.note_replaced(&without)?;
        }
        Ok(written.len() as u64)
    }

    /// Records packs as fully replaced. The next plan may not detect this, because re-signing a
    /// path kills the records that named them.
    fn note_replaced(&self, packs: &BTreeSet<PackId>) -> Result<(), CollectError> {
        let mut noted = read_dead(&self.dead_file);
        let (since, is_allowed) = (unix_now(), true);
        noted.extend(packs.iter().map(|pack| (*pack, Dead { since, is_allowed })));
        note_dead(&self.dead_file, &noted).map_err(CollectError::Noted)
    }

    /// Uploads durable paths that lost data again, if any node has them. Returns the number written
    /// and the paths still lost.
    async fn heal(&self, plan: &Plan) -> Result<(u64, Vec<StorePath>), CollectError> {
        let (view, broken) = (self.mesh.view.clone(), plan.broken.clone());
        let found = blocking(move || {
            let durable = { broken.into_iter() }.filter(|dot| view.life(*dot) == Life::Durable);
            let paths = durable.filter_map(|dot| {
                let path = view.path_of(dot)?;
                Some(((path.cache, *path.info.path.hash()), path.info.path))
            });
            paths.take(HEALED_MAX).collect()
        });
        let mut left: BTreeMap<Key, StorePath> = found.await;
        let mut written = 0;
        // Each round avoids the packs found missing in the previous one.
        for _ in 0..HEAL_ROUNDS {
            let keys = left.keys().copied().collect();
            let done = rewrite(self.mesh, self.shared, &keys, &BTreeSet::new()).await?;
            left.retain(|key, _| !done.contains(key));
            written += done.len() as u64;
            if left.is_empty() {
                break;
            }
        }
        tracing::warn!(
            written,
            left = left.len(),
            "the bucket has lost data; paths were written again"
        );
        Ok((written, left.into_values().collect()))
    }

    /// The paths of the live records among `dots`.
    async fn living_paths(&self, dots: impl IntoIterator<Item = Dot>) -> BTreeSet<Key> {
        let view = self.mesh.view.clone();
        let dots: Vec<Dot> = dots.into_iter().collect();
        let keys = blocking(move || {
            let paths = dots.into_iter().filter_map(|dot| match view.life(dot) {
                Life::Live | Life::Durable => {
                    let path = view.path_of(dot)?;
                    Some((path.cache, *path.info.path.hash()))
                }
                Life::Lingering | Life::Unknown | Life::Dead => None,
            });
            paths.collect()
        });
        keys.await
    }

    async fn delete(&self, packs: &BTreeSet<PackId>) -> Result<(), CollectError> {
        let mut packs = packs.iter().copied();
        let mut deleting = JoinSet::new();
        loop {
            while deleting.len() < DELETES_MAX
                && let Some(pack) = packs.next()
            {
                let remote = Arc::clone(&self.shared.remote);
                deleting.spawn(async move { remote.delete(&pack.object_key()).await });
            }
            let Some(deleted) = deleting.join_next().await else {
                return Ok(());
            };
            joined(deleted)?;
        }
    }

    /// The subset of `packs` that appears in a listing.
    async fn listed(&self, packs: &BTreeSet<PackId>) -> Result<BTreeSet<PackId>, CollectError> {
        let mut there = BTreeSet::new();
        let look = |object: Object| {
            let pack = PackId::of_object_key(&object.key);
            if let Some(pack) = pack.filter(|pack| packs.contains(pack)) {
                self.shared.note_len(pack, object.len);
                there.insert(pack);
            }
        };
        each_object(&*self.shared.remote, PACKS, None, look).await?;
        Ok(there)
    }

    /// Deletes outdated condemnations and damage marks.
    async fn clear_away(&self) -> Result<(), CollectError> {
        let keys = keys(&*self.shared.remote, CONDEMNATIONS).await?;
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        for key in outdated(&self.mesh.me, &keys) {
            self.shared.remote.delete(key).await?;
        }
        self.shared.clear_marks().await?;
        Ok(())
    }
}

/// A snapshot of record liveness.
struct Lives<'a> {
    view: crate::cluster::view::DirectoryView,
    /// Each live record and whether it is durable.
    living: HashMap<Dot, bool>,
    /// Whether all live records are durable.
    are_durable: bool,
    /// Records treated as dead.
    gone: &'a HashSet<Dot>,
}

impl Lives<'_> {
    fn of(&self, dot: &Dot) -> Life {
        if self.gone.contains(dot) {
            return Life::Dead;
        }
        match self.living.get(dot) {
            Some(true) => Life::Durable,
            Some(false) => Life::Live,
            None => match self.view.life(*dot) {
                // The superseding record is about to reference the same packs.
                Life::Dead if !self.are_durable && self.view.is_reannounced(*dot) => {
                    Life::Lingering
                }
                life => life,
            },
        }
    }
}

fn summary(plan: &Plan) -> Collected {
    let totals = plan.totals;
    let mut collected = Collected {
        packs: (totals.packs as u64, totals.bytes),
        going: (totals.going as u64, totals.freed),
        sparse: plan.repack().count() as u64,
        stops: plan.stops.clone(),
        ..Collected::default()
    };
    for (_, fate) in &plan.packs {
        match fate {
            Fate::Stays(Blocked::Unknown) => collected.unknown += 1,
            Fate::Stays(Blocked::Young) => collected.young += 1,
            Fate::Stays(Blocked::Live { .. } | Blocked::Lingering)
            | Fate::Dead
            | Fate::Replaced
            | Fate::Unnamed => {}
        }
    }
    collected
}

fn add(sum: &mut (u64, u64), len: u64) {
    *sum = (sum.0 + 1, sum.1 + len);
}

/// Segments folded per acquisition of the directory lock.
const HEARD_AT_ONCE: usize = 256;
/// Entries of journals that are read at once.
const READS_MAX: usize = 16;
/// Minimum number of small packs worth merging.
const SMALL_MIN: usize = 8;
/// Maximum packs repacked per run.
const REPACKED_MAX: usize = 64;
/// Maximum paths repaired per run.
const HEALED_MAX: usize = 1024;
const HEAL_ROUNDS: usize = 3;
/// Packs that are deleted at once.
const DELETES_MAX: usize = 16;
/// Maximum checks that doomed packs are gone.
const LOOKS_MAX: u32 = 10;
const LOOK_AGAIN: Duration = Duration::from_secs(1);
