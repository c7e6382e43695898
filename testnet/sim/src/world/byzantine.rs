//! Misbehaving hosts. Each runs an honest replica underneath.

use std::time::Duration;

use attic_p2p::ids::RecordId;
use attic_p2p::log::LogStore;
use attic_p2p::record::{NarTag, PathRemovalRecord, Record, RemovalReason};
use attic_p2p::replica::ReplicaEvent;
use attic_p2p::segment::{Segment, SegmentId, SegmentPosition};
use attic_p2p::wire::{ChunkedNarId, Frame};
use bytes::Bytes;

use crate::content::ChunkIdentity;
use crate::index::HostIndex;
use crate::message::HostMessage;
use crate::scenario::HostBehaviour;
use crate::world::gossip::message_id;
use crate::world::{HostTimer, SimulatedWorld};

impl SimulatedWorld {
    /// Performs the host's misbehaviour and schedules the next.
    pub(crate) fn misbehave(&mut self, at: HostIndex) {
        let again = match self.hosts[at].behaviour {
            HostBehaviour::Honest | HostBehaviour::Bucket => return,
            HostBehaviour::Lies | HostBehaviour::Boasts => {
                self.claim_everything(at);
                Duration::from_secs(1)
            }
            HostBehaviour::Forges => {
                self.forge(at);
                Duration::from_millis(100)
            }
            HostBehaviour::Equivocates => {
                if self.equivocate(at) {
                    return;
                }
                Duration::from_secs(1)
            }
            HostBehaviour::Floods => {
                self.flood(at);
                Duration::from_millis(100)
            }
        };
        self.set_timer(at, again, HostTimer::Misbehave);
    }

    /// Announces that the host holds every NAR. A liar also has (wrong) bytes to send.
    fn claim_everything(&mut self, at: HostIndex) {
        let claimed = self.hosts[at].directory().map(|directory| {
            let announced = directory.stored_by(self.hosts[at].node);
            let all = self.content.nars.iter().map(|nar| nar.tag);
            all.filter(|tag| announced.binary_search(tag).is_err())
                .collect()
        });
        let claimed: Vec<NarTag> = claimed.unwrap_or_default();
        if self.hosts[at].behaviour == HostBehaviour::Lies {
            self.hosts[at]
                .store
                .complete
                .extend(0..self.content.nars.len());
        }
        if !claimed.is_empty() {
            let records = claimed.chunks(512).map(|tags| Record::Have(tags.to_vec()));
            self.drive_replica(at, ReplicaEvent::Local(records.collect()));
        }
    }

    fn forge(&mut self, at: HostIndex) {
        let number = self.random.below(1_000) as usize;
        match self.random.below(10) {
            // A forged path from a member without write access.
            0..=2 => {
                let path = Record::Path(self.credentials.forged_path(number));
                self.drive_replica(at, ReplicaEvent::Local(vec![path]));
            }
            // An unauthorised removal.
            3..=4 => {
                let dots = self.random_dots(at);
                let reason = RemovalReason::Quarantine;
                if !dots.is_empty() {
                    let del = Record::Remove(PathRemovalRecord { dots, reason });
                    self.drive_replica(at, ReplicaEvent::Local(vec![del]));
                }
            }
            5..=6 => {
                let segment = self.random_segment(at);
                self.gossip_to_one(at, segment);
            }
            7 => {
                let mut altered = self.random_segment(at).to_vec();
                if !altered.is_empty() {
                    let index = self.random.below(altered.len() as u64) as usize;
                    altered[index] ^= 1 << self.random.below(8);
                }
                self.gossip_to_one(at, altered.into());
            }
            8 => {
                let len = self.random.below(20_000) as usize;
                let garbage = self.random.bytes(len);
                self.gossip_to_one(at, garbage.into());
            }
            _ => {
                let garbage = self.random.bytes(64);
                if let Some(to) = self.random_peer(at) {
                    let id = 1 << 40;
                    let bytes = garbage.into();
                    self.send(at, to, HostMessage::SyncRequest { id, bytes });
                }
            }
        }
    }

