//! The signed, hash-chained segments that make up a node's log.
//!
//! A segment is a short signed head and a body of records that the head names by hash. The signature thereby covers
//! everything, while two heads alone, a few hundred bytes, prove that a node wrote two different logs ([`ForkProof`]).
//!
//! **Shape**: `length of the signed head (u16, big endian) ‖ signed head ‖ body`. The body is concatenated records. In
//! a checkpoint, each is prefixed with its original position: `seq (varint) ‖ index (varint)`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{ClusterId, NodeId, RecordId};
use crate::raw_record::{RawRecord, RecordError};
use crate::signed::{Signed, SignedError, Statement, StatementSigner};

/// Longest encoding of a segment, in bytes. Only a segment with one long record comes close.
pub const SEGMENT_LEN_MAX: usize = 63 * 1024;

/// Most bytes of records in one segment that this version writes.
pub const BODY_LEN_MAX: usize = SEGMENT_LEN_MAX - 512;

/// Most segments of one checkpoint: 1 GiB of records.
pub const PARTS_MAX: u32 = 1 << 16;

/// Names a segment: BLAKE3 of its head.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SegmentId([u8; 32]);

impl SegmentId {
    /// The predecessor id of the first segment of every log in `cluster`.
    pub fn before_first(cluster: &ClusterId) -> Self {
        Self(*blake3::hash(cluster.as_bytes()).as_bytes())
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    fn from_head(head: &Signed<SegmentHead>) -> Self {
        // The signature is left out, so that one head signed twice has one id.
        let encoded = head.encode();
        let (_, statement) = encoded.split_at(SIGNATURE_LEN.min(encoded.len()));
        Self(*blake3::hash(statement).as_bytes())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentHead {
    pub version: u8,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Number of the segment, from 1, without gaps.
    pub seq: u64,
    /// The segment before it.
    pub prev: SegmentId,
    /// Hybrid logical clock: the author's time in Unix milliseconds, adjusted so that it never decreases within a log.
    pub hlc: u64,
    pub kind: SegmentKind,
    /// BLAKE3 of the body.
    pub body: [u8; 32],
}

/// How a segment's records are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentKind {
    Append,
    /// One part of a restatement of the log's live records. Once all parts are present, they
    /// replace the log before the first part.
    Checkpoint {
        /// Position of this part, from 0. Parts follow each other without other segments between.
        part: u32,
        parts: u32,
    },
}

impl SegmentKind {
    pub(crate) fn begins_checkpoint(self) -> bool {
        matches!(self, Self::Checkpoint { part: 0, .. })
    }
}

impl Statement for SegmentHead {
    const DOMAIN: &'static str = "attic-node segment 1";
    const LEN_MAX: usize = 448;
}

/// A well-formed segment. [`Segment::verify`] checks its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    head: Signed<SegmentHead>,
    id: SegmentId,
    bytes: Bytes,
    body_at: usize,
}

/// A record and its original position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentEntry<'a> {
    /// The number of the segment that first had the record. It is 0 for records that a checkpoint adds itself.
    pub seq: u64,
    /// Position in the segment.
    pub index: u16,
    pub record: RawRecord<'a>,
}

/// A segment's position in its author's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentPosition {
    pub cluster: ClusterId,
    pub seq: u64,
    /// The segment before it.
    pub prev: SegmentId,
    /// Hybrid logical clock, milliseconds.
    pub hlc: u64,
}

impl Segment {
    /// Signs new records, given in wire form, end to end.
    pub fn append(
        signer: &impl StatementSigner,
        position: SegmentPosition,
        body: &[u8],
    ) -> Result<Self, SegmentError> {
        Self::write(signer, position, SegmentKind::Append, body)
    }

    /// Signs a part of a checkpoint. `body` consists of entries from [`Segment::checkpoint_entry`].
    pub fn checkpoint(
        signer: &impl StatementSigner,
        position: SegmentPosition,
        (part, parts): (u32, u32),
        body: &[u8],
    ) -> Result<Self, SegmentError> {
        let kind = SegmentKind::Checkpoint { part, parts };
        Self::write(signer, position, kind, body)
    }

