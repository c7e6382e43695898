//! Tests that replicas converge despite loss and partitions, on a small fake network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::directory::KeylessUnsealer;
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::reconcile::SyncRequest;
use attic_p2p::record::Record;
use attic_p2p::replica::{
    GossipDecision, PeerLag, Replica, ReplicaAction, ReplicaEvent, ReplicaSetup,
};
use attic_p2p::time::UnixMillis;
use bytes::Bytes;

use crate::cluster::{ClusterFixture, del, node, path_hash, tag};

mod compaction;
mod slow_lines;

/// Nodes 1 to N, all connected unless cut, with messages in flight.
struct ReplicaNetwork {
    cluster: ClusterFixture,
    now: UnixMillis,
    nodes: BTreeMap<u8, Replica<MemoryLog>>,
    names: BTreeMap<NodeId, u8>,
    /// Recipient and event, ordered by arrival time and send order.
    in_flight: BTreeMap<(UnixMillis, u64), (u8, ReplicaEvent)>,
    wakes: BTreeMap<u8, UnixMillis>,
    sent: u64,
    /// Links that are cut.
    cut: BTreeSet<(u8, u8)>,
    /// Percent of gossiped messages that are lost.
    gossip_loss: u64,
    /// The number of upcoming requests to fail.
    failing: u32,
    /// Bytes a second at which these nodes' responses pass one shared line.
    rates: BTreeMap<u8, u64>,
    line_free_at: UnixMillis,
    /// Nodes that boot as newcomers.
    newcomers: BTreeSet<u8>,
    random: u64,
    /// Applies to nodes booted from now on.
    log_len_max: u64,
    bytes_on_wire: usize,
    hellos: u32,
    misbehaved: Vec<String>,
    rejected: usize,
}

impl ReplicaNetwork {
    fn new(count: u8, gossip_loss: u64, seed: u64) -> ReplicaNetwork {
        let mut world = ReplicaNetwork {
            cluster: ClusterFixture::new(),
            now: UnixMillis(1_800_000_000_000),
            nodes: BTreeMap::new(),
            names: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            wakes: BTreeMap::new(),
            sent: 0,
            cut: BTreeSet::new(),
            gossip_loss,
            failing: 0,
            rates: BTreeMap::new(),
            line_free_at: UnixMillis(0),
            newcomers: BTreeSet::new(),
            random: seed | 1,
            log_len_max: u64::MAX,
            bytes_on_wire: 0,
            hellos: 0,
            misbehaved: Vec::new(),
            rejected: 0,
        };
        for number in 1..=count {
            world.boot(number, MemoryLog::default());
        }
        world
    }

    fn boot(&mut self, number: u8, log: MemoryLog) {
        let identity = ClusterFixture::identity(number);
        let node = identity.node_id();
        let replica = Replica::new(ReplicaSetup {
            identity,
            genesis: self.cluster.genesis.clone(),
            certificate: self.cluster.certificate(number, Scopes::all()),
            unseal: Arc::new(KeylessUnsealer),
            log,
            log_len_max: self.log_len_max,
            seed: u64::from(number),
        });
        self.names.insert(node, number);
        let mut replica = replica.unwrap();
        if self.newcomers.contains(&number) {
            replica.start_as_newcomer();
        }
        self.nodes.insert(number, replica);
        for other in self.others(number) {
            self.connect(number, other);
        }
        self.event(number, ReplicaEvent::Tick);
    }

    fn others(&self, number: u8) -> Vec<u8> {
        let open = |other: &u8| *other != number && !self.cut.contains(&(number, *other));
        self.nodes.keys().copied().filter(open).collect()
    }

    fn connect(&mut self, one: u8, other: u8) {
        self.cut.remove(&(one, other));
        self.cut.remove(&(other, one));
        self.event(one, ReplicaEvent::PeerUp(node(other)));
        self.event(other, ReplicaEvent::PeerUp(node(one)));
    }

