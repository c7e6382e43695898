//! A simulated member: its logs, directory and stored paths.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use attic_p2p::collector::References;
use attic_p2p::directory::{Directory, NoKeys};
use attic_p2p::identity::Identity;
use attic_p2p::ids::{Dot, NodeId};
use attic_p2p::journal::Restore;
use attic_p2p::log::{Log, MemoryLog};
use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::Record;
use attic_p2p::segment::{Place, Segment, SegmentId};
use attic_p2p::signed::Signed;
use attic_store::PackId;

use crate::collection::setting::Setting;
use crate::collection::steps::{Collecting, Writing};
use crate::collection::{Chunk, ThingIndex};
use crate::sim::charter::Charter;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Up,
    /// Suspended, with its pending work intact.
    Asleep,
    /// Crashed; only disk state survives.
    Down,
    /// Permanently gone.
    Dead,
}

pub(super) struct Member {
    pub(super) identity: Identity,
    pub(super) node: NodeId,
    pub(super) certificate: Signed<Certificate>,
    pub(super) state: State,
    /// Incarnation number. Events scheduled by an earlier incarnation are ignored.
    pub(super) life: u64,
    pub(super) skew_seconds: i64,
    pub(super) is_liar: bool,
    pub(super) withholds: bool,
    /// Whether the member announces paths without holding their data.
    pub(super) pretends: bool,
    log: MemoryLog,
    pub(super) directory: Directory,
    place: Place,
    /// Paths whose data the member holds.
    pub(super) holds: BTreeSet<ThingIndex>,
    pub(super) keeper: Option<Keeper>,
}

/// Keeper-specific state.
#[derive(Default)]
pub(super) struct Keeper {
    /// The pack of each chunk; rebuilt from a listing when lost.
    pub(super) index: BTreeMap<Chunk, PackId>,
    pub(super) has_listed: bool,
    /// Contents of the journal entries read so far.
    pub(super) known: Known,
    /// The last segment of each log in this keeper's journal.
    pub(super) carried: BTreeMap<NodeId, u64>,
    pub(super) entries: u64,
    /// The time each pack was first seen dead. Survives crashes.
    pub(super) dead: BTreeMap<PackId, u64>,
    pub(super) writing: Option<Writing>,
    pub(super) collecting: Option<Collecting>,
}

#[derive(Default)]
pub(super) struct Known {
    pub(super) references: References,
    pub(super) read: HashSet<String>,
    pub(super) carried: BTreeMap<NodeId, u64>,
    /// Journalled segments that are not folded yet.
    pub(super) unheard: Vec<Segment>,
}

impl Keeper {
    /// Discards in-memory state.
    pub(super) fn forget(&mut self) {
        let dead = std::mem::take(&mut self.dead);
        *self = Keeper {
            dead,
            ..Keeper::default()
        };
    }
}

impl Member {
    /// Keepers have the lowest numbers and misbehaving members the highest.
    pub(super) fn new(charter: &Charter, setting: &Setting, number: usize) -> Member {
        let from_end = setting.keepers + setting.members - 1 - number;
        let mut member = match setting.has_liar && from_end == 0 {
            true => Member::made(charter, number, false, true),
            false => Member::made(charter, number, number < setting.keepers, false),
        };
        member.withholds = setting.has_withholder && from_end == 1;
        member.pretends = setting.has_pretender && from_end == 2;
        member
    }

    /// A keeper restored from journalled segments alone.
    pub(super) fn restored(
        charter: &Charter,
        number: usize,
        segments: impl IntoIterator<Item = Vec<u8>>,
    ) -> Member {
        let mut member = Member::made(charter, number, true, false);
        let mut restore = Restore::new(charter.genesis.cluster_id());
        for segment in segments {
            restore.add(segment.into());
        }
        let written = restore.write(&mut member.log);
        written.expect("memory does not fail");
        let genesis = charter.genesis.clone();
        let loaded = Directory::load(genesis, Arc::new(NoKeys), &mut member.log);
        member.directory = loaded.expect("memory does not fail");
        member
    }

