//! No gossip, request or response from a malicious member makes a replica panic, loop or accept
//! unsigned data.
//!
//! The input is split into messages: a kind byte, two length bytes, the payload. Time advances
//! between messages so that responses find a pending request.
//!
//! In `p2p/`: `cargo +nightly fuzz run replica`.

#![no_main]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::directory::KeylessUnsealer;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::{CertIssuer, Certificate, CertificateSubject};
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{NarTag, Record};
use attic_p2p::replica::{Replica, ReplicaAction, ReplicaEvent, ReplicaSetup};
use attic_p2p::segment::{Segment, SegmentId, SegmentPosition};
use attic_p2p::signed::Signed;
use attic_p2p::time::UnixMillis;
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let mut world = ReplicaHarness::new();
    let mut rest = input;
    while let Some((kind, len, after)) = head(rest) {
        let (message, after) = after.split_at(len.min(after.len()));
        world.step(kind, Bytes::copy_from_slice(message));
        rest = after;
    }
    world.step(TICK, Bytes::new());
    // A cache needs its owner's signature, and another member needs the cluster's.
    let directory = world.replica.directory();
    assert!(directory.caches().is_empty());
    assert!(directory.members().count() <= 2);
});

fn head(bytes: &[u8]) -> Option<(u8, usize, &[u8])> {
    let ([kind, high, low], rest) = bytes.split_first_chunk()?;
    Some((*kind, usize::from(u16::from_be_bytes([*high, *low])), rest))
}

/// A replica and its only peer, played by the fuzzer.
struct ReplicaHarness {
    replica: Replica<MemoryLog>,
    now: UnixMillis,
    adversary: Identity,
    /// The tip of the adversary's log.
    tip: (u64, SegmentId),
    /// Pending requests by id.
    pending_requests: BTreeMap<u64, NodeId>,
}

impl ReplicaHarness {
    fn new() -> ReplicaHarness {
        let key = ClusterKey::from_seed([2; 32]);
        let genesis = key.create_genesis("office".parse().expect("the name is valid"), [3; 16]);
        let cluster = genesis.cluster_id();
        let certificate = |identity: &Identity| {
            let holder = CertificateSubject {
                node: identity.node_id(),
                sealing_key: OpeningKey::from_identity(identity).sealing_key(),
                role: Role::Member,
                scopes: Scopes::all(),
            };
            let at = UnixTime(1_800_000_000);
            let certificate = Certificate::new(cluster, holder, CertIssuer::Cluster, at, [4; 16]);
            Signed::new(certificate, &key)
        };
        let me = Identity::from_seed([1; 32]);
        let adversary = Identity::from_seed([9; 32]);
        let replica = Replica::new(ReplicaSetup {
            certificate: certificate(&me),
            identity: me,
            genesis,
            unseal: Arc::new(KeylessUnsealer),
            log: MemoryLog::default(),
            log_len_max: LOG_LEN_MAX,
            seed: 1,
        });
        let mut world = ReplicaHarness {
            replica: replica.expect("a log in memory is readable"),
            now: UnixMillis(1_800_000_000_000),
            tip: (0, SegmentId::before_first(&cluster)),
            pending_requests: BTreeMap::new(),
            adversary,
        };
        world.handle(ReplicaEvent::PeerUp(world.adversary.node_id()));
        let introduction = Record::Member(certificate(&world.adversary));
        world.publish(&introduction.encode().expect("a certificate is short"));
        let tag = NarTag::from_bytes([7; 8]);
        world.handle(ReplicaEvent::Local(vec![Record::Have(vec![tag])]));
        world
    }

    fn step(&mut self, kind: u8, bytes: Bytes) {
        let from = self.adversary.node_id();
        match kind % 6 {
            0 => self.handle(ReplicaEvent::Gossip { from, bytes }),
            1 => self.handle(ReplicaEvent::Request { from, id: 1, bytes }),
            2 => {
                let id = self
                    .pending_requests
                    .keys()
                    .next_back()
                    .copied()
                    .unwrap_or(0);
                let bytes = Some(bytes);
                self.handle(ReplicaEvent::Response { from, id, bytes });
            }
            3 => self.publish(&bytes),
            4 => {
                self.handle(ReplicaEvent::PeerDown(from));
                self.handle(ReplicaEvent::PeerUp(from));
            }
            _ => {
                self.now = self.now.plus(Duration::from_secs(20));
                self.handle(ReplicaEvent::Tick);
            }
        }
    }

    /// Appends a validly signed segment with `body` to the adversary's log.
    fn publish(&mut self, body: &[u8]) {
        let position = SegmentPosition {
            cluster: self.replica.directory().cluster(),
            seq: self.tip.0 + 1,
            prev: self.tip.1,
            hlc: self.now.0,
        };
        if let Ok(segment) = Segment::append(&self.adversary, position, body) {
            self.tip = (position.seq, segment.id());
            let from = self.adversary.node_id();
            let bytes = segment.bytes().clone();
            self.handle(ReplicaEvent::Gossip { from, bytes });
        }
    }

    fn handle(&mut self, event: ReplicaEvent) {
        self.now = self.now.plus(Duration::from_millis(10));
        for action in self.replica.handle(self.now, event) {
            if let ReplicaAction::Request { to, id, .. } = action {
                self.pending_requests.insert(id, to);
            }
        }
    }
}

const TICK: u8 = 5;
/// Small enough for the fuzzer to reach.
const LOG_LEN_MAX: u64 = 1 << 16;
