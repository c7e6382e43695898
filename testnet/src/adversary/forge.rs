//! Forges log segments that honest nodes must reject.

use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, ManifestId};
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::record::{NarTag, PathRecord, Record};
use attic_p2p::replica::Replica;
use attic_p2p::segment::{Segment, SegmentHead, SegmentId, SegmentPosition};
use attic_p2p::signed::Signed;
use attic_store::NarHash;
use bytes::Bytes;

use super::mode::AdversaryMode;

/// Generates distinct forged segments.
pub(super) struct SegmentForger {
    identity: Identity,
    cluster: ClusterId,
    made: u64,
}

impl SegmentForger {
    pub(super) fn new(identity: Identity, cluster: ClusterId) -> SegmentForger {
        SegmentForger {
            identity,
            cluster,
            made: 0,
        }
    }

    /// The next segment for `mode`, if that mode forges segments.
    pub(super) fn segment(
        &mut self,
        mode: AdversaryMode,
        replica: &Replica<MemoryLog>,
    ) -> Option<Bytes> {
        self.made += 1;
        match mode {
            AdversaryMode::GarbageGossip => Some(self.made.to_be_bytes().repeat(40).into()),
            AdversaryMode::ForgedGossip => self.impersonating_segment(replica),
            AdversaryMode::StrangerGossip => self.non_member_segment(),
            AdversaryMode::Rollback => Some(self.append(&self.identity, 1)?.bytes().clone()),
            _ => None,
        }
    }

    /// Validly signed segments with sequence numbers far ahead.
    pub(super) fn flood(&mut self, count: usize) -> Vec<Bytes> {
        let segment = |_| {
            self.made += 1;
            let segment = self.append(&self.identity, 1_000_000 + self.made);
            segment.map(|segment| segment.bytes().clone())
        };
        (0..count).filter_map(segment).collect()
    }

    /// A record that announces new, made-up NARs.
    pub(super) fn have_record(&mut self) -> Record {
        let tag = |number: u64| NarTag::of(&NarHash::of(&number.to_be_bytes()));
        let from = self.made;
        self.made += NARS_PER_RECORD;
        Record::Have((from..self.made).map(tag).collect())
    }

    /// An existing path with different, unsigned contents.
    pub(super) fn path(&mut self, replica: &Replica<MemoryLog>) -> Option<Record> {
        self.made += 1;
        let directory = replica.directory();
        let cache = directory.caches().into_iter().next()?.id;
        let hash = *directory.paths(cache, None, 1).first()?;
        let known = directory.path(replica.log(), cache, hash).ok()?;
        let mut record: PathRecord = known?.1;
        record.info.nar_hash = NarHash::from_bytes([self.made as u8; 32]);
        record.manifest = ManifestId::of(&self.made.to_be_bytes());
        Some(Record::Path(record))
    }

    fn impersonating_segment(&self, replica: &Replica<MemoryLog>) -> Option<Bytes> {
        let me = self.identity.node_id();
        let victim = replica.log().nodes().into_iter().find(|node| *node != me)?;
        let tip = replica.directory().tip(victim);
        let honest = self.append(&self.identity, tip.seq + 1)?;
        let head = SegmentHead {
            node: victim,
            prev: tip.id,
            ..honest.head().clone()
        };
        let signed = Signed::new(head, &self.identity).encode();
        let body = self.body();
        let len = u16::try_from(signed.len()).ok()?;
        Some([&len.to_be_bytes()[..], &signed, &body].concat().into())
    }

    fn non_member_segment(&self) -> Option<Bytes> {
        let [low, high, ..] = self.made.to_le_bytes();
        let mut seed = [0x5a; 32];
        seed[..2].copy_from_slice(&[low, high]);
        Some(self.append(&Identity::from_seed(seed), 1)?.bytes().clone())
    }

    fn append(&self, author: &Identity, seq: u64) -> Option<Segment> {
        let position = SegmentPosition {
            cluster: self.cluster,
            seq,
            prev: SegmentId::before_first(&self.cluster),
            hlc: self.made,
        };
        Segment::append(author, position, &self.body()).ok()
    }

    fn body(&self) -> Vec<u8> {
        let tag = NarTag::from_bytes(self.made.to_be_bytes());
        Record::Have(vec![tag]).encode().expect("a short record")
    }
}

/// NAR tags per record: 4 KiB.
const NARS_PER_RECORD: u64 = 512;
