//! Tests that replicas detect and repair damaged logs and directories.

use std::collections::VecDeque;
use std::sync::Arc;

use super::*;
use crate::directory::{Directory, FOLD_VERSION, KeylessUnsealer, SHARDS};
use crate::identity::Identity;
use crate::log::MemoryLog;
use crate::membership::Role;
use crate::membership::certificate::{CertIssuer, Certificate, CertificateSubject};
use crate::membership::genesis::{ClusterGenesis, ClusterKey};
use crate::membership::scopes::Scopes;
use crate::membership::sealing::OpeningKey;
use crate::membership::time::UnixTime;
use crate::reconcile::{SHARDS_PER_REQUEST, SyncResponse};
use crate::record::{NarTag, Record};
use crate::replica::repair_state::{DAMAGED_MAX, RATE_WINDOW, RESPONSES_MAX};
use crate::replica::{ReplicaEvent, ReplicaSetup};
use crate::signed::Signed;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const ROTTEN: Bytes = Bytes::from_static(b"rotten");

fn tag(number: u32) -> NarTag {
    NarTag::from_bytes(u64::from(number).to_le_bytes())
}

fn node(number: u8) -> NodeId {
    Identity::from_seed([number; 32]).node_id()
}

fn publishes(action: &ReplicaAction) -> bool {
    matches!(action, ReplicaAction::Publish(_))
}

fn genesis() -> ClusterGenesis {
    ClusterKey::from_seed([200; 32]).create_genesis("test".parse().unwrap(), [1; 16])
}

fn replica(number: u8, log: MemoryLog) -> Replica<MemoryLog> {
    let key = ClusterKey::from_seed([200; 32]);
    let genesis = genesis();
    let identity = Identity::from_seed([number; 32]);
    let holder = CertificateSubject {
        node: identity.node_id(),
        sealing_key: OpeningKey::from_identity(&identity).sealing_key(),
        role: Role::Member,
        scopes: Scopes::all(),
    };
    let now = UnixTime(1_800_000_000);
    let cluster = genesis.cluster_id();
    let certificate = Certificate::new(cluster, holder, CertIssuer::Cluster, now, [number; 16]);
    let setup = ReplicaSetup {
        identity,
        genesis,
        certificate: Signed::new(certificate, &key),
        unseal: Arc::new(KeylessUnsealer),
        log,
        log_len_max: u64::MAX,
        seed: u64::from(number),
    };
    Replica::new(setup).unwrap()
}

/// Replicas with instant delivery, in virtual time.
#[derive(Default)]
struct TestCluster {
    now: UnixMillis,
    nodes: Vec<Replica<MemoryLog>>,
    wakes: Vec<Option<UnixMillis>>,
    misbehaved: Vec<NodeId>,
    /// A node that answers requests for digests with wrong ones.
    liar: Option<usize>,
    digest_requests: usize,
}

impl TestCluster {
    fn new(count: u8) -> Self {
        let mut world = Self {
            now: UnixMillis(1_800_000_000_000),
            nodes: (1..=count)
                .map(|number| replica(number, MemoryLog::default()))
                .collect(),
            wakes: vec![None; usize::from(count)],
            ..Self::default()
        };
        (0..world.nodes.len()).for_each(|index| world.connect(index));
        world.run(5_000);
        world
    }

    /// Every node stores NARs of every shard, and announces them in segments of its own.
    fn filled(count: u8) -> Self {
        let mut world = Self::new(count);
        for index in 0..world.nodes.len() {
            for part in 0..8 {
                let tags = (0..64).map(|n| tag(part * 64 + n)).collect();
                world.event(index, ReplicaEvent::Local(vec![Record::Have(tags)]));
                world.run(1_000);
            }
        }
        world.run(2 * MINUTE);
        world.assert_equal();
        world
    }

    fn name(&self, index: usize) -> NodeId {
        node(index as u8 + 1)
    }

