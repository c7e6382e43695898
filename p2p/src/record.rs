//! The records that nodes publish in their logs. A record alone proves nothing: the [`Directory`] decides whether it
//! counts.
//!
//! **Shape**: `kind (1 byte) ‖ length (varint) ‖ body`. The body is postcard, with trailing bytes allowed for fields of
//! newer releases. Records are stored and forwarded byte for byte. Unknown or unreadable records are kept but ignored.
//!
//! # Adding a kind of record
//!
//! Logs are signed, and a bucket's journals keep them for good. So every later release has to read a kind that was once
//! released. Files are below `p2p/src/`.
//!
//! 1. Add a variant to [`Record`], with the next unused number in `kind`, and decode it. Add its bytes to
//!    `p2p/tests/it/golden.rs`.
//! 2. The compiler then asks for each decision: its effect and whether it may be encrypted (`directory/fold.rs`),
//!    whether a checkpoint keeps it (`directory/live.rs`), whether it may use a log's reserve (`replica.rs`), and
//!    whether a former member's log may go with it (`directory/ended_jobs.rs`).
//! 3. If it adds state to the directory, clear that in `clear_authors`, and add it to `directory/digest.rs`. If the
//!    same logs now fold to different rows, raise `FOLD_VERSION`, or members of the two releases report each other as
//!    misbehaving.
//! 4. If it names a record of another log, add it to `log_dependencies` and `may_publish`.
//! 5. List it in `docs/design/protocol.md`. Members of earlier releases pass it on, but ignore it. Write no second
//!    record for them. If all members must act on it, the changelog tells operators to upgrade them first.
//!
//! [`Directory`]: crate::directory::Directory

use std::collections::BTreeSet;
use std::ops::Not;

use attic_store::record::default_if_absent;
use attic_store::{NarHash, StorePath, StorePathHash, byte_accessors};
use serde::{Deserialize, Serialize};

use crate::ids::{CacheId, NodeId, RecordId};
use crate::membership::admin_note::AdminNote;
use crate::membership::certificate::Certificate;
use crate::membership::ended_jobs::EndedJobs;
use crate::membership::revocation::Revocation;
use crate::membership::rights::MemberRights;
use crate::membership::time::UnixTime;
use crate::segment::ForkProof;
use crate::signed::Signed;

pub use crate::raw_record::{RECORD_LEN_MAX, RawRecord, RecordError};
pub use crate::record::cache::{
    CacheConfig, CacheFlag, CacheGenesis, CacheRight, KeyGrant, RequiredSigners, SkippedSigners,
};
pub use crate::record::contact::{MemberContact, RelayHubReason};
pub use crate::record::key_history::KeyPeriod;
pub use crate::record::path::{OriginalPush, PathRecord};
pub use crate::record::presence::{CopyPolicy, MemberAbilities, MemberPresence};
pub use crate::record::signature_notes::{AddedPathSignatures, SignatureNotes};

mod cache;
mod contact;
mod key_history;
mod merge;
mod part;
mod path;
mod presence;
mod signature_notes;