    fn disconnect(&mut self, one: u8, other: u8) {
        self.cut.extend([(one, other), (other, one)]);
        self.event(one, ReplicaEvent::PeerDown(node(other)));
        self.event(other, ReplicaEvent::PeerDown(node(one)));
    }

    fn stop(&mut self, number: u8) -> MemoryLog {
        for other in self.others(number) {
            self.event(other, ReplicaEvent::PeerDown(node(number)));
        }
        self.in_flight.retain(|_, (to, _)| *to != number);
        self.wakes.remove(&number);
        self.nodes.remove(&number).unwrap().into_log()
    }

    fn random(&mut self, below: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % below
    }

    fn publish(&mut self, number: u8, records: Vec<Record>) {
        self.event(number, ReplicaEvent::Local(records));
    }

    /// Node 1 publishes `count` paths, numbered by `path`, in bursts of fifty.
    fn publish_paths(&mut self, count: u32, path: fn(u32) -> u32) {
        for number in 0..count {
            self.publish(1, vec![self.path(path(number))]);
            if number % 50 == 0 {
                self.run(400);
            }
        }
    }

    /// Boots these nodes with a limit on each log, and creates the cache.
    fn boot_limited(&mut self, numbers: [u8; 2], log_len_max: u64) {
        self.log_len_max = log_len_max;
        for number in numbers {
            self.boot(number, MemoryLog::default());
        }
        self.publish(1, vec![self.cluster.config(1)]);
    }

    fn event(&mut self, number: u8, event: ReplicaEvent) {
        let Some(replica) = self.nodes.get_mut(&number) else {
            return;
        };
        let actions = replica.handle(self.now, event);
        for action in actions {
            self.act(number, action);
        }
    }

    fn act(&mut self, number: u8, action: ReplicaAction) {
        let me = node(number);
        match action {
            ReplicaAction::Publish(bytes) => {
                for other in self.others(number) {
                    // Now and then a message comes twice.
                    for _ in 0..1 + usize::from(self.random(10) == 0) {
                        if self.random(100) >= self.gossip_loss {
                            let bytes = bytes.clone();
                            self.send(other, bytes.len(), ReplicaEvent::Gossip { from: me, bytes });
                        }
                    }
                }
            }
            ReplicaAction::Request { to, id, bytes } => {
                let is_hello = matches!(SyncRequest::decode(&bytes), Ok(SyncRequest::Hello { .. }));
                self.hellos += u32::from(is_hello);
                let other = self.names[&to];
                let fails = self.failing > 0;
                self.failing -= u32::from(fails);
                if fails || self.cut.contains(&(number, other)) || !self.nodes.contains_key(&other)
                {
                    let from = to;
                    let bytes = None;
                    self.send(number, 0, ReplicaEvent::Response { from, id, bytes });
                    return;
                }
                // The caller chooses ids. Here they encode the requester.
                let (from, id) = (me, id << 8 | u64::from(number));
                self.send(
                    other,
                    bytes.len(),
                    ReplicaEvent::Request { from, id, bytes },
                );
            }
            ReplicaAction::Respond { id, bytes } => {
                let requester = (id & 0xff) as u8;
                let id = id >> 8;
                if !self.cut.contains(&(number, requester)) {
                    self.respond(number, requester, id, bytes);
                }
            }
            ReplicaAction::Wake(at) => {
                self.wakes.insert(number, at);
            }
            ReplicaAction::Misbehaved { node, why } => {
                self.misbehaved.push(format!("{node}: {why}"))
            }
            ReplicaAction::Rejected(records) => self.rejected += records.len(),
            ReplicaAction::LogFailed(error) => panic!("{error}"),
            ReplicaAction::Report(decision) => assert_ne!(decision, GossipDecision::Reject),
            ReplicaAction::Changed(_) | ReplicaAction::Receipt { .. } => {}
        }
    }