    fn connect(&mut self, index: usize) {
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            self.event(index, ReplicaEvent::PeerUp(self.name(other)));
            self.event(other, ReplicaEvent::PeerUp(self.name(index)));
        }
        self.event(index, ReplicaEvent::Tick);
    }

    /// Stops a node, does something to its log, and starts it again.
    fn restart(&mut self, index: usize, damage: impl FnOnce(&mut MemoryLog)) {
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            self.event(other, ReplicaEvent::PeerDown(self.name(index)));
        }
        let mut log = self.nodes[index].log.clone();
        damage(&mut log);
        self.nodes[index] = replica(index as u8 + 1, log);
        self.connect(index);
    }

    fn event(&mut self, index: usize, event: ReplicaEvent) {
        let mut events = VecDeque::from([(index, event)]);
        while let Some((index, event)) = events.pop_front() {
            for action in self.nodes[index].handle(self.now, event) {
                self.act(index, action, &mut events);
            }
        }
    }

    fn act(
        &mut self,
        index: usize,
        action: ReplicaAction,
        events: &mut VecDeque<(usize, ReplicaEvent)>,
    ) {
        let from = self.name(index);
        match action {
            ReplicaAction::Publish(bytes) => {
                for other in (0..self.nodes.len()).filter(|other| *other != index) {
                    let bytes = bytes.clone();
                    events.push_back((other, ReplicaEvent::Gossip { from, bytes }));
                }
            }
            ReplicaAction::Request { to, id, bytes } => {
                let other = (0..self.nodes.len()).find(|other| self.name(*other) == to);
                let is_shards =
                    matches!(SyncRequest::decode(&bytes), Ok(SyncRequest::Shards { .. }));
                self.digest_requests += usize::from(is_shards);
                let id = id << 8 | index as u64;
                events.push_back((other.unwrap(), ReplicaEvent::Request { from, id, bytes }));
            }
            ReplicaAction::Respond { id, mut bytes } => {
                if self.liar == Some(index)
                    && let Ok(SyncResponse::Shards(Some(digests))) = SyncResponse::decode(&bytes)
                {
                    let wrong = digests.iter().map(|digest| digest ^ 1).collect();
                    bytes = SyncResponse::Shards(Some(wrong)).encode();
                }
                let requester = (id & 0xff) as usize;
                let id = id >> 8;
                let bytes = Some(bytes);
                events.push_back((requester, ReplicaEvent::Response { from, id, bytes }));
            }
            ReplicaAction::Wake(at) => self.wakes[index] = Some(at),
            ReplicaAction::Misbehaved { node, .. } => self.misbehaved.push(node),
            ReplicaAction::Rejected(_) => panic!("rejected"),
            ReplicaAction::Receipt { .. } => {}
            ReplicaAction::LogFailed(error) => panic!("{error}"),
            ReplicaAction::Report(_) | ReplicaAction::Changed(_) => {}
        }
    }

    fn run(&mut self, millis: u64) {
        let end = UnixMillis(self.now.0 + millis);
        loop {
            let wakes = (0..self.nodes.len()).filter_map(|index| Some((self.wakes[index]?, index)));
            let Some((at, index)) = wakes.min().filter(|(at, _)| *at <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(at);
            self.wakes[index] = None;
            self.event(index, ReplicaEvent::Tick);
        }
    }

    fn assert_equal(&self) {
        let digest = self.nodes[0].directory().digest();
        for node in &self.nodes {
            assert_eq!(node.directory().digest(), digest);
        }
        assert_eq!(self.misbehaved, []);
    }

    /// The stored segments of each replica.
    fn logs(&self) -> Vec<Vec<Option<Bytes>>> {
        let all = |replica: &Replica<MemoryLog>| {
            let log = &replica.log;
            let mut segments = Vec::new();
            for node in log.nodes() {
                segments.extend((1..=log.last_seq(node)).map(|seq| log.read(node, seq).unwrap()));
            }
            segments
        };
        self.nodes.iter().map(all).collect()
    }
}

/// One refold repairs any number of corrupted shards.
#[test]
fn a_table_that_is_damaged_in_many_shards_converges_again() {
    for damaged in [1, 7, SHARDS as u32] {
        let mut world = TestCluster::filled(3);
        let tags: Vec<NarTag> = (0..damaged).map(tag).collect();
        for tag in &tags {
            world.nodes[1].directory.corrupt(*tag, node(3));
        }
        world.run(3 * HOUR);
        world.assert_equal();
        assert_eq!(
            world.nodes[1].repair_stats().corrected,
            1,
            "{damaged} shards"
        );
        // The other nodes may have seen the mismatch first, but kept their state.
        for index in [0, 2] {
            let repairs = world.nodes[index].repair_stats();
            assert_eq!(repairs.corrected, 0, "{repairs:?}");
            assert!(repairs.refolded <= 1, "{repairs:?}");
        }
    }
}