    /// Encodes a record for a checkpoint, with its original `seq` and `index`.
    pub fn checkpoint_entry(seq: u64, index: u16, record: &[u8]) -> Vec<u8> {
        let mut out = postcard::to_vec(&(seq, index)).expect("plain data");
        out.extend_from_slice(record);
        out
    }

    fn write(
        signer: &impl StatementSigner,
        position: SegmentPosition,
        kind: SegmentKind,
        body: &[u8],
    ) -> Result<Self, SegmentError> {
        let head = SegmentHead {
            version: VERSION,
            cluster: position.cluster,
            node: signer.public(),
            seq: position.seq,
            prev: position.prev,
            hlc: position.hlc,
            kind,
            body: *blake3::hash(body).as_bytes(),
        };
        let head = Signed::new(head, signer).encode();
        let head_len = u16::try_from(head.len()).map_err(|_| SegmentError::Length)?;
        let bytes = [&head_len.to_be_bytes()[..], &head, body].concat();
        Self::decode(bytes.into())
    }

    /// Reads a segment without copying it, and checks its form and the hash of its body. No signature is verified.
    pub fn decode(bytes: Bytes) -> Result<Self, SegmentError> {
        if bytes.len() > SEGMENT_LEN_MAX {
            return Err(SegmentError::Length);
        }
        let (head_len, rest) = bytes.split_first_chunk().ok_or(SegmentError::Length)?;
        let head_len = usize::from(u16::from_be_bytes(*head_len));
        let split = rest.split_at_checked(head_len);
        let (head, body) = split.ok_or(SegmentError::Length)?;
        let head = Signed::<SegmentHead>::decode(head).map_err(SegmentError::Head)?;
        check_head(head.value())?;
        if head.value().body != *blake3::hash(body).as_bytes() {
            return Err(SegmentError::Body);
        }
        let segment = Self {
            id: SegmentId::from_head(&head),
            body_at: bytes.len() - body.len(),
            head,
            bytes,
        };
        let malformed = segment.checked_entries().find_map(Result::err);
        malformed.map_or(Ok(segment), |error| Err(SegmentError::Record(error)))
    }

    pub(crate) fn decode_verified(bytes: Bytes) -> Result<Self, SegmentError> {
        let segment = Self::decode(bytes)?;
        segment.verify().map(|()| segment)
    }

    /// Checks that the author named in the head signed it.
    pub fn verify(&self) -> Result<(), SegmentError> {
        let author = &self.head.value().node;
        let outcome = self.head.verify(author);
        outcome.map(drop).map_err(|_| SegmentError::Signature)
    }

    pub fn head(&self) -> &SegmentHead {
        self.head.value()
    }

    pub fn id(&self) -> SegmentId {
        self.id
    }

    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Its records, in order.
    pub fn entries(&self) -> impl Iterator<Item = SegmentEntry<'_>> {
        // The form was checked when it was read, so no error is hidden here.
        self.checked_entries().map_while(Result::ok)
    }

    pub(crate) fn record(&self, dot: &RecordId) -> Option<RawRecord<'_>> {
        self.entries()
            .find(|entry| (entry.seq, entry.index) == (dot.seq, dot.index))
            .map(|entry| entry.record)
    }

    fn checked_entries(&self) -> impl Iterator<Item = Result<SegmentEntry<'_>, RecordError>> {
        let head = self.head();
        let mut rest = &self.bytes[self.body_at..];
        let mut indexes = 0..=u16::MAX;
        std::iter::from_fn(move || {
            // An error leaves `rest` empty, which ends the iteration.
            let bytes = std::mem::take(&mut rest);
            (!bytes.is_empty()).then(|| {
                let ((seq, index), bytes) = match head.kind {
                    SegmentKind::Append => {
                        let index = indexes.next().ok_or(RecordError::Length)?;
                        ((head.seq, index), bytes)
                    }
                    SegmentKind::Checkpoint { .. } => postcard::take_from_bytes(bytes)?,
                };
                let (record, after) = RawRecord::split_first(bytes)?;
                rest = after;
                Ok(SegmentEntry { seq, index, record })
            })
        })
    }
}