    fn made(charter: &Charter, number: usize, is_keeper: bool, is_liar: bool) -> Member {
        let identity = charter.identity(number);
        let scopes = match is_liar {
            true => {
                let read = Scopes::all().read().to_vec();
                Scopes::new(read, Vec::new()).expect("few patterns")
            }
            false => Scopes::all(),
        };
        let role = match is_keeper {
            true => Role::Keeper,
            false => Role::Member,
        };
        let cluster = charter.genesis.cluster_id();
        Member {
            node: identity.node_id(),
            certificate: charter.certificate_as(&identity, scopes, role),
            identity,
            state: State::Up,
            life: 0,
            skew_seconds: 0,
            is_liar,
            withholds: false,
            pretends: false,
            log: MemoryLog::default(),
            directory: Directory::new(charter.genesis.clone(), Arc::new(NoKeys)),
            place: Place {
                cluster,
                seq: 1,
                prev: SegmentId::before_first(&cluster),
                hlc: 1,
            },
            holds: BTreeSet::new(),
            keeper: is_keeper.then(Keeper::default),
        }
    }

    pub(super) fn log(&self) -> &MemoryLog {
        &self.log
    }

    /// Appends records to the log. Returns the first record's dot and the segment.
    pub(super) fn write(&mut self, clock: u64, records: &[Record]) -> (Dot, Segment) {
        let encoded = records.iter().map(|record| record.encode());
        let encoded: Result<Vec<_>, _> = encoded.collect();
        let body = encoded.expect("encodable records").concat();
        self.place.hlc = clock.max(self.place.hlc + 1);
        let segment = Segment::append(&self.identity, self.place, &body).expect("a body");
        let first = Dot {
            node: self.node,
            seq: self.place.seq,
            index: 0,
        };
        self.place.seq += 1;
        self.place.prev = segment.id();
        let taken = self.directory.take(&segment, &mut self.log);
        taken.expect("own segments have no missing dependencies");
        (first, segment)
    }

    /// The segments that `other` has and this member lacks, grouped by log.
    pub(super) fn missing_from(&self, other: &Member) -> Vec<Segment> {
        let mut segments = Vec::new();
        for node in other.log.nodes() {
            for seq in self.directory.next_wanted(node)..=other.directory.seq(node) {
                segments.push(other.segment(node, seq));
            }
        }
        segments
    }

    fn segment(&self, node: NodeId, seq: u64) -> Segment {
        let bytes = self.log.read(node, seq).expect("memory does not fail");
        Segment::decode(bytes.expect("a folded segment is stored")).expect("a segment")
    }

    /// Segments of all logs beyond `carried`.
    pub(super) fn beyond(&self, carried: &BTreeMap<NodeId, u64>) -> Vec<(NodeId, u64, Vec<u8>)> {
        let mut beyond = Vec::new();
        for node in self.log.nodes() {
            let from = carried.get(&node).map_or(1, |seq| seq + 1);
            for seq in from..=self.directory.seq(node) {
                beyond.push((node, seq, self.segment(node, seq).bytes().to_vec()));
            }
        }
        beyond
    }

    /// Applies segments. Segments with missing dependencies are offered again later.
    pub(super) fn take(&mut self, segments: &[Segment]) {
        for _ in 0..ROUNDS {
            for segment in segments {
                // Already known, or missing a dependency.
                let _ = self.directory.take(segment, &mut self.log);
            }
        }
    }

    /// Whether the member has `node`'s log up to `seq`.
    pub(super) fn has_heard(&self, node: NodeId, seq: u64) -> bool {
        self.directory.seq(node) >= seq
    }

    /// All live records, and whether they are durable.
    pub(super) fn living(&self) -> HashMap<Dot, bool> {
        let mut living = HashMap::new();
        self.directory.each_living(|dot, is_durable| {
            living.insert(dot, is_durable);
        });
        living
    }
}

/// Logs depend on each other, so a deferred segment may apply in a later round.
const ROUNDS: usize = 3;