/// One entry of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A membership certificate. Every log begins with its author's certificate.
    Member(Signed<Certificate>),
    /// Revokes a member, an invitation or a cache.
    Revoke(Signed<Revocation>),
    Cache(Signed<CacheConfig>),
    /// Gives a node the key with which it reads, or signs for, a cache.
    Grant(Signed<KeyGrant>),
    /// Publishes a path in a cache, replacing the author's earlier record for that path.
    Path(PathRecord),
    /// The author stores these NARs completely.
    Have(Vec<NarTag>),
    /// The author no longer stores these NARs.
    Release(Vec<NarTag>),
    /// Paths that clients have read, which postpones their expiry.
    Touch(TouchRecord),
    Pin(Pin),
    Unpin(Vec<RecordId>),
    /// Paths that are removed: exactly these records, which the author has seen.
    Remove(PathRemovalRecord),
    Sealed(SealedRecord),
    /// Proof that a node forked its log, which excludes it from the cluster.
    Fork(ForkProof),
    /// In a checkpoint: the positions up to which its author had folded other logs.
    DependsOn(Vec<LogPosition>),
    /// The author left the cluster and is not a member until it publishes a certificate again.
    Left(DepartureRecord),
    /// A keeper verified that the bucket has the data of these records, which are paths or backups of cache keys. They
    /// thus survive the loss of all nodes.
    Durable(Vec<RecordId>),
    RevokedTokens(Vec<RevokedToken>),
    /// A part of a path record that is too long for one record, see [`PathRecord::into_records`].
    PathPart(PathPart),
    Rights(Signed<MemberRights>),
    /// Keeps paths that were removed on request from coming back. Unlike `Remove`, it names paths, and it outlasts it.
    Tombstones(TombstoneRecord),
    /// New signatures for paths that are published already.
    Notes(SignatureNotes),
    /// The author promises to keep these paths until it withdraws. Only such copies count towards the wanted number.
    Promise(PromiseRecord),
    /// The author no longer promises to keep these paths.
    Withdraw(PromiseRecord),
    /// Where the author can be dialed.
    Contact(MemberContact),
    /// The author's daily heartbeat. Releases that predate promises write none.
    Presence(MemberPresence),
    /// A build log or a realisation that goes with a path.
    Attachment(Attachment),
    /// Drops the logs of ended CI jobs. The author has copied their live records.
    Forget(Signed<EndedJobs>),
    AdminNote(Signed<AdminNote>),
    /// A record of a newer release, kept as it is.
    Unknown {
        kind: u8,
        body: Box<[u8]>,
    },
}

/// The first 8 bytes of a NAR's hash. Collisions can be crafted, so it is only a hint for finding who stores the NAR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NarTag([u8; 8]);

impl NarTag {
    pub fn of(hash: &NarHash) -> Self {
        let prefix = hash.as_bytes().first_chunk().expect("8 of 32 bytes");
        Self(*prefix)
    }
}

byte_accessors!(NarTag, 8);

/// Identifies a path's version in its cache. Only a writer can craft a collision, and it may remove the path anyway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VersionTag(pub(crate) NarTag);

impl VersionTag {
    pub fn new(hash: &StorePathHash, nar: NarTag) -> Self {
        let mut bytes = nar.0;
        for (at, byte) in hash.as_bytes().iter().enumerate() {
            // The multiplication keeps equal bytes of the hash part from cancelling out.
            bytes[at % 8] = bytes[at % 8].wrapping_mul(31).wrapping_add(*byte);
        }
        Self(NarTag(bytes))
    }
}

/// Paths of a cache that a member promises to keep, or no longer does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromiseRecord {
    pub cache: CacheId,
    pub versions: Vec<VersionTag>,
}

/// A build log or a realisation of a path. The record has the hash of its bytes, so any member may serve them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub cache: CacheId,
    pub path: StorePathHash,
    /// Its URL below the cache, such as `log/….drv`.
    pub key: String,
    /// Its length in bytes.
    pub len: u64,
    /// The BLAKE3 hash of its bytes.
    pub digest: [u8; 32],
}

impl Attachment {
    /// Whether these are its bytes.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        bytes.len() as u64 == self.len && blake3::hash(bytes) == self.digest
    }
}

/// Paths of a cache that were removed on request. They stay removed: no push from up to `at` may be published again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TombstoneRecord {
    pub cache: CacheId,
    pub reason: RemovalReason,
    /// The time of the removal, or of the latest push known to its author if that is later.
    pub at: UnixTime,
    pub paths: Vec<StorePathHash>,
    /// The path versions that a quarantine covers, as far as its author knew them, and the
    /// [marks](crate::quarantine) of those that may be built again. On the wire they follow the other fields.
    #[serde(skip)]
    pub versions: Vec<(StorePathHash, NarTag)>,
    /// On the wire they follow `versions`.
    #[serde(skip)]
    pub marks: RemovalMarks,
}