fn check_head(head: &SegmentHead) -> Result<(), SegmentError> {
    if head.version != VERSION {
        return Err(SegmentError::Version(head.version));
    }
    // The in-memory indexes of the logs store `seq` in 32 bits.
    if head.seq == 0 || head.seq > u64::from(u32::MAX) {
        return Err(SegmentError::Seq(head.seq));
    }
    // A checkpoint's first part has number `seq - part`, which must be at least 1.
    if let SegmentKind::Checkpoint { part, parts } = head.kind
        && (part >= parts || parts > PARTS_MAX || u64::from(part) >= head.seq)
    {
        return Err(SegmentError::Part);
    }
    Ok(())
}

/// Proves a *fork*, by two signed heads that no honest log can both have: either two different segments of one number,
/// or a segment and another that names a different one as its predecessor. Their author is excluded from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkProof {
    first: Signed<SegmentHead>,
    second: Signed<SegmentHead>,
}

impl ForkProof {
    /// A fork proof, if the two segments conflict.
    pub fn between(one: &Segment, other: &Segment) -> Option<Self> {
        let mut heads = [&one.head, &other.head];
        heads.sort_by_key(|head| (head.value().seq, SegmentId::from_head(head)));
        let [first, second] = heads.map(Signed::clone);
        let proof = Self { first, second };
        proof.is_contradictory().then_some(proof)
    }

    /// The node that forked its log, if the proof is valid in `cluster`.
    pub fn culprit(&self, cluster: &ClusterId) -> Option<NodeId> {
        let head = self.first.value();
        let is_valid = head.cluster == *cluster
            && self.is_contradictory()
            && self.first.verify(&head.node).is_ok()
            && self.second.verify(&head.node).is_ok();
        is_valid.then_some(head.node)
    }

    fn is_contradictory(&self) -> bool {
        let one = self.first.value();
        let two = self.second.value();
        let first_id = SegmentId::from_head(&self.first);
        let same_log = one.node == two.node && one.cluster == two.cluster;
        let is_same_position = one.seq == two.seq && first_id != SegmentId::from_head(&self.second);
        let adjacent = one.seq.checked_add(1) == Some(two.seq) && two.prev != first_id;
        same_log && (is_same_position || adjacent)
    }
}

