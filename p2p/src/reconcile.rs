//! The messages with which two nodes find and fetch each other's missing log segments.
//!
//! Logs have no gaps, so their tips describe all that a node has. A sync has three steps, each one request and one
//! response of bounded length:
//!
//! 1. [`SyncRequest::Hello`] sends a hash of all tips. If the peer's hash is equal, the sync is done. Otherwise the
//!    reply has one hash for each of 64 groups of nodes.
//! 2. [`SyncRequest::Tips`] requests the tips in the groups that differ.
//! 3. [`SyncRequest::Pull`] requests the missing segments, as often as needed.
//!
//! Nodes with equal tips have equal logs, and should have folded equal directories from them. They occasionally verify
//! this with [`SyncRequest::Shards`].
//!
//! Data flows only to the requester, so a node that receives a differing hello starts its own sync. Tips include the
//! hash of the last segment, which detects a fork even at equal lengths.
//!
//! **Shape**: version, then postcard.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::directory::LogTip;
use crate::ids::NodeId;
use crate::segment::SEGMENT_LEN_MAX;

/// Longest request, in bytes.
pub const REQUEST_LEN_MAX: usize = 64 * 1024;

/// Longest response, in bytes.
pub const RESPONSE_LEN_MAX: usize = 512 * 1024;

/// The number of groups into which the logs are divided, by their author's id.
pub const GROUPS: usize = 64;

/// Most ranges of segments in one request.
pub const RANGES_MAX: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncRequest {
    /// Compares summaries.
    Hello {
        /// The hash of the requester's log tips, see [`TipHashes`].
        summary: u64,
        /// Whether the responder may start a sync in return.
        sync_back: bool,
    },
    /// Requests the tips of the logs in these groups: bit `n` for group `n`.
    Tips {
        /// One bit for each group.
        groups: u64,
    },
    /// Requests these segments, as many as fit into a response.
    Pull {
        /// In order of urgency.
        ranges: Vec<SegmentRange>,
    },
    /// Requests digests of the directory, [`SHARDS_PER_REQUEST`] shards at a time.
    Shards {
        /// The hash of all log tips. States are comparable only if it matches.
        summary: u64,
        /// The [version of the rules](crate::directory::FOLD_VERSION) that derive the state. It must match too.
        fold_version: u64,
        /// The first shard, a multiple of [`SHARDS_PER_REQUEST`].
        first: u8,
    },
}

/// Shard digests per request.
pub const SHARDS_PER_REQUEST: u8 = 8;

/// Segments of one log, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRange {
    pub node: NodeId,
    /// The first segment requested. If the responder has compacted it away, the response starts at the next it has.
    pub from: u64,
    /// The last segment requested.
    pub to: u64,
}

impl SegmentRange {
    pub(crate) fn single(node: NodeId, seq: u64) -> Self {
        Self {
            node,
            from: seq,
            to: seq,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncResponse {
    /// To [`SyncRequest::Hello`].
    Hello {
        /// The last segment that the responder has of the requester's own log, which may have lost some.
        yours: u64,
        /// A hash of each group; `None` if the summaries match.
        groups: Option<Vec<u64>>,
        /// Whether the responder has never caught up with its cluster. One more byte at the end,
        /// which older versions ignore.
        is_joining: bool,
    },
    /// To [`SyncRequest::Tips`].
    Tips {
        tips: Vec<AbbreviatedTip>,
        /// The groups that did not fit, and must be requested again.
        left: u64,
    },
    /// To [`SyncRequest::Pull`]: segments in wire form. Fewer than requested if they do not fit or are missing.
    Segments(Vec<Bytes>),
    /// To [`SyncRequest::Shards`]: the requested digests, or `None` if the two states cannot be compared now.
    Shards(Option<Vec<u64>>),
}

/// An abbreviated log tip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbbreviatedTip {
    pub node: NodeId,
    /// Number of its last segment.
    pub seq: u64,
    /// A prefix of that segment's id. Equal numbers with different ids indicate a fork.
    pub id: [u8; 8],
}

impl From<&LogTip> for AbbreviatedTip {
    fn from(tip: &LogTip) -> Self {
        let id = tip.id.as_bytes().first_chunk().expect("8 of 32 bytes");
        Self {
            node: tip.node,
            seq: tip.seq,
            id: *id,
        }
    }
}

/// Hashes of the tips of all logs, by group and in total.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TipHashes {
    pub all: u64,
    pub groups: [u64; GROUPS],
}

impl TipHashes {
    /// Summarises `tips`, which must be sorted by node.
    pub fn from_tips(tips: &[LogTip]) -> Self {
        let mut hashers = vec![blake3::Hasher::new(); GROUPS];
        for tip in tips {
            let hasher = &mut hashers[group_index(&tip.node)];
            hasher.update(tip.node.as_bytes());
            hasher.update(&tip.seq.to_le_bytes());
            hasher.update(tip.id.as_bytes());
        }
        let mut groups = [0; GROUPS];
        let mut all = blake3::Hasher::new();
        for (sum, hasher) in groups.iter_mut().zip(&hashers) {
            *sum = first_u64(hasher);
            all.update(&sum.to_le_bytes());
        }
        let all = first_u64(&all);
        Self { all, groups }
    }