    /// Sends two peers different segments with the same sequence number. Returns whether they were
    /// sent.
    fn equivocate(&mut self, at: HostIndex) -> bool {
        let Some(directory) = self.hosts[at].directory() else {
            return false;
        };
        let tip = directory.tip(self.hosts[at].node);
        let mut peers = self.hosts[at].links.keys().copied();
        let (Some(one), Some(other)) = (peers.next(), peers.next_back()) else {
            return false;
        };
        if tip.seq == 0 {
            return false;
        }
        for (to, tag) in [(one, 1), (other, 2)] {
            let segment = self.segment(at, (tip.seq + 1, tip.id), tag);
            let bytes = segment.bytes().clone();
            let id = message_id(&bytes);
            self.send_gossip(at, to, HostMessage::Gossip { id, bytes });
        }
        true
    }

    fn segment(&self, at: HostIndex, (seq, prev): (u64, SegmentId), tag: u8) -> Segment {
        let position = SegmentPosition {
            cluster: self.credentials.genesis.cluster_id(),
            seq,
            prev,
            hlc: self.hosts[at].clock.millis(self.now()).0,
        };
        let have = Record::Have(vec![NarTag::from_bytes([tag; 8])]);
        let body = have.encode().expect("a short record");
        Segment::append(&self.hosts[at].identity, position, &body).expect("a short body")
    }

    /// Appends to a restored host's own log before it has recovered its lost segments.
    pub(crate) fn write_too_early(&mut self, at: HostIndex) {
        let node = self.hosts[at].node;
        let last = self.hosts[at].last_seq(node);
        let disk = self.hosts[at].disk.as_ref();
        let Some(segment) = disk.and_then(|disk| disk.segment(node, last).ok()?) else {
            return;
        };
        let next = self.segment(at, (last + 1, segment.id()), 9);
        if let Some(disk) = self.hosts[at].disk.as_mut() {
            let appended = disk.append(node, last + 1, next.bytes().clone());
            appended.expect("memory does not fail");
        }
    }

    fn flood(&mut self, at: HostIndex) {
        for to in self.hosts[at].links.keys().copied().collect::<Vec<_>>() {
            for _ in 0..FLOOD {
                let old = self.random_segment(at);
                let id = message_id(&self.random.bytes(16));
                self.send_gossip(at, to, HostMessage::Gossip { id, bytes: old });
                let object = ChunkedNarId {
                    nar: attic_store::NarHash::of(&self.random.bytes(8)),
                    manifest: attic_p2p::ids::ManifestId::of(&[]),
                    cache: self.credentials.cache(),
                };
                let req = self.random.bits() as u32;
                self.send_frame(
                    at,
                    to,
                    Frame::HaveQuery { req, object },
                    ChunkIdentity::Junk,
                );
                let bytes = attic_p2p::reconcile::SyncRequest::Tips { groups: u64::MAX }.encode();
                self.send(at, to, HostMessage::SyncRequest { id: 1 << 41, bytes });
            }
        }
    }

    fn gossip_to_one(&mut self, at: HostIndex, bytes: Bytes) {
        if let Some(to) = self.random_peer(at) {
            let id = message_id(&bytes);
            self.send_gossip(at, to, HostMessage::Gossip { id, bytes });
        }
    }

    fn random_peer(&mut self, at: HostIndex) -> Option<HostIndex> {
        let peers = self.hosts[at].links.len() as u64;
        let chosen = self.random.bits().checked_rem(peers)?;
        self.hosts[at].links.keys().nth(chosen as usize).copied()
    }

    /// A random segment from any of the host's logs.
    fn random_segment(&mut self, at: HostIndex) -> Bytes {
        let author = self.random.below(self.hosts.len() as u64) as usize;
        let node = self.hosts[author].node;
        let Some(log) = self.hosts[at].log() else {
            return Bytes::new();
        };
        let (first, last) = log.range(node).unwrap_or((0, 0));
        let seq = first + self.random.bits() % (last - first + 1);
        log.read(node, seq).ok().flatten().unwrap_or_default()
    }

    /// The records of a random pushed path.
    fn random_dots(&mut self, at: HostIndex) -> Vec<RecordId> {
        if self.content.nars.is_empty() {
            return Vec::new();
        }
        let nar = self.random.below(self.content.nars.len() as u64) as usize;
        let cache = self.credentials.cache();
        let hash = self.content.nars[nar].hash;
        let directory = self.hosts[at].directory();
        directory.map_or(Vec::new(), |directory| directory.live_dots(cache, hash))
    }
}

/// Messages of each kind to each peer, ten times a second.
const FLOOD: usize = 8;