impl SegmentEntry<'_> {
    /// The record's id, given that the segment is in the log of `node`.
    pub fn dot(&self, node: NodeId) -> RecordId {
        RecordId {
            node,
            seq: self.seq,
            index: self.index,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SegmentError {
    /// Too short or longer than [`SEGMENT_LEN_MAX`].
    #[error("length out of bounds")]
    Length,
    #[error("head: {0}")]
    Head(SignedError),
    #[error("version {0}")]
    Version(u8),
    #[error("number {0} is out of bounds")]
    Seq(u64),
    /// The checkpoint's part number or count is invalid.
    #[error("impossible part of a checkpoint")]
    Part,
    #[error("body is not the one that was signed")]
    Body,
    #[error("record: {0}")]
    Record(RecordError),
    /// Not signed by the author it names.
    #[error("bad signature")]
    Signature,
}

const VERSION: u8 = 1;
const SIGNATURE_LEN: usize = 64;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::identity::Identity;
    use crate::record::{NarTag, Record};

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

    fn position(seq: u64) -> SegmentPosition {
        SegmentPosition {
            cluster: CLUSTER,
            seq,
            prev: SegmentId::before_first(&CLUSTER),
            hlc: 1_700_000_000_000,
        }
    }

    fn have(byte: u8) -> Vec<u8> {
        let tag = NarTag::from_bytes([byte; 8]);
        Record::Have(vec![tag]).encode().unwrap()
    }

    fn sample(seq: u64, byte: u8) -> Segment {
        let body = [have(byte), have(byte + 1)].concat();
        Segment::append(&Identity::from_seed([1; 32]), position(seq), &body).unwrap()
    }

    #[test]
    fn a_segment_survives_the_wire() {
        let segment = sample(1, 5);
        let read = Segment::decode(segment.bytes().clone()).unwrap();
        assert_eq!(read, segment);
        assert_eq!(read.verify(), Ok(()));
        let indexes: Vec<_> = read
            .entries()
            .map(|entry| (entry.seq, entry.index))
            .collect();
        assert_eq!(indexes, [(1, 0), (1, 1)]);
        let overhead = segment.bytes().len() - 2 * have(5).len();
        assert!(overhead <= 200, "{overhead} bytes of head");
    }

    #[test]
    fn a_checkpoint_keeps_the_original_positions() {
        let signer = Identity::from_seed([1; 32]);
        let body = [
            Segment::checkpoint_entry(3, 7, &have(1)),
            Segment::checkpoint_entry(900, 0, &have(2)),
        ]
        .concat();
        let segment = Segment::checkpoint(&signer, position(1000), (0, 2), &body).unwrap();
        let positions: Vec<_> = segment.entries().map(|e| (e.seq, e.index)).collect();
        assert_eq!(positions, [(3, 7), (900, 0)]);
        for parts in [(2, 2), (0, 0), (0, PARTS_MAX + 1)] {
            let outcome = Segment::checkpoint(&signer, position(1000), parts, &body);
            assert_eq!(outcome, Err(SegmentError::Part));
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let bytes = sample(1, 5).bytes().to_vec();
        for bit in 0..bytes.len() * 8 {
            let mut bent = bytes.clone();
            bent[bit / 8] ^= 1 << (bit % 8);
            let outcome = Segment::decode(bent.into()).and_then(|segment| segment.verify());
            assert!(outcome.is_err(), "bit {bit}");
        }
    }

    #[test]
    fn two_segments_of_one_number_prove_a_fork() {
        let culprit = Identity::from_seed([1; 32]).node_id();
        let proof = ForkProof::between(&sample(4, 1), &sample(4, 2)).unwrap();
        assert_eq!(proof.culprit(&CLUSTER), Some(culprit));
        assert_eq!(proof.culprit(&ClusterId::from_bytes([2; 16])), None);
        let mirrored = ForkProof::between(&sample(4, 2), &sample(4, 1));
        assert_eq!(
            mirrored,
            Some(proof),
            "the proof is independent of the order"
        );
        assert_eq!(ForkProof::between(&sample(4, 1), &sample(4, 1)), None);
        assert_eq!(ForkProof::between(&sample(4, 1), &sample(6, 1)), None);
    }

    #[test]
    fn a_segment_on_another_predecessor_proves_a_fork() {
        let one = sample(4, 1);
        let two = sample(5, 1);
        assert!(ForkProof::between(&two, &one).is_some());
        let signer = Identity::from_seed([1; 32]);
        let next = SegmentPosition {
            prev: one.id(),
            ..position(5)
        };
        let honest = Segment::append(&signer, next, &have(1)).unwrap();
        assert_eq!(ForkProof::between(&one, &honest), None);
    }

    #[test]
    fn a_proof_needs_the_culprits_signatures() {
        let liar = Identity::from_seed([2; 32]);
        let victim = Identity::from_seed([1; 32]).node_id();
        let mut heads = [sample(4, 1), sample(4, 2)].map(|s| s.head().clone());
        for head in &mut heads {
            head.node = victim;
        }
        let [first, second] = heads.map(|head| Signed::new(head, &liar));
        let proof = ForkProof { first, second };
        assert_eq!(proof.culprit(&CLUSTER), None);
    }

    proptest! {
        #[test]
        fn decode_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
            let _ = Segment::decode(bytes.into());
        }

        #[test]
        fn a_cut_segment_is_refused(cut in 0usize..400) {
            let bytes = sample(1, 5).bytes().clone();
            prop_assume!(cut < bytes.len());
            prop_assert!(Segment::decode(bytes.slice(..cut)).is_err());
        }
    }
}
