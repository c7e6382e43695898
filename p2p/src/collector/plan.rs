//! Decides which packs in the bucket are garbage or worth rewriting, and whether deleting them looks safe.
//!
//! Each upload of a path record adds a reference, and any one of them is enough. Whether the record still needs its
//! packs depends on its [`RecordLiveness`].

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::Duration;

use attic_store::PackId;
use thiserror::Error;

use crate::collector::references::{NeededPack, PackReferenceIndex};
use crate::directory::RecordLiveness;
use crate::ids::RecordId;
use crate::membership::time::UnixTime;

/// The state of every pack in the bucket.
///
/// A plan only proposes packs. The collector checks for references again before it deletes any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionPlan {
    /// All packs with their states, ascending.
    pub packs: Vec<(ListedPack, PackState)>,
    /// Live records without an intact reference, ascending. They are not uploaded yet or, if durable, have lost data.
    pub broken: Vec<RecordId>,
    pub abort_reasons: Vec<StopReason>,
    /// The number and size of all packs, and of those to delete.
    pub totals: PlanTotals,
}

#[derive(Clone, Copy, Debug)]
pub struct PlanInput<'a> {
    /// The packs of the bucket, by a listing that began after the journals were read.
    pub listed: &'a [ListedPack],
    pub references: &'a PackReferenceIndex,
    /// Keys of objects among the journals that could not be read as entries.
    pub damaged: &'a [String],
    /// Packs known to be damaged. Records that need them have lost data.
    pub damaged_packs: &'a [PackId],
    /// Packs that other keepers have marked for deletion. They may vanish, so they cannot replace another pack. They
    /// are still eligible for deletion here, since their keeper may never return.
    pub condemned: &'a [PackId],
    /// Packs that the operator exempted from [`SafetyLimits::share_max_percent`].
    pub allowed: &'a [PackId],
    /// The time by the S3 server's clock, and by this machine's.
    pub now: ClockReadings,
    pub limits: SafetyLimits,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReadings {
    /// The server's clock, which dates objects.
    pub server: UnixTime,
    /// This machine's clock, which dates user actions.
    pub own: UnixTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedPack {
    pub pack: PackId,
    pub len: u64,
    /// When it was written, by the server's clock.
    pub modified: UnixTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SafetyLimits {
    /// Maximum percentage of packs deleted at once; 100 if the operator overrides it.
    /// [Replaced](PackState::Replaced) packs do not count, since their data was seen in other packs.
    pub share_max_percent: u8,
    /// Minimum age for deleting a pack that no journal references. A reference may be in flight.
    pub unreferenced_age: Duration,
    /// How far the two clocks may be apart.
    pub clocks_apart_max: Duration,
}

impl Default for SafetyLimits {
    fn default() -> Self {
        Self {
            share_max_percent: 20,
            unreferenced_age: Duration::from_hours(2 * 24),
            clocks_apart_max: Duration::from_hours(1),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackState {
    Kept(KeepReason),
    /// Delete: every record that needed the pack is dead.
    Dead,
    /// Delete: every record that needs the pack is dead or has another intact reference.
    Replaced,
    /// Delete: the pack is old and no journal ever referenced it.
    Unreferenced,
}

impl PackState {
    pub fn is_garbage(self) -> bool {
        matches!(self, Self::Dead | Self::Replaced | Self::Unreferenced)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepReason {
    /// Live records need the pack.
    Live {
        /// Upper bound on the needed bytes. Shared bytes count once per record.
        len_max: u64,
        /// Whether lingering or unknown records also need the pack.
        mixed: bool,
    },
    /// Recently removed records need the pack.
    Lingering,
    /// Records of unknown state need the pack.
    Unknown,
    /// The pack was never referenced but is too new to delete.
    Young,
}

/// Why a pack is worth rewriting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepackReason {
    /// Less than half of the pack is needed.
    Sparse,
    Small,
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StopReason {
    #[error("{garbage} of {packs} packs would be deleted, more than {max_percent} %")]
    TooMany {
        /// Packs that would be deleted without the operator's approval.
        garbage: usize,
        /// Packs of the bucket.
        packs: usize,
        max_percent: u8,
    },
    /// A journal object is unreadable, so its references are unknown.
    #[error("object {key} among the journals cannot be read")]
    Damaged {
        /// Its key.
        key: String,
    },
    /// The server's clock and this machine's are too far apart: one of them is wrong.
    #[error("the bucket's clock and this machine's are {} s apart", apart.as_secs())]
    ClockSkew {
        /// The difference.
        apart: Duration,
    },
    /// Data is already lost, which indicates a fault.
    #[error("packs of {records} durable records are missing in the bucket, or damaged")]
    Lost {
        /// Durable records with missing or damaged packs.
        records: usize,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlanTotals {
    pub packs: usize,
    pub bytes: u64,
    pub garbage: usize,
    pub freed: u64,
}

impl CollectionPlan {
    /// Builds a plan. Calls `liveness` once per referenced record.
    pub fn new(
        input: PlanInput<'_>,
        mut liveness: impl FnMut(&RecordId) -> RecordLiveness,
    ) -> Self {
        let mut listed = input.listed.to_vec();
        listed.sort_unstable_by_key(|listed| listed.pack);
        listed.dedup_by_key(|listed| listed.pack);
        let index_of = |pack: &PackId| listed.binary_search_by_key(pack, |listed| listed.pack).ok();
        let indexes = input.references.packs.names.iter().map(index_of).collect();
        let listing = PackListing { listed, indexes };

        // The first pass finds the broken records. It also adds `all` references of each record to `usage`, from which
        // `rank` tells the packs worth rewriting. Condemned packs still exist, so they count as intact in this pass.
        let mut unreliable: HashSet<PackId> = input.damaged_packs.iter().copied().collect();
        let mut usage = listing.empty_tallies();
        let mut livenesses = Vec::new();
        let mut broken = Vec::new();
        let mut lost = 0;
        input.references.for_each_record(|record, all| {
            let liveness = liveness(&record);
            livenesses.push(liveness);
            let is_intact = |needs: &&[NeededPack]| listing.is_intact(needs, &unreliable);
            if matches!(liveness, RecordLiveness::Live | RecordLiveness::Durable)
                && !all.iter().any(is_intact)
            {
                broken.push(record);
                lost += usize::from(liveness == RecordLiveness::Durable);
            }
            if !liveness.is_dead() {
                listing.add_needs(&mut usage, all.concat(), liveness);
            }
        });
        broken.sort_unstable();

        // The second pass adds only the best intact reference of each record to `kept`, or all if none is intact. Every
        // pack of that reference stays, so two packs are never both deleted because each has the other's data.
        unreliable.extend(input.condemned);
        let mut kept = listing.empty_tallies();
        let mut livenesses = livenesses.into_iter();
        input.references.for_each_record(|_, all| {
            let Some(liveness) = livenesses.next().filter(|liveness| !liveness.is_dead()) else {
                return;
            };
            // An empty reference would imply that the record needs no packs.
            let intact = all
                .iter()
                .filter(|needs| !needs.is_empty() && listing.is_intact(needs, &unreliable));
            let best = intact.min_by_key(|needs| listing.rank(needs, &usage));
            let needs = best.map_or_else(|| all.concat(), |needs| needs.to_vec());
            listing.add_needs(&mut kept, needs, liveness);
            for (_, index) in all.iter().flat_map(|needs| listing.find(needs)) {
                kept[index].has_surviving_record = true;
            }
        });

        let mut packs = Vec::new();
        for (listed, tally) in listing.listed.iter().zip(&kept) {
            packs.push((*listed, pack_state(listed, tally, &input)));
        }
        Self {
            abort_reasons: abort_reasons(&input, &packs, lost),
            totals: totals(&packs),
            packs,
            broken,
        }
    }

    /// The packs to mark for deletion, ascending, or the first reason to collect nothing.
    pub fn to_delete(&self) -> Result<impl Iterator<Item = PackId>, &StopReason> {
        self.abort_reasons.first().map_or(Ok(self.garbage()), Err)
    }

    /// The packs to delete, ignoring the reasons to abort, ascending.
    pub fn garbage(&self) -> impl Iterator<Item = PackId> {
        let garbage = self.packs.iter().filter(|(_, state)| state.is_garbage());
        garbage.map(|(listed, _)| listed.pack)
    }

    /// The packs worth rewriting, ascending. All records that need them are known to be live, with no better reference.
    pub fn packs_to_repack(&self) -> impl Iterator<Item = (PackId, RepackReason)> {
        let packs = self.packs.iter();
        packs.filter_map(|(listed, state)| match *state {
            PackState::Kept(KeepReason::Live { len_max, mixed }) if !mixed => {
                Some((listed.pack, RepackReason::for_pack(listed, len_max)?))
            }
            _ => None,
        })
    }
}

impl RepackReason {
    /// The reason to rewrite a pack with at most `live_len` needed bytes, if any.
    fn for_pack(listed: &ListedPack, live_len: u64) -> Option<Self> {
        // The pack's own overhead is not counted as waste, or a tiny pack would be rewritten forever.
        if live_len.saturating_mul(2) < listed.len.saturating_sub(FRAME_LEN) {
            return Some(Self::Sparse);
        }
        (listed.len < SMALL_LEN).then_some(Self::Small)
    }
}

/// Which kinds of record need one pack, and how many of its bytes the live ones need.
#[derive(Clone, Copy, Debug, Default)]
struct PackTally {
    live_len: u64,
    is_referenced: bool,
    is_live: bool,
    is_lingering: bool,
    is_unknown: bool,
    /// Whether a record that is not dead references the pack. Without the three flags above, it uses other packs now.
    has_surviving_record: bool,
}

/// The packs of the bucket, ascending.
struct PackListing {
    listed: Vec<ListedPack>,
    /// The index into `listed` of each referenced pack, by its number in the `PackReferenceIndex`. `None` if missing.
    indexes: Vec<Option<usize>>,
}

impl PackListing {
    /// One entry per listed pack, with only `is_referenced` set.
    fn empty_tallies(&self) -> Vec<PackTally> {
        let mut tallies = vec![PackTally::default(); self.listed.len()];
        for index in self.indexes.iter().flatten() {
            tallies[*index].is_referenced = true;
        }
        tallies
    }

    /// The needs whose packs exist, each with its index into `listed`.
    fn find(&self, needs: &[NeededPack]) -> impl Iterator<Item = (NeededPack, usize)> {
        let found = |need: &NeededPack| Some((*need, self.indexes[need.pack as usize]?));
        needs.iter().filter_map(found)
    }

    /// Whether all packs of a reference exist, and none of them is `unreliable`.
    fn is_intact(&self, needs: &[NeededPack], unreliable: &HashSet<PackId>) -> bool {
        let packs = self.find(needs).map(|(_, index)| &self.listed[index].pack);
        packs.filter(|pack| !unreliable.contains(pack)).count() == needs.len()
    }

    /// Adds the packs that one record needs, and the bytes used of each. A pack counts once, with its largest need.
    fn add_needs(
        &self,
        tallies: &mut [PackTally],
        mut needs: Vec<NeededPack>,
        liveness: RecordLiveness,
    ) {
        needs.sort_unstable_by_key(|need| (need.pack, Reverse(need.len)));
        needs.dedup_by_key(|need| need.pack);
        for (need, index) in self.find(&needs) {
            let tally = &mut tallies[index];
            match liveness {
                RecordLiveness::Live | RecordLiveness::Durable => {
                    tally.is_live = true;
                    tally.live_len += u64::from(need.len);
                }
                RecordLiveness::Lingering => tally.is_lingering = true,
                RecordLiveness::Unknown => tally.is_unknown = true,
                RecordLiveness::Dead => {}
            }
        }
    }

    /// Orders references, best first: the fewest bytes in packs worth rewriting, then the newest pack, since the last
    /// write was meant to replace earlier ones. Pack ids break ties, so all keepers agree, whatever they read first.
    fn rank(&self, needs: &[NeededPack], usage: &[PackTally]) -> impl Ord + use<> {
        let mut wasteful_len = 0;
        let mut newest = UnixTime(0);
        let mut packs = Vec::new();
        for (need, index) in self.find(needs) {
            let listed = &self.listed[index];
            if RepackReason::for_pack(listed, usage[index].live_len).is_some() {
                wasteful_len += u64::from(need.len);
            }
            newest = newest.max(listed.modified);
            packs.push(listed.pack);
        }
        packs.sort_unstable();
        (wasteful_len, Reverse(newest), Reverse(packs))
    }
}

fn pack_state(listed: &ListedPack, tally: &PackTally, input: &PlanInput<'_>) -> PackState {
    let age = input.now.server.since(listed.modified);
    match () {
        () if tally.is_live => PackState::Kept(KeepReason::Live {
            len_max: tally.live_len.min(listed.len),
            mixed: tally.is_lingering || tally.is_unknown,
        }),
        () if tally.is_unknown => PackState::Kept(KeepReason::Unknown),
        () if tally.is_lingering => PackState::Kept(KeepReason::Lingering),
        () if tally.has_surviving_record => PackState::Replaced,
        () if tally.is_referenced => PackState::Dead,
        () if age < input.limits.unreferenced_age => PackState::Kept(KeepReason::Young),
        () => PackState::Unreferenced,
    }
}

/// A pack's overhead: an upper bound on its bytes that are not chunk data, if it has few chunks.
const FRAME_LEN: u64 = 4096;

fn totals(packs: &[(ListedPack, PackState)]) -> PlanTotals {
    let mut totals = PlanTotals::default();
    for (listed, state) in packs {
        totals.packs += 1;
        totals.bytes = totals.bytes.saturating_add(listed.len);
        if state.is_garbage() {
            totals.garbage += 1;
            totals.freed = totals.freed.saturating_add(listed.len);
        }
    }
    totals
}

fn abort_reasons(
    input: &PlanInput<'_>,
    packs: &[(ListedPack, PackState)],
    lost: usize,
) -> Vec<StopReason> {
    let damaged = input.damaged.iter().cloned();
    let mut reasons: Vec<StopReason> = damaged.map(|key| StopReason::Damaged { key }).collect();
    let ClockReadings { server, own } = input.now;
    let apart = server.since(own).max(own.since(server));
    if apart > input.limits.clocks_apart_max {
        reasons.push(StopReason::ClockSkew { apart });
    }
    if lost > 0 {
        reasons.push(StopReason::Lost { records: lost });
    }
    let allowed: HashSet<PackId> = input.allowed.iter().copied().collect();
    let is_at_risk = |(listed, state): &&(ListedPack, PackState)| {
        matches!(state, PackState::Dead | PackState::Unreferenced)
            && !allowed.contains(&listed.pack)
    };
    let garbage = packs.iter().filter(is_at_risk).count();
    let packs = packs.len();
    let max_percent = input.limits.share_max_percent;
    if garbage * 100 > packs * usize::from(max_percent) {
        reasons.push(StopReason::TooMany {
            garbage,
            packs,
            max_percent,
        });
    }
    reasons
}

/// A pack of fewer bytes than this is worth merging with others.
const SMALL_LEN: u64 = 4 << 20;

#[cfg(test)]
mod tests;