/// What the remover of a path knew about it. Removals before 0.11.0, and quarantines, have no mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RemovalMarks {
    /// No remaining path or pin needed it. If that was wrong, it [returns](crate::directory::returns::find_needed).
    pub is_unneeded: bool,
    /// No upstream had signed it, so Nix cannot fetch its referrers without it.
    pub is_sole_source: bool,
}

impl TombstoneRecord {
    fn encode(&self) -> Vec<u8> {
        let mut body = to_postcard(self);
        if self.marks != RemovalMarks::default() {
            body.extend(to_postcard(&(&self.versions, self.marks)));
        } else if !self.versions.is_empty() {
            body.extend(to_postcard(&self.versions));
        }
        body
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (mut tombstones, rest): (Self, _) = postcard::take_from_bytes(body).ok()?;
        // Unreadable trailing bytes are ignored, since all releases must obey the removal.
        let (versions, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        tombstones.versions = versions;
        tombstones.marks = read(rest).unwrap_or_default();
        Some(tombstones)
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&StorePathHash) -> bool) {
        self.paths.retain(keep);
        let kept: BTreeSet<&StorePathHash> = self.paths.iter().collect();
        self.versions.retain(|(hash, _)| kept.contains(hash));
    }
}

/// Paths of a cache that were read in one hour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TouchRecord {
    pub cache: CacheId,
    /// Hours since 1970.
    pub hour: u32,
    /// The paths that were read.
    pub paths: Vec<PathTag>,
}

/// Names a path among those of its cache: the first 8 bytes of its hash part.
///
/// A [`TouchRecord`] applies to all paths with the tag. A collision only delays expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PathTag([u8; 8]);

impl PathTag {
    pub fn of(hash: &StorePathHash) -> Self {
        let prefix = hash.as_bytes().first_chunk().expect("8 of 20 bytes");
        Self(*prefix)
    }
}

/// A part of an encoded [`PathRecord`] that is too long for one record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathPart {
    /// Its position among the parts of the path, from 0.
    pub index: u8,
    /// The part's bytes.
    pub bytes: Vec<u8>,
}

/// Revokes one token, or all tokens issued to a subject up to a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedToken {
    /// Identifies the token or subject without revealing it.
    pub mark: [u8; 16],
    pub at: UnixTime,
}

/// Announces that the record's author left the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartureRecord {
    /// The time of leaving. Informational only.
    pub at: UnixTime,
}

/// A name for a path, which protects it from expiry and eviction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub cache: CacheId,
    pub name: String,
    /// The path to keep, with its closure.
    pub path: StorePath,
    /// How many of the newest pins of this name stay.
    pub keep: u32,
    /// The creation time, used for display and to find the newest pins.
    pub created_at: UnixTime,
    /// Whether the cache's readers may look it up. Encoded only if set; older releases do not read it.
    #[serde(
        deserialize_with = "default_if_absent",
        skip_serializing_if = "Not::not"
    )]
    pub published: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathRemovalRecord {
    pub dots: Vec<RecordId>,
    pub reason: RemovalReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RemovalReason {
    /// Past the retention period, as far as the author knew. A node that knows of a later use republishes the path.
    Expired,
    /// Removed on request.
    Removed,
    /// The path is faulty.
    Quarantine,
}

/// A record of a private cache, encrypted with the key of `epoch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedRecord {
    /// The cache whose key opens it.
    pub cache: CacheId,
    pub epoch: u32,
    /// Differs for every record under one key.
    pub nonce: [u8; 24],
    /// The record in its wire form, encrypted.
    pub ciphertext: Vec<u8>,
}

/// A position in one node's log, given as the last segment that is included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    pub node: NodeId,
    /// Number of its last segment.
    pub seq: u64,
}