#[test]
fn equal_nodes_compare_cheaply_and_never_refold() {
    let mut world = TestCluster::filled(2);
    world.digest_requests = 0;
    world.run(10 * HOUR);
    let rounds = world.digest_requests / (SHARDS / usize::from(SHARDS_PER_REQUEST));
    assert!((18..=22).contains(&rounds), "{rounds} rounds of two nodes");
    for node in &world.nodes {
        assert_eq!(node.repair_stats(), RepairStats::default());
    }
    let request = SyncRequest::Shards {
        summary: u64::MAX,
        fold_version: u64::MAX,
        first: 248,
    };
    let reply = SyncResponse::Shards(Some(vec![u64::MAX; SHARDS_PER_REQUEST.into()]));
    let bytes =
        (request.encode().len() + reply.encode().len()) * SHARDS / usize::from(SHARDS_PER_REQUEST);
    assert!(bytes <= 4096, "{bytes} bytes an hour");
}

/// Segments damaged at runtime are detected within a day and fetched from a peer.
#[test]
fn a_log_that_decays_under_a_running_node_is_repaired() {
    let mut world = TestCluster::filled(3);
    let sound = world.logs();
    let rotten = |seq: u64, bytes: &Bytes| {
        let mut bytes = bytes.to_vec();
        let at = seq as usize * 7 % bytes.len();
        bytes[at] ^= 1;
        Bytes::from(bytes)
    };
    // Covers the node's own log, adjacent segments, a last segment and a whole log.
    let segments_by_author = [(2, vec![1, 2, 3, 7, 8]), (1, (1..=8).collect())];
    for (author, seqs) in segments_by_author {
        for seq in seqs {
            let log = &mut world.nodes[1].log;
            let bytes = log.read(node(author), seq).unwrap().unwrap();
            log.repair(node(author), seq, rotten(seq, &bytes)).unwrap();
        }
    }
    world.run(25 * HOUR);
    assert_eq!(world.logs(), sound);
    let repairs = world.nodes[1].repair_stats();
    assert_eq!((repairs.damaged, repairs.repaired), (0, 13), "{repairs:?}");
    world.assert_equal();
    assert!(
        world
            .nodes
            .iter()
            .all(|node| node.repair_stats().refolded == 0)
    );
}

/// Unsigned bytes never enter a log, even to replace garbage.
#[test]
fn repair_accepts_only_the_original_segment() {
    let mut world = TestCluster::filled(2);
    let other = world.nodes[0].log.read(node(1), 5).unwrap().unwrap();
    let replica = &mut world.nodes[1];
    replica.log.repair(node(1), 4, ROTTEN).unwrap();
    replica.repair.mark_damaged(node(1), 4);
    for bytes in [other, ROTTEN] {
        replica.receive_repairs(node(1), vec![bytes]);
        assert_eq!(replica.log.read(node(1), 4).unwrap(), Some(ROTTEN));
    }
    assert!(matches!(
        replica.actions[..],
        [ReplicaAction::Misbehaved { .. }]
    ));
}

/// A node recovers lost segments, including its own, before it publishes again.
#[test]
fn a_log_damaged_while_a_node_was_stopped_is_repaired() {
    for (author, lost) in [
        (2, vec![4]),
        (1, vec![1, 2]),
        (2, vec![1, 5, 8]),
        (3, vec![8]),
    ] {
        let mut world = TestCluster::filled(3);
        let sound = world.logs();
        world.restart(1, |log| {
            for seq in &lost {
                log.repair(node(author), *seq, ROTTEN).unwrap();
            }
        });
        world.run(2 * MINUTE);
        assert_eq!(world.logs(), sound, "{lost:?} of {author}");
        world.event(1, ReplicaEvent::Local(vec![Record::Have(vec![tag(9_999)])]));
        world.run(2 * MINUTE);
        world.assert_equal();
        assert_eq!(world.nodes[0].directory().stats().forked, 0);
        assert_eq!(world.nodes[0].directory().holders(tag(9_999)), [node(2)]);
    }
}

/// Without peers, a node with a damaged log must not write: it would reuse a segment number.
#[test]
fn node_does_not_publish_until_its_log_is_repaired() {
    let world = TestCluster::filled(2);
    for lost in [1, 5, 8] {
        let mut log = world.nodes[1].log.clone();
        log.repair(node(2), lost, ROTTEN).unwrap();
        let mut alone = replica(2, log);
        let publish = ReplicaEvent::Local(vec![Record::Have(vec![tag(9_999)])]);
        let mut now = UnixMillis(world.now.0);
        for event in [ReplicaEvent::Tick, publish, ReplicaEvent::Tick] {
            let published = alone.handle(now, event).iter().any(publishes);
            assert!(!published && alone.is_starting(), "segment {lost} lost");
            now = UnixMillis(now.0 + 100 * HOUR);
        }
    }
}

