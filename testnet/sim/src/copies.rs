//! Simulates members that keep, hand over and remove paths while their views of the cluster are stale.
//!
//! Logs, checkpoints, the directory and the decisions of [`attic_p2p::copies`] are the node's real
//! code. The store and the order of steps are modelled on the node's jobs. Clocks agree.
//!
//! From the seed [`TROUBLES_FROM`] on, disks fill, a bucket loses objects or goes, and machines push
//! their earlier builds unattended. From [`REFERENCES_FROM`] on, paths refer to each other instead.

use std::collections::BTreeSet;
use std::fmt;

use attic_p2p::copies::{KeepReply, PromiseSearch, SearchGoal};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::Role;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{CacheConfig, CopyPolicy, LogPosition, Record};
use attic_p2p::signed::Signed;
use attic_store::SecretKey;

use crate::copies::history::AcknowledgedHistory;
use crate::copies::member::{MemberRunState, SimulatedMember};
use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::credentials::{ClusterCredentials, EPOCH};
use crate::logs::LogMutant;
use crate::seed::TestRng;

mod absences;
mod bucket;
mod clients;
mod following;
mod history;
mod keeping;
mod keys;
mod member;
mod oracle;
mod path;
mod planning;
mod promising;
mod references;
mod retention;
mod schedule;

/// A deliberate bug, which some seed must expose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A member that announces a NAR counts as a copy of every path with it.
    HintsCount,
    /// Only the member that announced a path repairs it.
    OnlyPusherRepairs,
    /// A member evicts a path as soon as another has begun to fetch it.
    EvictsUnconfirmed,
    /// A member confirms a handover before it has the asker's records of the path.
    ConfirmsWhileBehind,
    /// A member promises whatever fits after an eviction.
    PromisesWithoutRoom,
    /// An absent member counts for ever.
    NeverLapses,
    /// A member that rejoins announces its unknown paths as pushes.
    RejoinPushes,
    /// A removal only names records.
    NoTombstones,
    /// A peer's answer is served unchecked.
    AcceptsAnyAnswer,
    /// Each path goes to members of its own.
    PlacesByPath,
    /// A member with this policy acts on the default one.
    IgnoresPolicy(CopyPolicy),
    /// The keeper of a losing build deletes it at once.
    DropsLosingBuild,
    /// The keeper of a losing build never fetches the winner.
    KeepsLosingBuild,
    /// A winning build that nobody has stays the winner.
    WaitsForLostBuild,
    /// A promised path without a record is deleted.
    DropsUnrecorded,
    /// A promised path is deleted while its keeper catches up.
    PrunesWhileCatchingUp,
    /// A member promises before it has synced the logs.
    PromisesUnsynced,
    /// A member's own segment depends on unsynced ones.
    WritesUnsynced,
    /// A checkpoint has only the latest certificate of its author.
    DropsCertificates,
    /// Any later push lifts a quarantine.
    PushLiftsUnseen,
    /// A member that keeps its own pushes also keeps those that it signs for CI jobs.
    KeepsWhatItSigns,
    /// An expired path is deleted although it was just read.
    IgnoresReads,
    /// An expired path is deleted although it is pinned.
    IgnoresPins,
    /// Every expired path is announced again.
    UndoesExpiry,
    /// A segment that the disk refuses is dropped.
    DropsUnwritten,
    /// A member promises while segments are only in memory.
    PromisesUnwritten,
    /// A member evicts a durable path without looking into the bucket.
    TrustsDurable,
    /// A new build lifts the quarantine for all builds of its path.
    RebuildLiftsAll,
    /// A removed path is deleted although a path or a pin needs it.
    NothingReturns,
    /// Every path that was removed as unneeded returns.
    EverythingReturns,
    /// A path returns as a new push.
    ReturnsAsPush,
}

