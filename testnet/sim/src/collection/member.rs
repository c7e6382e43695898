//! A member in the garbage collection simulation: its logs, directory and stored paths.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use attic_p2p::collector::PackReferenceIndex;
use attic_p2p::directory::{Directory, KeylessUnsealer};
use attic_p2p::identity::Identity;
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::journal::LogRestorer;
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::Record;
use attic_p2p::segment::{Segment, SegmentPosition};
use attic_p2p::signed::Signed;
use attic_store::PackId;

use crate::collection::content::{ChunkNumber, NarIndex};
use crate::collection::setting::FaultProfile;
use crate::collection::steps::{BatchWritePhase, CollectionPhase};
use crate::credentials::ClusterCredentials;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberPowerState {
    Up,
    /// Suspended, with its pending work intact.
    Asleep,
    /// Crashed; only disk state survives.
    Down,
    /// Permanently gone.
    Dead,
}

pub(super) struct SimulatedMember {
    pub(super) identity: Identity,
    pub(super) node: NodeId,
    pub(super) certificate: Signed<Certificate>,
    pub(super) state: MemberPowerState,
    /// Incarnation number. Events scheduled by an earlier incarnation are ignored.
    pub(super) incarnation: u64,
    pub(super) skew_seconds: i64,
    pub(super) is_liar: bool,
    pub(super) withholds: bool,
    /// Whether the member announces paths without holding their data.
    pub(super) pretends: bool,
    pub(super) log: MemoryLog,
    pub(super) directory: Directory,
    /// Paths whose data the member holds.
    pub(super) stored_nars: BTreeSet<NarIndex>,
    pub(super) keeper: Option<KeeperDriver>,
}

/// Keeper-specific state.
#[derive(Default)]
pub(super) struct KeeperDriver {
    /// The pack of each chunk; rebuilt from a listing when lost.
    pub(super) index: BTreeMap<ChunkNumber, PackId>,
    pub(super) has_listed: bool,
    /// Contents of the journal entries read so far.
    pub(super) journal_contents: JournalContents,
    /// The last segment of each log in this keeper's journal.
    pub(super) journalled_tips: BTreeMap<NodeId, u64>,
    pub(super) entries: u64,
    /// The time each pack was first seen dead. Survives crashes.
    pub(super) dead: BTreeMap<PackId, u64>,
    pub(super) writing: Option<BatchWritePhase>,
    pub(super) collecting: Option<CollectionPhase>,
}

#[derive(Default)]
pub(super) struct JournalContents {
    pub(super) references: PackReferenceIndex,
    pub(super) read: HashSet<String>,
    /// Journalled segments that are not folded yet.
    pub(super) unfolded: Vec<Segment>,
}

impl KeeperDriver {
    /// Discards in-memory state.
    pub(super) fn clear_memory(&mut self) {
        let dead = std::mem::take(&mut self.dead);
        *self = KeeperDriver {
            dead,
            ..KeeperDriver::default()
        };
    }
}

impl SimulatedMember {
    /// Keepers have the lowest numbers and misbehaving members the highest.
    pub(super) fn new(
        credentials: &ClusterCredentials,
        setting: &FaultProfile,
        number: usize,
    ) -> SimulatedMember {
        let from_end = setting.keepers + setting.members - 1 - number;
        let is_liar = setting.has_liar && from_end == 0;
        let mut member =
            SimulatedMember::with_number(credentials, number, number < setting.keepers, is_liar);
        member.withholds = setting.has_withholder && from_end == 1;
        member.pretends = setting.has_pretender && from_end == 2;
        member
    }

    /// A keeper restored from journalled segments alone.
    pub(super) fn restored(
        credentials: &ClusterCredentials,
        number: usize,
        segments: impl IntoIterator<Item = Vec<u8>>,
    ) -> SimulatedMember {
        let mut member = SimulatedMember::with_number(credentials, number, true, false);
        let mut restore = LogRestorer::new(credentials.genesis.cluster_id());
        for segment in segments {
            restore.add(segment.into());
        }
        let written = restore.write(&mut member.log);
        written.expect("memory does not fail");
        member.directory = load(credentials, &mut member.log);
        member
    }

    fn with_number(
        credentials: &ClusterCredentials,
        number: usize,
        is_keeper: bool,
        is_liar: bool,
    ) -> SimulatedMember {
        let identity = credentials.identity(number);
        let scopes = if is_liar {
            Scopes::read_all()
        } else {
            Scopes::all()
        };
        let role = if is_keeper {
            Role::Keeper
        } else {
            Role::Member
        };
        SimulatedMember {
            node: identity.node_id(),
            certificate: credentials.certificate_as(&identity, scopes, role),
            identity,
            state: MemberPowerState::Up,
            incarnation: 0,
            skew_seconds: 0,
            is_liar,
            withholds: false,
            pretends: false,
            log: MemoryLog::default(),
            directory: Directory::new(credentials.genesis.clone(), Arc::new(KeylessUnsealer)),
            stored_nars: BTreeSet::new(),
            keeper: is_keeper.then(KeeperDriver::default),
        }
    }

    /// Appends a record to the member's own log.
    pub(super) fn write(&mut self, clock: u64, record: &Record) -> Segment {
        let tip = self.directory.tip(self.node);
        let position = SegmentPosition {
            cluster: self.directory.cluster(),
            seq: tip.seq + 1,
            prev: tip.id,
            hlc: clock.max(self.directory.hlc(self.node) + 1),
        };
        let body = record.encode().expect("a short record");
        let segment = Segment::append(&self.identity, position, &body).expect("a body");
        let taken = self.directory.add_segment(&segment, &mut self.log);
        taken.expect("own segments have no missing dependencies");
        segment
    }

    /// The folded segments of each log after its `last` number, grouped by log.
    pub(super) fn segments_after(&self, last: impl Fn(NodeId) -> u64) -> Vec<Segment> {
        let mut segments = Vec::new();
        for node in self.log.nodes() {
            for seq in last(node) + 1..=self.directory.seq(node) {
                let segment = self.log.segment(node, seq).expect("memory does not fail");
                segments.push(segment.expect("a folded segment is stored"));
            }
        }
        segments
    }

    /// Applies segments. Segments with missing dependencies are offered again later.
    pub(super) fn apply_segments(&mut self, segments: &[Segment]) {
        for _ in 0..ROUNDS {
            for segment in segments {
                // Already known, or missing a dependency.
                let _ = self.directory.add_segment(segment, &mut self.log);
            }
        }
    }
}

pub(super) fn load(credentials: &ClusterCredentials, log: &mut MemoryLog) -> Directory {
    Directory::load(credentials.genesis.clone(), Arc::new(KeylessUnsealer), log)
        .expect("memory does not fail")
}

/// All live records, and whether they are durable.
pub(super) fn live_records(directory: &Directory) -> BTreeMap<RecordId, bool> {
    let mut live = BTreeMap::new();
    directory.for_each_live_path(|dot, is_durable| _ = live.insert(dot, is_durable));
    live
}

/// Logs depend on each other, so a deferred segment may apply in a later round.
const ROUNDS: usize = 3;