impl Record {
    /// The wire form.
    ///
    /// **Errors**: [`RecordError::Length`] when it does not fit a segment.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        let (kind, body) = self.kind_and_body();
        if body.len() > RECORD_LEN_MAX {
            return Err(RecordError::Length);
        }
        Ok(RawRecord { kind, body: &body }.encode())
    }

    /// Reads one record that fills `bytes`. An unreadable body is not an error, see [`RawRecord::decode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let (raw, rest) = RawRecord::split_first(bytes)?;
        if !rest.is_empty() {
            return Err(RecordError::Malformed);
        }
        Ok(raw.decode())
    }

    /// The number of its kind. Costs as much as encoding the record.
    pub fn kind(&self) -> u8 {
        self.kind_and_body().0
    }

    fn kind_and_body(&self) -> (u8, Vec<u8>) {
        match self {
            Self::Member(signed) => (kind::MEMBER, signed.encode()),
            Self::Revoke(signed) => (kind::REVOKE, signed.encode()),
            Self::Cache(signed) => (kind::CACHE, signed.encode()),
            Self::Grant(signed) => (kind::GRANT, signed.encode()),
            Self::Path(path) => (kind::PATH, path.encode()),
            Self::Have(tags) => (kind::HAVE, to_postcard(tags)),
            Self::Release(tags) => (kind::RELEASE, to_postcard(tags)),
            Self::Touch(touch) => (kind::TOUCH, to_postcard(touch)),
            Self::Pin(pin) => (kind::PIN, to_postcard(pin)),
            Self::Unpin(dots) => (kind::UNPIN, to_postcard(&group_by_node(dots))),
            Self::Remove(removal) => {
                let body = (group_by_node(&removal.dots), removal.reason);
                (kind::REMOVE, to_postcard(&body))
            }
            Self::Sealed(sealed) => (kind::SEALED, to_postcard(sealed)),
            Self::Fork(proof) => (kind::FORK, to_postcard(proof)),
            Self::DependsOn(frontiers) => (kind::DEPENDS_ON, to_postcard(frontiers)),
            Self::Left(left) => (kind::LEFT, to_postcard(left)),
            Self::Durable(dots) => (kind::DURABLE, to_postcard(&group_by_node(dots))),
            Self::RevokedTokens(tokens) => (kind::REVOKED_TOKENS, to_postcard(tokens)),
            Self::PathPart(part) => (kind::PATH_PART, to_postcard(part)),
            Self::Rights(signed) => (kind::RIGHTS, signed.encode()),
            Self::Tombstones(tombstones) => (kind::TOMBSTONES, tombstones.encode()),
            Self::Notes(notes) => (kind::NOTES, notes.encode()),
            Self::Promise(promises) => (kind::PROMISE, to_postcard(promises)),
            Self::Withdraw(promises) => (kind::WITHDRAW, to_postcard(promises)),
            Self::Contact(contact) => (kind::CONTACT, contact.encode()),
            Self::Presence(presence) => (kind::PRESENCE, presence.encode()),
            Self::Attachment(attachment) => (kind::ATTACHMENT, to_postcard(attachment)),
            Self::Forget(signed) => (kind::FORGET, signed.encode()),
            Self::AdminNote(signed) => (kind::ADMIN_NOTE, signed.encode()),
            Self::Unknown { kind, body } => (*kind, body.to_vec()),
        }
    }
}