/// A property that every run must satisfy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// A member or the bucket stores each acknowledged path, and after a quiet time all find it.
    NothingIsLost,
    /// With room, each path has its copies after a quiet time.
    CopiesAreMade,
    /// No member serves a path after it has seen the removal of all its pushes.
    NothingComesBack,
    /// When nothing happens, no NAR moves and no log grows.
    TrafficStops,
    /// No member serves a build after it has seen a quarantine that no push of it had seen.
    QuarantineWins,
    /// A promised path is deleted only for a removal, for its age, or by a member with a size cap for a
    /// build that another keeps. It is never deleted while its keeper catches up.
    PromisesAreKept,
    /// With room, all members have the same build of a path after a quiet time.
    BuildsSettle,
    /// A loss of power takes no record that a handover or the member's own log relies on.
    RecordsAreOnDisk,
    /// With room, a member gets all paths of a closure or none.
    ClosuresStayWhole,
    /// With room, a member that keeps all has every path. One that keeps its own promises no other.
    PoliciesAreFollowed,
    /// A writer does not delete a promised path for an expiry if it has pinned or just served it.
    UsesOutliveExpiry,
    /// Nobody keeps a path that has expired, unless it is pinned.
    UnusedPathsGo,
    /// A member with a full disk stops serving a path whose removal it has fetched.
    NewsArrives,
    /// No member pushes a build unattended that is older than a quarantine that it has seen.
    QuarantineLasts,
    /// After a quiet time, the cache has the closure of each pin, and of each push that no remover has seen.
    ClosuresSurvive,
    /// A forced removal that has seen all pushes of a path is not undone by a return.
    ForcedRemovalsLast,
}

/// A broken invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// The steps that led to it, and then what is wrong.
    pub steps: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}\n{:?}", self.steps.join("\n"), self.invariant)
    }
}

/// Runs one schedule. The same seed gives the same run.
///
/// **Errors**: the first invariant that does not hold.
pub fn run(seed: u64, mutant: Option<Mutant>) -> Result<(), Violation> {
    let mut world = CopySimulation::new(seed, mutant);
    world.run().map_err(|(invariant, detail)| {
        world.steps.push(detail);
        Violation {
            invariant,
            steps: world.steps,
        }
    })
}

struct CopySimulation {
    random: TestRng,
    mutant: Option<Mutant>,
    credentials: ClusterCredentials,
    keys: SigningKeys,
    now: UnixTime,
    caches: Vec<CacheId>,
    /// The cache with a retention period.
    expiring: Option<CacheId>,
    /// Each path in each cache.
    paths: Vec<SimulatedPath>,
    members: Vec<SimulatedMember>,
    has_troubles: bool,
    has_references: bool,
    /// The builds that the bucket really has.
    bucket: BTreeSet<SimulatedVersion>,
    is_bucket_gone: bool,
    /// The number of identities that were given out.
    identities: usize,
    searches: Vec<PendingSearch>,
    /// The number of NARs that went from one member to another.
    moves: u64,
    history: AcknowledgedHistory,
    /// The first fault of a deletion, until the step ends.
    deletions: InvariantResult,
    steps: Vec<String>,
}

/// A running search for members that promise to keep a path.
struct PendingSearch {
    at: usize,
    build: SimulatedVersion,
    goal: SearchGoal,
    search: PromiseSearch,
    frontiers: Vec<LogPosition>,
    /// A reply that is on its way back.
    reply: Option<(NodeId, KeepReply)>,
}

/// All signing keys that were ever generated.
struct SigningKeys(Vec<SecretKey>);

type InvariantResult = Result<(), (Invariant, String)>;