    /// The groups that differ from `others`, as a mask for [`SyncRequest::Tips`].
    pub fn differing_groups(&self, others: &[u64]) -> u64 {
        let pairs = self.groups.iter().zip(others).enumerate();
        let differing = pairs.filter(|(_, (mine, other))| mine != other);
        differing.fold(0, |bits, (group, _)| bits | 1 << group)
    }
}

/// The tips of the logs in `groups`, as many as fit into a response, and the groups that are left over.
pub(crate) fn tips_in_groups(tips: &[LogTip], groups: u64) -> (Vec<AbbreviatedTip>, u64) {
    let mut found = Vec::new();
    let mut left = 0;
    for number in (0..GROUPS).filter(|number| groups & 1 << number != 0) {
        let of_group = tips.iter().filter(|tip| group_index(&tip.node) == number);
        let before = found.len();
        found.extend(of_group.map(AbbreviatedTip::from));
        // A single group always fits: there are at most 2^19 nodes, 8,192 to a group.
        if before > 0 && found.len() > TIPS_MAX {
            found.truncate(before);
            left |= 1 << number;
        }
    }
    found.truncate(TIPS_MAX);
    (found, left)
}

/// The group of `node`, as a mask for [`SyncRequest::Tips`].
pub fn group_mask(node: &NodeId) -> u64 {
    1 << group_index(node)
}

fn group_index(node: &NodeId) -> usize {
    // The last byte of a key has a sign bit in it; the first is uniform.
    usize::from(node.as_bytes()[0]) % GROUPS
}

fn first_u64(hasher: &blake3::Hasher) -> u64 {
    let hash = hasher.finalize();
    let first = hash.as_bytes().first_chunk().expect("8 of 32 bytes");
    u64::from_le_bytes(*first)
}

impl SyncRequest {
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        postcard::to_extend(self, &mut out).expect("plain data");
        out.into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, SyncMessageError> {
        let (request, _) = postcard::take_from_bytes(payload(bytes, REQUEST_LEN_MAX)?)?;
        match &request {
            Self::Pull { ranges } if ranges.len() > RANGES_MAX => Err(SyncMessageError::Length),
            Self::Shards { first, .. } if first % SHARDS_PER_REQUEST != 0 => {
                Err(SyncMessageError::Malformed)
            }
            Self::Pull { .. } | Self::Hello { .. } | Self::Tips { .. } | Self::Shards { .. } => {
                Ok(request)
            }
        }
    }
}

/// The part of a [`SyncResponse`] that postcard encodes. It has only the lengths of the segments, which follow it.
#[derive(Serialize, Deserialize)]
enum ResponseHead {
    Hello(u64, Option<Vec<u64>>),
    Tips(Vec<AbbreviatedTip>, u64),
    Segments(Vec<u16>),
    Shards(Option<Vec<u64>>),
}

impl SyncResponse {
    pub fn encode(&self) -> Bytes {
        let len = |segment: &Bytes| segment.len() as u16;
        let head = match self {
            Self::Hello { yours, groups, .. } => ResponseHead::Hello(*yours, groups.clone()),
            Self::Tips { tips, left } => ResponseHead::Tips(tips.clone(), *left),
            Self::Segments(segments) => ResponseHead::Segments(segments.iter().map(len).collect()),
            Self::Shards(digests) => ResponseHead::Shards(digests.clone()),
        };
        let mut out = vec![VERSION];
        postcard::to_extend(&head, &mut out).expect("plain data");
        match self {
            Self::Hello { is_joining, .. } if *is_joining => out.push(JOINING),
            Self::Segments(segments) => {
                for segment in segments {
                    out.extend_from_slice(segment);
                }
            }
            Self::Hello { .. } | Self::Tips { .. } | Self::Shards(_) => {}
        }
        out.into()
    }