fn decode_known(kind: u8, body: &[u8]) -> Option<Record> {
    Some(match kind {
        kind::MEMBER => Record::Member(Signed::decode(body).ok()?),
        kind::REVOKE => Record::Revoke(Signed::decode(body).ok()?),
        kind::CACHE => Record::Cache(Signed::decode(body).ok()?),
        kind::GRANT => Record::Grant(Signed::decode(body).ok()?),
        kind::PATH => Record::Path(PathRecord::decode(body)?),
        kind::HAVE => Record::Have(read(body)?),
        kind::RELEASE => Record::Release(read(body)?),
        kind::TOUCH => Record::Touch(read(body)?),
        kind::PIN => Record::Pin(read::<Pin>(body).filter(|pin| pin.name.len() <= PIN_NAME_MAX)?),
        kind::UNPIN => Record::Unpin(ungroup(read(body)?)),
        kind::REMOVE => {
            let (dots, reason) = read(body)?;
            let dots = ungroup(dots);
            Record::Remove(PathRemovalRecord { dots, reason })
        }
        kind::SEALED => Record::Sealed(read(body)?),
        kind::FORK => Record::Fork(read(body)?),
        kind::DEPENDS_ON => Record::DependsOn(read(body)?),
        kind::LEFT => Record::Left(read(body)?),
        kind::DURABLE => Record::Durable(ungroup(read(body)?)),
        kind::REVOKED_TOKENS => Record::RevokedTokens(read(body)?),
        kind::PATH_PART => Record::PathPart(read(body)?),
        kind::RIGHTS => Record::Rights(Signed::decode(body).ok()?),
        kind::TOMBSTONES => Record::Tombstones(TombstoneRecord::decode(body)?),
        kind::NOTES => Record::Notes(SignatureNotes::decode(body)?),
        kind::PROMISE => Record::Promise(read(body)?),
        kind::WITHDRAW => Record::Withdraw(read(body)?),
        kind::CONTACT => Record::Contact(MemberContact::decode(body)?),
        kind::PRESENCE => Record::Presence(MemberPresence::decode(body)?),
        kind::ATTACHMENT => Record::Attachment(read(body)?),
        kind::FORGET => Record::Forget(Signed::decode(body).ok()?),
        kind::ADMIN_NOTE => Record::AdminNote(Signed::decode(body).ok()?),
        _ => return None,
    })
}

fn read<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Option<T> {
    Some(postcard::take_from_bytes(body).ok()?.0)
}

fn to_postcard(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("records are plain data")
}

/// Record ids in wire form, grouped so that a run of one node's records names the node only once.
type GroupedRecordIds = Vec<(NodeId, Vec<(u64, u16)>)>;

fn group_by_node(dots: &[RecordId]) -> GroupedRecordIds {
    let positions = |run: &[RecordId]| run.iter().map(|dot| (dot.seq, dot.index)).collect();
    let runs = dots.chunk_by(|one, next| one.node == next.node);
    runs.map(|run| (run[0].node, positions(run))).collect()
}

fn ungroup(groups: GroupedRecordIds) -> Vec<RecordId> {
    let dots = |(node, positions): (NodeId, Vec<(u64, u16)>)| {
        let dot = move |(seq, index)| RecordId { node, seq, index };
        positions.into_iter().map(dot)
    };
    groups.into_iter().flat_map(dots).collect()
}

/// Numbers of the kinds; never reused.
pub(crate) mod kind {
    pub(crate) const MEMBER: u8 = 1;
    pub(crate) const REVOKE: u8 = 2;
    pub(crate) const CACHE: u8 = 3;
    pub(crate) const GRANT: u8 = 4;
    pub(crate) const PATH: u8 = 5;
    pub(crate) const HAVE: u8 = 6;
    pub(crate) const RELEASE: u8 = 7;
    pub(crate) const TOUCH: u8 = 8;
    pub(crate) const PIN: u8 = 9;
    pub(crate) const UNPIN: u8 = 10;
    pub(crate) const REMOVE: u8 = 11;
    pub(crate) const SEALED: u8 = 12;
    pub(crate) const FORK: u8 = 13;
    pub(crate) const DEPENDS_ON: u8 = 14;
    pub(crate) const LEFT: u8 = 15;
    pub(crate) const DURABLE: u8 = 16;
    pub(crate) const REVOKED_TOKENS: u8 = 17;
    pub(crate) const PATH_PART: u8 = 18;
    pub(crate) const RIGHTS: u8 = 19;
    pub(crate) const TOMBSTONES: u8 = 20;
    pub(crate) const NOTES: u8 = 21;
    pub(crate) const PROMISE: u8 = 22;
    pub(crate) const WITHDRAW: u8 = 23;
    pub(crate) const PRESENCE: u8 = 24;
    pub(crate) const ATTACHMENT: u8 = 25;
    pub(crate) const FORGET: u8 = 26;
    pub(crate) const CONTACT: u8 = 27;
    pub(crate) const ADMIN_NOTE: u8 = 28;
}