#[test]
fn a_peer_that_lies_about_its_state_costs_one_fold_and_is_scored() {
    let mut world = TestCluster::filled(3);
    world.liar = Some(2);
    world.run(24 * HOUR);
    for index in [0, 1] {
        let repairs = world.nodes[index].repair_stats();
        assert_eq!((repairs.refolded, repairs.corrected), (1, 0), "{repairs:?}");
        assert!(repairs.verified <= 2, "{repairs:?}");
    }
    let digest = world.nodes[0].directory().digest();
    assert_eq!(world.nodes[1].directory().digest(), digest);
    assert!(world.misbehaved.len() >= 2, "{:?}", world.misbehaved);
    assert!(world.misbehaved.iter().all(|who| *who == node(3)));
}

/// A peer's earlier error must not hide later local corruption.
#[test]
fn a_peer_that_agrees_again_is_trusted_again() {
    let mut world = TestCluster::filled(2);
    world.liar = Some(1);
    world.run(HOUR + 10 * MINUTE);
    assert_eq!(world.nodes[0].repair_stats().contradicted, 1);
    world.liar = None;
    world.run(90 * MINUTE);
    world.nodes[0].directory.corrupt(tag(1), node(2));
    world.run(3 * HOUR);
    world.assert_equal();
    assert_eq!(world.nodes[0].repair_stats().corrected, 1);
}

/// More segments are damaged than fit in one request, and their successors are damaged too.
#[test]
fn a_long_log_that_decayed_from_end_to_end_is_repaired() {
    let mut world = TestCluster::new(2);
    for number in 0..DAMAGED_MAX as u32 + 100 {
        // A log of smaller segments would be compacted.
        let tags = (0..100).map(|index| tag(number * 100 + index)).collect();
        world.event(0, ReplicaEvent::Local(vec![Record::Have(tags)]));
        world.run(300);
    }
    let sound = world.logs();
    let (first, last) = world.nodes[1].log.range(node(1)).unwrap();
    assert!(last - first > DAMAGED_MAX as u64);
    for seq in first..=last {
        world.nodes[1].log.repair(node(1), seq, ROTTEN).unwrap();
    }
    world.run(25 * HOUR);
    assert!(world.logs() == sound);
    assert_eq!(world.nodes[1].repair_stats().damaged, 0);
}

/// Waiting for a response must not busy-loop.
#[test]
fn repair_waits_for_a_peer_that_is_silent() {
    let mut world = TestCluster::filled(2);
    let replica = &mut world.nodes[1];
    replica.repair.mark_damaged(node(1), 4);
    let mut now = world.now;
    let mut wakes = 0;
    let end = now.plus(Duration::from_secs(60));
    while now < end {
        let actions = replica.handle(now, ReplicaEvent::Tick);
        let wake = actions.iter().find_map(|action| match action {
            ReplicaAction::Wake(at) => Some(*at),
            _ => None,
        });
        now = wake.expect("there is more to do").max(now);
        wakes += 1;
        assert!(wakes < 200, "{wakes} wakes");
    }
}

/// The folded state is kept while the log is damaged, and no segment number is ever reused.
#[test]
fn refolding_a_damaged_log_loses_no_state() {
    let mut world = TestCluster::filled(2);
    let replica = &mut world.nodes[1];
    let digest = replica.directory.digest();
    replica.log.repair(node(2), 3, ROTTEN).unwrap();
    assert!(!replica.directory.refold(&mut replica.log).unwrap());
    assert_eq!(replica.directory.digest(), digest);

    let keys = Arc::new(KeylessUnsealer);
    replica.directory = Directory::load(genesis(), keys, &mut replica.log).unwrap();
    let publish = ReplicaEvent::Local(vec![Record::Have(vec![tag(9_999)])]);
    let actions = replica.handle(world.now, publish);
    assert!(replica.is_starting());
    assert!(!actions.iter().any(publishes));
    world.run(3 * MINUTE);
    world.assert_equal();
    assert!(!world.nodes[1].is_starting());
    let holders = world.nodes[0].directory().holders(tag(9_999));
    assert_eq!(holders, [node(2)]);
    assert_eq!(world.nodes[0].directory().stats().forked, 0);
}

#[test]
fn digest_requests_are_rate_limited() {
    let mut world = TestCluster::filled(2);
    let now = world.now;
    let summary = world.nodes[0].summary().all;
    let mut allowed = |now: UnixMillis| {
        let granted =
            (0..10_000).filter(|_| world.nodes[0].may_compare(now, summary, FOLD_VERSION));
        granted.count()
    };
    assert_eq!(allowed(now), RESPONSES_MAX as usize);
    assert_eq!(allowed(now.plus(RATE_WINDOW)), RESPONSES_MAX as usize);
}