    /// Reads a response; segments are slices of it.
    pub fn decode(bytes: &Bytes) -> Result<Self, SyncMessageError> {
        let (head, rest) = postcard::take_from_bytes(payload(bytes, RESPONSE_LEN_MAX)?)?;
        let exactly = |len: usize, hashes: Option<Vec<u64>>| match hashes {
            Some(hashes) if hashes.len() != len => Err(SyncMessageError::Malformed),
            hashes => Ok(hashes),
        };
        Ok(match head {
            ResponseHead::Hello(yours, groups) => Self::Hello {
                yours,
                groups: exactly(GROUPS, groups)?,
                is_joining: rest.first() == Some(&JOINING),
            },
            ResponseHead::Tips(tips, left) => Self::Tips { tips, left },
            ResponseHead::Shards(digests) => {
                Self::Shards(exactly(SHARDS_PER_REQUEST.into(), digests)?)
            }
            ResponseHead::Segments(lens) => {
                Self::Segments(split_segments(bytes.slice_ref(rest), &lens)?)
            }
        })
    }
}

fn split_segments(mut bytes: Bytes, lengths: &[u16]) -> Result<Vec<Bytes>, SyncMessageError> {
    let mut segments = Vec::new();
    for length in lengths {
        let length = usize::from(*length);
        if length > SEGMENT_LEN_MAX || length > bytes.len() {
            return Err(SyncMessageError::Length);
        }
        segments.push(bytes.split_to(length));
    }
    Ok(segments)
}

/// The bytes after the version.
fn payload(bytes: &[u8], len_max: usize) -> Result<&[u8], SyncMessageError> {
    if bytes.len() > len_max {
        return Err(SyncMessageError::Length);
    }
    match bytes.split_first() {
        Some((&VERSION, rest)) => Ok(rest),
        Some((version, _)) => Err(SyncMessageError::Version(*version)),
        None => Err(SyncMessageError::Length),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SyncMessageError {
    /// Empty, or longer than its bound.
    #[error("message length out of bounds")]
    Length,
    #[error("unsupported message version {0}")]
    Version(u8),
    #[error("message is malformed")]
    Malformed,
}

impl<Pop, Finalize> From<postcard::DeserializerError<Pop, Finalize>> for SyncMessageError {
    fn from(_: postcard::DeserializerError<Pop, Finalize>) -> Self {
        Self::Malformed
    }
}

const VERSION: u8 = 1;
const JOINING: u8 = 1;

/// The most tips in a response. Each takes at most 50 bytes.
const TIPS_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::ClusterId;
    use crate::segment::SegmentId;

    fn tip(node: u16, seq: u64) -> LogTip {
        let id = SegmentId::before_first(&ClusterId::from_bytes([seq as u8; 16]));
        let mut bytes = [0; 32];
        bytes[..2].copy_from_slice(&node.to_be_bytes());
        let node = NodeId::from_bytes(bytes);
        LogTip { node, seq, id }
    }

    #[test]
    fn messages_survive_the_wire() {
        let node = NodeId::from_bytes([1; 32]);
        for request in [
            SyncRequest::Hello {
                summary: 7,
                sync_back: true,
            },
            SyncRequest::Tips { groups: 5 },
            SyncRequest::Pull {
                ranges: vec![SegmentRange {
                    node,
                    from: 1,
                    to: u64::MAX,
                }],
            },
            SyncRequest::Shards {
                summary: 1,
                fold_version: 2,
                first: 248,
            },
        ] {
            assert_eq!(SyncRequest::decode(&request.encode()), Ok(request));
        }
        for response in [
            SyncResponse::Hello {
                yours: 3,
                groups: Some(vec![1; GROUPS]),
                is_joining: false,
            },
            SyncResponse::Hello {
                yours: 3,
                groups: None,
                is_joining: true,
            },
            SyncResponse::Tips {
                tips: vec![AbbreviatedTip::from(&tip(1, 2))],
                left: 9,
            },
            SyncResponse::Segments(vec![Bytes::from_static(b"abc"), Bytes::new()]),
            SyncResponse::Shards(None),
            SyncResponse::Shards(Some(vec![u64::MAX; SHARDS_PER_REQUEST.into()])),
        ] {
            assert_eq!(SyncResponse::decode(&response.encode()), Ok(response));
        }
    }

    #[test]
    fn a_difference_shows_in_its_group_alone() {
        let mut tips: Vec<LogTip> = (0..1000).map(|node| tip(node * 64, 1)).collect();
        let before = TipHashes::from_tips(&tips);
        assert_eq!(
            before.differing_groups(&TipHashes::from_tips(&tips).groups),
            0
        );
        tips[500].seq += 1;
        let after = TipHashes::from_tips(&tips);
        assert_ne!(before.all, after.all);
        let differing = before.differing_groups(&after.groups);
        assert_eq!(differing.count_ones(), 1);
        let (found, left) = tips_in_groups(&tips, differing);
        assert!(found.contains(&AbbreviatedTip::from(&tips[500])));
        assert_eq!(left, 0);
    }

    #[test]
    fn to_find_one_difference_among_200_nodes_takes_less_than_2700_bytes() {
        let tips: Vec<LogTip> = (0..200).map(|node| tip(node * 327, 1_000_000)).collect();
        let mut other = tips.clone();
        other[7].seq += 1;
        let mine = TipHashes::from_tips(&tips);
        let theirs = TipHashes::from_tips(&other);
        let hello = SyncRequest::Hello {
            summary: mine.all,
            sync_back: true,
        };
        let groups = Some(theirs.groups.to_vec());
        let welcome = SyncResponse::Hello {
            yours: 1,
            groups,
            is_joining: false,
        };
        let groups = mine.differing_groups(&theirs.groups);
        let (tips, left) = tips_in_groups(&other, groups);
        let response = SyncResponse::Tips { tips, left };
        let sent = hello.encode().len() + SyncRequest::Tips { groups }.encode().len();
        let received = welcome.encode().len() + response.encode().len();
        assert!(sent + received <= 2700, "{} bytes", sent + received);
    }

    #[test]
    fn many_log_ends_come_in_portions() {
        let tips: Vec<LogTip> = (0..u16::MAX).map(|node| tip(node, 1 << 31)).collect();
        let mut groups = u64::MAX;
        let mut seen = 0;
        while groups != 0 {
            let (tips, left) = tips_in_groups(&tips, groups);
            seen += tips.len();
            assert!(left.count_ones() < groups.count_ones());
            let response = SyncResponse::Tips { tips, left };
            assert!(response.encode().len() <= RESPONSE_LEN_MAX);
            groups = left;
        }
        assert_eq!(seen, tips.len());
    }

    proptest! {
        #[test]
        fn decode_never_panics(kind in 0u8..5, bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let bytes = Bytes::from([&[VERSION, kind][..], &bytes].concat());
            let _ = SyncRequest::decode(&bytes);
            let _ = SyncResponse::decode(&bytes);
        }
    }
}