impl RawRecord<'_> {
    /// Decodes the body. Returns [`Record::Unknown`] if this release cannot read it.
    pub fn decode(&self) -> Record {
        decode_known(self.kind, self.body).unwrap_or_else(|| Record::Unknown {
            kind: self.kind,
            body: self.body.into(),
        })
    }
}

const PIN_NAME_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn dot(node: u8, seq: u64, index: u16) -> RecordId {
        let node = NodeId::from_bytes([node; 32]);
        RecordId { node, seq, index }
    }

    #[test]
    fn records_survive_the_wire() {
        let tags = vec![NarTag([1; 8]), NarTag([2; 8])];
        let dots = vec![dot(1, 2, 3), dot(1, 900, 0), dot(2, 1, 1)];
        let reason = RemovalReason::Removed;
        let frontier = LogPosition {
            node: NodeId::from_bytes([3; 32]),
            seq: 77,
        };
        for record in [
            Record::Have(tags.clone()),
            Record::Release(tags),
            Record::Touch(TouchRecord {
                cache: CacheId::from_bytes([8; 16]),
                hour: 480_000,
                paths: vec![PathTag([1; 8]), PathTag([255; 8])],
            }),
            Record::Unpin(dots.clone()),
            Record::Durable(dots.clone()),
            Record::RevokedTokens(vec![RevokedToken {
                mark: [9; 16],
                at: UnixTime(1_700_000_000),
            }]),
            Record::Remove(PathRemovalRecord { dots, reason }),
            Record::Sealed(SealedRecord {
                cache: CacheId::from_bytes([4; 16]),
                epoch: 1,
                nonce: [5; 24],
                ciphertext: vec![6; 100],
            }),
            Record::PathPart(PathPart {
                index: 1,
                bytes: vec![7; 300],
            }),
            Record::DependsOn(vec![frontier]),
            Record::Left(DepartureRecord { at: UnixTime(7) }),
            Record::Unknown {
                kind: 200,
                body: [1, 2, 3].into(),
            },
        ] {
            let encoded = record.encode().unwrap();
            assert_eq!(Record::decode(&encoded), Ok(record));
        }
    }

    #[test]
    fn a_removed_dot_costs_few_bytes() {
        let dots = (0..100).map(|seq| dot(1, 1000 + seq, 3)).collect();
        let reason = RemovalReason::Expired;
        let encoded = Record::Remove(PathRemovalRecord { dots, reason })
            .encode()
            .unwrap();
        assert!(encoded.len() < 100 * 4 + 50, "{}", encoded.len());
    }

    #[test]
    fn a_body_of_a_known_kind_that_cannot_be_read_is_kept() {
        let body = [0xff; 7];
        let raw = RawRecord {
            kind: kind::PATH,
            body: &body,
        };
        let record = Record::decode(&raw.encode()).unwrap();
        assert_eq!(record.kind(), kind::PATH);
        assert_eq!(record.encode().unwrap(), raw.encode());
    }

    #[test]
    fn length_is_bounded_before_anything_is_kept() {
        let body = vec![0; RECORD_LEN_MAX + 1];
        let raw = RawRecord {
            kind: 99,
            body: &body,
        };
        assert_eq!(
            RawRecord::split_first(&raw.encode()),
            Err(RecordError::Length)
        );
        let kind = 99;
        let body = body.into();
        let record = Record::Unknown { kind, body };
        assert_eq!(record.encode(), Err(RecordError::Length));
    }

    proptest! {
        #[test]
        fn decode_never_panics(kind in 0u8..20, body in proptest::collection::vec(any::<u8>(), 0..300)) {
            let raw = RawRecord { kind, body: &body };
            let record = Record::decode(&raw.encode()).unwrap();
            prop_assert_eq!(record.kind(), kind);
            let _ = Record::decode(&body);
        }
    }
}