impl CopySimulation {
    /// In one of three clusters, the paths of one cache expire.
    fn new(seed: u64, mutant: Option<Mutant>) -> CopySimulation {
        let credentials = ClusterCredentials::new(seed);
        let keys = SigningKeys::new();
        let configs = ["main", "staging"].map(|name| first_config(&credentials, &keys, name));
        let caches: Vec<CacheId> = configs
            .iter()
            .map(|config| config.genesis.cache_id())
            .collect();
        let mut paths = Vec::new();
        for number in 0..NUMBERS {
            paths.extend(
                caches
                    .iter()
                    .map(|cache| SimulatedPath::new(&credentials, *cache, number)),
            );
        }
        let mut world = CopySimulation {
            random: TestRng::new(seed),
            now: UnixTime(EPOCH),
            members: Vec::new(),
            has_troubles: (TROUBLES_FROM..REFERENCES_FROM).contains(&seed),
            has_references: seed >= REFERENCES_FROM,
            bucket: BTreeSet::new(),
            is_bucket_gone: false,
            expiring: (seed < REFERENCES_FROM && seed.is_multiple_of(3)).then_some(caches[1]),
            identities: 0,
            searches: Vec::new(),
            moves: 0,
            history: AcknowledgedHistory::default(),
            deletions: Ok(()),
            steps: Vec::new(),
            mutant,
            credentials,
            keys,
            caches,
            paths,
        };
        for at in 0..MEMBERS {
            let mut member = world.new_member();
            member.policy = match world.random.below(8) {
                0 => CopyPolicy::All,
                1 | 2 if at >= FIRST_CAPPED => CopyPolicy::Own,
                _ => CopyPolicy::Some,
            };
            world.members.push(member);
        }
        let owner = &world.credentials.owner;
        let records = configs.map(|config| Record::Cache(Signed::new(config, owner)));
        let logs = &mut world.members[OWNER].logs;
        logs.append(&records);
        if world.has_troubles {
            let mut holder = logs.certificate.value().subject();
            holder.role = Role::Keeper;
            logs.renew(holder, &world.credentials);
        }
        world
    }

    fn new_member(&mut self) -> SimulatedMember {
        self.identities += 1;
        let mut member = SimulatedMember::new(&self.credentials, self.identities, self.now);
        member.logs.mutant = match self.mutant {
            Some(Mutant::WritesUnsynced) => Some(LogMutant::WritesUnsynced),
            Some(Mutant::DropsCertificates) => Some(LogMutant::DropsCertificates),
            Some(Mutant::DropsUnwritten) => Some(LogMutant::DropsUnwritten),
            _ => None,
        };
        member
    }

    /// The policy that a member announces and acts on.
    fn policy(&self, at: usize) -> CopyPolicy {
        let policy = self.members[at].policy;
        if self.has_mutant(Mutant::IgnoresPolicy(policy)) {
            CopyPolicy::Some
        } else {
            policy
        }
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn running(&self) -> Vec<usize> {
        (0..MEMBERS)
            .filter(|at| self.members[*at].state == MemberRunState::Running)
            .collect()
    }

    fn log_step(&mut self, event: String) {
        self.steps
            .push(format!("{:>8} s: {event}", self.now.0 - EPOCH));
    }
}

fn first_config(credentials: &ClusterCredentials, keys: &SigningKeys, name: &str) -> CacheConfig {
    let mut config = credentials.first_config();
    config.genesis.name = name.parse().expect("a cache's name");
    config.public_keys = vec![keys.first()];
    config.begin_history();
    config
}

/// The first seed with full disks, a bucket and unattended pushes.
pub const TROUBLES_FROM: u64 = 1000;
/// The first seed whose paths have references.
pub const REFERENCES_FROM: u64 = 2000;
const MEMBERS: usize = 5;
/// The member that owns the caches and revokes members. It always runs.
const OWNER: usize = 0;
/// This member and those after it always get a size cap.
const FIRST_CAPPED: usize = 3;
const REPLICAS: usize = 2;
const NUMBERS: usize = 6;
/// The size of every path, in bytes.
const LEN: u64 = 100;
/// Room for two promises and two more paths.
const CAP: u64 = 4 * LEN;