    /// Like an older member, cuts off a response that exceeds a stream's first window and 5 s.
    fn respond(&mut self, number: u8, requester: u8, id: u64, bytes: Bytes) {
        let from = node(number);
        let len = bytes.len();
        let mut bytes = Some(bytes);
        let Some(rate) = self.rates.get(&number) else {
            return self.send(requester, len, ReplicaEvent::Response { from, id, bytes });
        };
        let at = UnixMillis(self.line_free_at.max(self.now).0 + len as u64 * 1000 / rate);
        if len > 256 << 10 && at.0 > self.now.0 + 5_000 {
            bytes = None;
        }
        self.line_free_at = at;
        self.bytes_on_wire += len;
        self.sent += 1;
        self.in_flight.insert(
            (at, self.sent),
            (requester, ReplicaEvent::Response { from, id, bytes }),
        );
    }

    fn send(&mut self, to: u8, len: usize, event: ReplicaEvent) {
        self.bytes_on_wire += len;
        self.sent += 1;
        let at = UnixMillis(self.now.0 + 1 + self.random(40));
        self.in_flight.insert((at, self.sent), (to, event));
    }

    fn run(&mut self, millis: u64) {
        let end = UnixMillis(self.now.0 + millis);
        loop {
            let message = self.in_flight.keys().next().map(|(at, _)| *at);
            let wake = self.wakes.iter().map(|(number, at)| (*at, *number)).min();
            let next = message.into_iter().chain(wake.map(|(at, _)| at)).min();
            let Some(at) = next.filter(|at| *at <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(at);
            if message == Some(at) {
                let (_, (to, event)) = self.in_flight.pop_first().unwrap();
                self.event(to, event);
            } else if let Some((_, number)) = wake {
                self.wakes.remove(&number);
                self.event(number, ReplicaEvent::Tick);
            }
        }
    }

    fn digests(&self) -> BTreeSet<[u8; 32]> {
        self.nodes
            .values()
            .map(|node| node.directory().digest())
            .collect()
    }

    fn assert_converged(&self) {
        assert_eq!(self.digests().len(), 1, "nodes differ");
        assert_eq!(self.misbehaved, Vec::<String>::new());
        assert_eq!(self.rejected, 0);
    }

    fn knows(&self, number: u8, path: u32) -> bool {
        let node = &self.nodes[&number];
        let cache = self.cluster.cache();
        let found = node.directory().path(node.log(), cache, path_hash(path));
        found.unwrap().is_some()
    }

    fn path(&self, number: u32) -> Record {
        Record::Path(self.cluster.path(number))
    }
}

#[test]
fn a_path_is_known_everywhere_within_a_second() {
    let mut world = ReplicaNetwork::new(8, 0, 1);
    world.run(5_000);
    world.publish(1, vec![world.cluster.config(1), world.path(7)]);
    world.run(1_000);
    for number in 1..=8 {
        assert!(world.knows(number, 7), "node {number}");
    }
    world.assert_converged();
}

/// The head alone would count as announced, and the path would never be sent again.
#[test]
fn a_full_queue_takes_no_head_without_its_parts() {
    let mut world = ReplicaNetwork::new(1, 0, 1);
    world.publish(1, vec![world.cluster.config(1)]);
    for number in 0..12 {
        let records = world.cluster.long_path(number, 20_000).into_records();
        world.publish(1, records.unwrap());
    }
    world.run(5_000);
    assert!(world.rejected > 0 && world.knows(1, 0));
    for number in 0..12 {
        let directory = world.nodes[&1].directory();
        let dots = directory.live_dots(world.cluster.cache(), path_hash(number));
        assert_eq!(world.knows(1, number), !dots.is_empty(), "{number}");
    }
}

#[test]
fn it_converges_when_gossip_delivers_nothing() {
    let mut world = ReplicaNetwork::new(6, 100, 2);
    world.run(5_000);
    for number in 1..=6 {
        let path = world.path(u32::from(number));
        let have = Record::Have(vec![tag(u32::from(number))]);
        world.publish(number, vec![world.cluster.config(1), path, have]);
    }
    world.run(10 * 60_000);
    world.assert_converged();
    assert!(world.knows(1, 6));
}

/// After a simultaneous dial, closing one connection can lose a new node's first sync request. The
/// retry must not wait for the next round.
#[test]
fn a_comparison_that_failed_is_repeated_soon() {
    let mut world = ReplicaNetwork::new(2, 100, 7);
    world.run(5_000);
    world.disconnect(1, 2);
    let path = world.path(1);
    world.publish(1, vec![world.cluster.config(1), path]);
    world.failing = 4;
    world.connect(1, 2);
    world.run(5_000);
    assert!(world.knows(2, 1));
}

/// A node that missed gossip must not wait five to twenty seconds for the next anti-entropy round.
#[test]
fn missed_gossip_triggers_an_immediate_sync() {
    let mut world = ReplicaNetwork::new(8, 100, 8);
    world.run(60_000);
    let slow = node(2);
    world.publish(1, vec![world.cluster.config(1)]);
    for path in 1..=50 {
        world.publish(1, vec![world.path(path)]);
        world.run(300);
        world.event(1, ReplicaEvent::GossipDropped(slow));
        world.run(1_000);
        assert!(world.knows(2, path), "path {path}");
    }
}

#[test]
fn missed_gossip_triggers_one_sync_per_second() {
    let mut world = ReplicaNetwork::new(2, 100, 9);
    world.run(60_000);
    let slow = node(2);
    let before = world.hellos;
    for _ in 0..1000 {
        world.event(1, ReplicaEvent::GossipDropped(slow));
        world.run(10);
    }
    let hello_count = world.hellos - before;
    // Eleven, plus the periodic syncs.
    assert!((10..=14).contains(&hello_count), "{hello_count}");
}

#[test]
fn it_converges_through_loss_partition_and_restarts() {
    for seed in 0..12 {
        let mut world = ReplicaNetwork::new(5, 30, seed);
        world.publish(1, vec![world.cluster.config(1)]);
        let mut path = 0;
        for round in 0..30 {
            for _ in 0..world.random(4) {
                path += 1;
                let number = 1 + world.random(5) as u8;
                let records = vec![world.path(path % 40), Record::Have(vec![tag(path)])];
                world.publish(number, records);
            }
            match world.random(6) {
                0 => {
                    let number = 1 + world.random(5) as u8;
                    let log = world.stop(number);
                    world.run(500);
                    world.boot(number, log);
                }
                1 => {
                    let one = 1 + world.random(5) as u8;
                    let other = 1 + world.random(5) as u8;
                    if one != other {
                        world.disconnect(one, other);
                    }
                }
                2 => {
                    let number = 1 + world.random(5) as u8;
                    let gone = world.random(40) as u32;
                    let directory = world.nodes[&number].directory();
                    let dots: Vec<RecordId> =
                        directory.live_dots(world.cluster.cache(), path_hash(gone));
                    world.publish(number, vec![del(dots)]);
                }
                _ => {}
            }
            world.run(200 + 100 * round);
        }
        for (one, other) in world.cut.clone() {
            world.connect(one, other);
        }
        world.run(10 * 60_000);
        assert_eq!(world.digests().len(), 1, "seed {seed}");
        world.assert_converged();
        let stats = world.nodes[&1].directory().stats();
        assert_eq!(stats.forked, 0, "seed {seed}");
    }
}

#[test]
fn ten_thousand_differing_records_heal_in_ten_seconds_for_little_more_than_their_bytes() {
    let mut world = ReplicaNetwork::new(2, 0, 3);
    world.publish(1, vec![world.cluster.config(1)]);
    world.run(5_000);
    world.disconnect(1, 2);
    world.run(1_000);
    let before: usize = log_bytes(&world, 1) + log_bytes(&world, 2);
    for number in 0..5_000 {
        let left = world.path(number);
        let right = world.path(5_000 + number);
        world.publish(1, vec![left]);
        world.publish(2, vec![right]);
        if number % 50 == 0 {
            world.run(100);
        }
    }
    world.run(60_000);
    let difference = log_bytes(&world, 1) + log_bytes(&world, 2) - before;
    world.bytes_on_wire = 0;
    world.connect(1, 2);
    world.run(10_000);
    world.assert_converged();
    let used = world.bytes_on_wire;
    println!(
        "{difference} bytes differ, {} a record; {used} on the wire",
        difference / 10_000
    );
    assert!(used <= 2 * difference + (64 << 10));
    assert!(world.knows(1, 9_999) && world.knows(2, 0));
}

fn log_bytes(world: &ReplicaNetwork, number: u8) -> usize {
    let log = world.nodes[&number].log();
    let lens = log.nodes().into_iter().map(|node| log.len_bytes(node));
    lens.sum::<u64>() as usize
}

#[test]
fn disk_rollback_does_not_fork_the_log() {
    let mut world = ReplicaNetwork::new(3, 0, 4);
    world.publish(1, vec![world.cluster.config(1), world.path(1)]);
    world.run(5_000);
    let old = world.nodes[&1].log().clone();
    world.publish(1, vec![world.path(2)]);
    world.run(5_000);
    world.stop(1);
    world.boot(1, old);
    world.publish(1, vec![world.path(3)]);
    world.run(60_000);
    world.assert_converged();
    assert_eq!(world.nodes[&2].directory().stats().forked, 0);
    assert!(world.knows(3, 2) && world.knows(3, 3));
    assert!(!world.nodes[&1].is_retired());
}

/// The author's segments reached only the bucket before it disappeared.
#[test]
fn bucket_segments_are_folded_in_any_order_and_replicated() {
    let mut world = ReplicaNetwork::new(3, 0, 11);
    world.publish(1, vec![world.cluster.config(1)]);
    world.run(5_000);
    world.disconnect(1, 2);
    world.disconnect(1, 3);
    for number in 1..=5 {
        world.publish(1, vec![world.path(number)]);
        world.run(1_000);
    }
    let log = world.stop(1);
    let node = node(1);
    let (first, last) = log.range(node).unwrap();
    let segments = (first..=last).rev();
    let segments = segments.map(|seq| log.read(node, seq).unwrap().unwrap());
    let garbage = Bytes::from_static(b"garbage");
    let found = segments.chain([garbage]).collect();
    assert!(!world.knows(2, 1));
    world.event(2, ReplicaEvent::FromBucket(found));
    assert!(world.knows(2, 1) && world.knows(2, 5));
    world.run(120_000);
    assert!(world.knows(3, 5));
    world.assert_converged();
}

#[test]
fn a_cloned_node_is_excluded_by_all_and_knows_it() {
    let mut world = ReplicaNetwork::new(3, 0, 5);
    world.publish(1, vec![world.cluster.config(1), world.path(1)]);
    world.run(5_000);
    let log = world.nodes[&1].log().clone();
    // The clone runs alone for a while, then its segment reaches the other nodes.
    let mut clone = ReplicaNetwork::new(0, 0, 6);
    clone.boot(1, log);
    clone.run(5_000);
    clone.publish(1, vec![clone.path(50)]);
    world.publish(1, vec![world.path(60)]);
    clone.run(5_000);
    world.run(5_000);
    let forged = clone.stop(1);
    let node = node(1);
    let (_, last) = forged.range(node).unwrap();
    let bytes: Bytes = forged.read(node, last).unwrap().unwrap();
    let from = self::node(3);
    world.event(2, ReplicaEvent::Gossip { from, bytes });
    world.run(5 * 60_000);
    world.assert_converged();
    for (number, replica) in &world.nodes {
        assert!(replica.directory().has_forked(node), "node {number}");
    }
    assert!(world.nodes[&1].is_retired());
    assert!(!world.nodes[&2].is_retired());
}

#[test]
fn an_own_log_that_is_mostly_obsolete_is_compacted_and_late_joiners_fetch_little() {
    let mut world = ReplicaNetwork::new(2, 0, 7);
    world.publish(1, vec![world.cluster.config(1)]);
    world.run(5_000);
    // The same few paths again and again: the newest of each counts.
    world.publish_paths(6_000, |number| number % 100);
    world.run(60_000);
    let first = world.nodes[&1].directory().first_needed_seq(node(1));
    assert!(first > 1, "no checkpoint");
    let len = log_bytes(&world, 1);
    assert!(len < 2_000_000, "{len} bytes are left of 2.9 MB");
    world.bytes_on_wire = 0;
    world.boot(3, MemoryLog::default());
    world.run(60_000);
    world.assert_converged();
    assert!(world.knows(3, 99));
    assert!(world.bytes_on_wire < 2 * len + 64_000);
}

/// Republished paths replace their earlier records. A log that is more than half live would fill up
/// if compaction always had to halve it.
#[test]
fn log_has_capacity_for_republished_paths() {
    const MAX: u64 = 4_000_000;
    let mut world = ReplicaNetwork::new(0, 0, 11);
    world.boot_limited([1, 2], MAX);
    let node = node(1);
    let mut paths = 0;
    while world.nodes[&1].log().len_bytes(node) < MAX / 20 * 11 {
        assert!(paths < 20_000, "the log does not grow");
        for _ in 0..50 {
            world.publish(1, vec![world.path(paths)]);
            paths += 1;
        }
        world.run(400);
    }
    world.publish_paths(paths, |number| number);
    world.run(120_000);
    assert_eq!(world.rejected, 0);
    assert!(world.nodes[&1].directory().first_needed_seq(node) > 1);
    assert_eq!(world.nodes[&2].too_long_count(), 0);
    world.assert_converged();
    for path in [0, paths / 2, paths - 1] {
        assert!(world.knows(2, path), "path {path}");
    }
}

/// An oversized log harms only its author, and syncs again once compacted.
#[test]
fn a_log_that_is_too_long_is_not_taken_until_it_is_shorter() {
    const MAX: u64 = 2_000_000;
    const PATHS: u32 = 8_000;
    let mut world = ReplicaNetwork::new(1, 0, 9);
    world.boot_limited([2, 3], MAX);
    world.publish_paths(PATHS, |number| number);
    world.run(120_000);
    let flooder = node(1);
    for number in 2..=3 {
        let replica = &world.nodes[&number];
        let len = replica.log().len_bytes(flooder);
        assert!((MAX - 20_000..=MAX).contains(&len), "{len}");
        assert!(replica.is_too_long(flooder) && replica.too_long_count() == 1);
        assert!(world.knows(number, 1_000) && !world.knows(number, PATHS - 1));
    }
    // Other logs still sync, and refusing the oversized log is cheap.
    world.bytes_on_wire = 0;
    world.publish(2, vec![world.path(PATHS)]);
    world.run(600_000);
    assert!(world.knows(3, PATHS));
    let used = world.bytes_on_wire;
    assert!(used < 8 << 20, "{used} bytes in ten minutes");

    let cache = world.cluster.cache();
    let dots: Vec<RecordId> = (1..PATHS)
        .flat_map(|number| {
            world.nodes[&1]
                .directory()
                .live_dots(cache, path_hash(number))
        })
        .collect();
    for dots in dots.chunks(64) {
        world.publish(1, vec![del(dots.to_vec())]);
        world.run(100);
    }
    // The log is scanned for compaction once it has grown enough.
    let mut published = 0;
    while world.nodes[&1].directory().first_needed_seq(flooder) == 1 {
        assert!(published < 10_000, "no checkpoint");
        for _ in 0..50 {
            world.publish(1, vec![world.path(0)]);
        }
        world.run(400);
        published += 50;
    }
    world.run(600_000);
    for number in 2..=3 {
        assert_eq!(world.nodes[&number].too_long_count(), 0);
        assert!(world.knows(number, 0) && !world.knows(number, 1_000));
    }
    world.assert_converged();
}

#[test]
fn an_honest_node_stops_before_its_log_is_too_long() {
    const MAX: u64 = 500_000;
    let mut world = ReplicaNetwork::new(0, 0, 10);
    world.boot_limited([1, 2], MAX);
    world.publish_paths(2_000, |number| number);
    world.run(60_000);
    assert!(world.rejected > 100, "{} are rejected", world.rejected);
    world.rejected = 0;
    // There is still room for removals.
    let cache = world.cluster.cache();
    let dots = world.nodes[&1].directory().live_dots(cache, path_hash(3));
    world.publish(1, vec![del(dots)]);
    world.run(60_000);
    assert!(world.knows(2, 2) && !world.knows(2, 3));
    assert_eq!(world.nodes[&2].too_long_count(), 0);
    world.assert_converged();
}

#[test]
fn garbage_and_forgeries_are_blamed_on_the_sender() {
    let mut world = ReplicaNetwork::new(2, 0, 8);
    world.run(5_000);
    let from = node(2);
    let replica = world.nodes.get_mut(&1).unwrap();
    let mut segment = world.cluster.writer(2).segments[0].bytes().to_vec();
    *segment.last_mut().unwrap() ^= 1;
    let blames = |one: &ReplicaAction| matches!(one, ReplicaAction::Misbehaved { node, .. } if *node == from);
    for bytes in [
        Bytes::from_static(b"garbage"),
        segment.into(),
        vec![0; 20_000].into(),
    ] {
        let actions = replica.handle(world.now, ReplicaEvent::Gossip { from, bytes });
        let rejects = |action: &ReplicaAction| {
            matches!(action, ReplicaAction::Report(GossipDecision::Reject))
        };
        assert!(actions.iter().any(rejects) && actions.iter().any(blames));
    }
    let bytes = Bytes::from_static(b"garbage");
    let actions = replica.handle(world.now, ReplicaEvent::Request { from, id: 1, bytes });
    assert!(actions.iter().any(blames));
}

/// After a partition, a node reports its lag and then catches up.
#[test]
fn a_lag_is_seen_and_goes_away() {
    let mut world = ReplicaNetwork::new(2, 0, 10);
    world.run(5_000);
    let [one, two] = [1, 2].map(node);
    assert_eq!(world.nodes[&1].lag(two), Some(PeerLag::default()));
    world.disconnect(1, 2);
    assert_eq!(world.nodes[&1].lag(two), None);
    world.publish(1, vec![world.cluster.config(1)]);
    for number in 0..20 {
        world.publish(1, vec![world.path(number)]);
        world.run(300);
    }
    world.connect(1, 2);
    assert!(!world.nodes[&2].is_in_sync_with_any());
    let mut behind = 0;
    let mut missing_max = 0;
    for _ in 0..5_000 {
        world.run(1);
        if world.nodes[&2].is_in_sync_with_any() {
            let seq = |node: u8| world.nodes[&node].directory().seq(one);
            assert_eq!(seq(2), seq(1), "it has all earlier segments");
        }
        let lag = world.nodes[&2].lag(one).unwrap_or_default();
        behind = lag.behind.max(behind);
        let lag = world.nodes[&1].lag(two).unwrap_or_default();
        missing_max = lag.peer_missing.max(missing_max);
    }
    let segments = world.nodes[&1].directory().seq(one);
    assert!(segments > 10, "{segments}");
    assert!(behind > 10 && behind <= segments, "{behind} of {segments}");
    assert!(missing_max <= segments, "{missing_max} of {segments}");
    world.run(120_000);
    world.assert_converged();
    assert_eq!(world.nodes[&1].lag(two), Some(PeerLag::default()));
    assert_eq!(world.nodes[&2].lag(one), Some(PeerLag::default()));
    assert!(world.nodes[&2].is_in_sync_with_any());
}

#[test]
fn the_same_seed_makes_the_same_history() {
    let run = || {
        let mut world = ReplicaNetwork::new(4, 20, 9);
        world.publish(1, vec![world.cluster.config(1)]);
        for number in 0..20 {
            world.publish(1 + number as u8 % 4, vec![world.path(number)]);
            world.run(300);
        }
        world.run(120_000);
        (world.sent, world.bytes_on_wire, world.digests())
    };
    assert_eq!(run(), run());
}
