//! The record with which a node publishes a store path, and its binary encoding.
//!
//! A removal ends the records whose dots it lists. Records that its author did not know may end too, as `origin` and
//! `renews` decide, so that only a new push brings the path back. A quarantine ends even a new push, unless the push's
//! author had already seen the quarantine.

use attic_store::narinfo::ContentAddress;
use attic_store::pusher::{FirstPushers, PathPushRecord};
use attic_store::{FileHash, NarHash, PathInfo, Signature, StorePath, StorePathHash};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::ids::{CacheId, ManifestId, NodeId, RecordId};
use crate::membership::time::UnixTime;
use crate::raw_record::RECORD_LEN_MAX;

/// Publishes a path in a cache.
///
/// **Shape** on the wire: postcard; hashes are raw bytes, a store path is its hash part and its
/// name, a signature is its key's name and 64 bytes. About 400 bytes for a path of five references. Unrecognised
/// narinfo lines (`info.other_lines`) are left out where they would make the record too long.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathRecord {
    /// The cache that the path is published in.
    pub cache: CacheId,
    /// The path's narinfo fields.
    pub info: PathInfo,
    /// Hash of the NAR as transferred.
    pub file_hash: FileHash,
    /// Size of the NAR as transferred, in bytes.
    pub file_size: u64,
    /// The id of the NAR's manifest.
    pub manifest: ManifestId,
    /// The time of the last push or read known to the author, from which the path expires; 0 if not recorded.
    pub used_at: UnixTime,
    /// The earlier records of the path, if this one only signs it again. This record ends once they are all removed, so
    /// that signing cannot bring a removed path back. At most [`RENEWS_MAX`](Self::RENEWS_MAX); empty for a push.
    pub renews: Vec<RecordId>,
    /// The push that the record stems from, which decides the removals that end it.
    pub origin: OriginalPush,
    /// The time of the path's latest quarantine that the author knew of, or 0. Releases before 0.3.0 leave it `None`.
    pub seen_quarantine: Option<UnixTime>,
    /// The members that first pushed the path with this NAR, according to the author. They follow `seen_quarantine`
    /// on the wire, so a record without that field has none.
    pub pushers: FirstPushers,
}

/// The time of the push that a path record goes back to. The pushing node sets it later than every removal of the path
/// that it knows, even if clocks disagree, so that those removals do not apply to the push.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OriginalPush {
    /// The record was written by an older release, which does not tell a push from a repeat.
    #[default]
    Unstated,
    /// The record announces this push. Only a removal that lists it, or a quarantine unseen by its author, ends it.
    Push(UnixTime),
    /// The record publishes the path again without a new push. Any removal at or after this time ends it.
    Repeat(UnixTime),
}

impl PathRecord {
    pub const RENEWS_MAX: usize = 64;

    /// The time of the push. For a record of an older release it is the time of the last use, which is no earlier.
    pub fn pushed_at(&self) -> UnixTime {
        match self.origin {
            OriginalPush::Push(at) | OriginalPush::Repeat(at) => at,
            OriginalPush::Unstated => self.used_at,
        }
    }

    /// The pushers that the record names. Its signature proves only the push of `author`, so the others are marked as
    /// reported by `author`. An older release names none, but if the record announces a push, its author is the pusher.
    pub fn pushers_stated_by(&self, author: NodeId) -> FirstPushers {
        match self.origin {
            OriginalPush::Push(at) if self.pushers.is_empty() => {
                FirstPushers::from(vec![PathPushRecord {
                    node: *author.as_bytes(),
                    at: at.0,
                    ..PathPushRecord::default()
                }])
            }
            _ => self.pushers.clone().stated_by(author.as_bytes()),
        }
    }

    /// Whether the quarantine made at time `quarantine` ends this record because its author had not seen it. Without
    /// `seen_quarantine`, that is assumed unless the push came later. A record that states neither time is not ended.
    pub(crate) fn is_ended_by_quarantine(&self, quarantine: UnixTime) -> bool {
        match (self.seen_quarantine, self.origin) {
            (Some(seen), _) => seen < quarantine,
            (None, OriginalPush::Push(at) | OriginalPush::Repeat(at)) => at <= quarantine,
            (None, OriginalPush::Unstated) => false,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let info = &self.info;
        let wire = WirePathRecord {
            cache: self.cache,
            path: WirePath::new(&info.path),
            nar_hash: info.nar_hash,
            nar_size: info.nar_size,
            file_hash: self.file_hash,
            file_size: self.file_size,
            manifest: self.manifest,
            references: info.references.iter().map(WirePath::new).collect(),
            deriver: info.deriver.as_ref().map(WirePath::new),
            ca: info.ca.as_ref().map(ContentAddress::as_str),
            signatures: info.signatures.iter().map(WireSignature::new).collect(),
        };
        let mut encoded = postcard::to_vec(&wire).expect("plain data");
        let other_lines_fit = encoded.len() + info.other_lines.len() <= LEN_WITH_OTHER_LINES_MAX;
        // The trailing fields are optional but have no tags, so each one is written if it or any later one is needed.
        let has_origin = self.origin != OriginalPush::Unstated || self.seen_quarantine.is_some();
        let has_lines = has_origin || (other_lines_fit && !info.other_lines.is_empty());
        let has_renews = has_lines || !self.renews.is_empty();
        if has_renews || self.used_at != UnixTime(0) {
            postcard::to_extend(&self.used_at, &mut encoded).expect("plain data");
        }
        if has_renews {
            postcard::to_extend(&self.renews, &mut encoded).expect("plain data");
        }
        if has_lines {
            let mut lines: Vec<&str> = Vec::new();
            if other_lines_fit {
                lines.extend(info.other_lines.iter());
            }
            postcard::to_extend(&lines, &mut encoded).expect("plain data");
        }
        if has_origin {
            postcard::to_extend(&self.origin, &mut encoded).expect("plain data");
        }
        if let Some(seen) = self.seen_quarantine {
            postcard::to_extend(&seen, &mut encoded).expect("plain data");
            if !self.pushers.is_empty() {
                postcard::to_extend(&self.pushers, &mut encoded).expect("plain data");
            }
        }
        encoded
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (wire, rest) = postcard::take_from_bytes::<WirePathRecord<'_>>(bytes).ok()?;
        // Older programs wrote fewer of the trailing fields, so the input may end before each of them.
        let (used_at, rest) = read_or(UnixTime(0), rest)?;
        let (renews, rest) = read_or(Vec::<RecordId>::new(), rest)?;
        let (other_lines, rest) = read_or(Vec::<&str>::new(), rest)?;
        let (origin, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let (seen_quarantine, pushers) = match postcard::take_from_bytes(rest) {
            Ok((seen, rest)) => (Some(seen), postcard::from_bytes(rest).unwrap_or_default()),
            Err(_) => (None, FirstPushers::default()),
        };
        if renews.len() > Self::RENEWS_MAX || wire.nar_size == 0 {
            return None;
        }
        let references = wire.references.iter().map(WirePath::parse);
        let signatures = wire.signatures.iter().map(WireSignature::parse);
        let deriver = wire.deriver.map(|path| StorePath::new(path.0, path.1));
        Some(Self {
            cache: wire.cache,
            info: PathInfo {
                path: wire.path.parse()?,
                nar_hash: wire.nar_hash,
                nar_size: wire.nar_size,
                references: references.collect::<Option<_>>()?,
                deriver: deriver.transpose().ok()?,
                ca: wire.ca.map(str::parse).transpose().ok()?,
                signatures: signatures.collect::<Option<_>>()?,
                other_lines: other_lines.into_iter().collect(),
            },
            file_hash: wire.file_hash,
            file_size: wire.file_size,
            manifest: wire.manifest,
            used_at,
            renews,
            origin,
            seen_quarantine,
            pushers,
        })
    }
}

/// Unrecognised narinfo lines may lengthen a record only this far, so that it still fits the limit when encrypted.
const LEN_WITH_OTHER_LINES_MAX: usize = RECORD_LEN_MAX / 2;

/// Reads the next field, and returns it with the remaining bytes. Uses `default` if the input ends here.
fn read_or<'a, T: Deserialize<'a>>(default: T, bytes: &'a [u8]) -> Option<(T, &'a [u8])> {
    if bytes.is_empty() {
        Some((default, bytes))
    } else {
        postcard::take_from_bytes(bytes).ok()
    }
}

#[derive(Serialize, Deserialize)]
struct WirePathRecord<'a> {
    cache: CacheId,
    #[serde(borrow)]
    path: WirePath<'a>,
    nar_hash: NarHash,
    nar_size: u64,
    file_hash: FileHash,
    file_size: u64,
    manifest: ManifestId,
    references: Vec<WirePath<'a>>,
    deriver: Option<WirePath<'a>>,
    ca: Option<&'a str>,
    signatures: Vec<WireSignature<'a>>,
}

#[derive(Serialize, Deserialize)]
struct WirePath<'a>(StorePathHash, &'a str);

impl<'a> WirePath<'a> {
    fn new(path: &'a StorePath) -> WirePath<'a> {
        WirePath(*path.hash(), path.name())
    }

    fn parse(&self) -> Option<StorePath> {
        StorePath::new(self.0, self.1).ok()
    }
}

/// The name of the key and both halves of the signature.
#[derive(Serialize, Deserialize)]
pub(super) struct WireSignature<'a>(&'a str, [u8; 32], [u8; 32]);

impl<'a> WireSignature<'a> {
    pub(super) fn new(signature: &'a Signature) -> WireSignature<'a> {
        let (first, second) = signature.as_bytes().split_at(32);
        let half = |bytes: &[u8]| bytes.try_into().expect("half of 64 bytes");
        WireSignature(signature.key_name(), half(first), half(second))
    }

    pub(super) fn parse(&self) -> Option<Signature> {
        let digits = BASE64.encode(&[self.1, self.2].concat());
        format!("{}:{digits}", self.0).parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use attic_store::{SecretKey, StoreDir};
    use proptest::prelude::*;

    use super::*;

    fn sample() -> PathRecord {
        let path = |name: &str, byte: u8| {
            StorePath::new(StorePathHash::from_bytes([byte; 20]), name).unwrap()
        };
        let key = SecretKey::generate("cache.example.org-1", [7; 32]).unwrap();
        let mut info = PathInfo {
            references: (2..7).map(|byte| path("glibc-2.38-27", byte)).collect(),
            deriver: Some(path("hello-2.12.1.drv", 8)),
            ..PathInfo::new(
                path("hello-2.12.1", 1),
                NarHash::from_bytes([2; 32]),
                226_560,
            )
        };
        let fingerprint = info.fingerprint(&StoreDir::default());
        info.signatures.push(key.sign(fingerprint.as_ref()));
        PathRecord {
            cache: CacheId::from_bytes([9; 16]),
            info,
            file_hash: FileHash::from_bytes([3; 32]),
            file_size: 50_000,
            manifest: ManifestId::from_bytes([4; 32]),
            used_at: UnixTime(1_800_000_000),
            renews: Vec::new(),
            origin: OriginalPush::Unstated,
            seen_quarantine: None,
            pushers: Default::default(),
        }
    }

    fn renewing(count: usize) -> PathRecord {
        let dot = |index: usize| RecordId {
            node: NodeId::from_bytes([5; 32]),
            seq: 6,
            index: index as u16,
        };
        PathRecord {
            renews: (0..count).map(dot).collect(),
            ..sample()
        }
    }

    #[test]
    fn records_of_older_versions_end_earlier() {
        let mut record = renewing(2);
        let third = record.encode();
        assert_eq!(PathRecord::decode(&third), Some(record.clone()));
        record.renews.clear();
        let second = record.encode();
        assert_eq!(PathRecord::decode(&second), Some(record.clone()));
        record.used_at = UnixTime(0);
        let first = record.encode();
        assert_eq!(PathRecord::decode(&first), Some(record));
        assert!(third.starts_with(&second) && second.starts_with(&first));
    }

    #[test]
    fn other_lines_are_included_if_they_fit() {
        for record in [renewing(0), renewing(2)] {
            let older = record.encode();
            let mut record = record;
            record.info.other_lines = ["Provenance: {}"].into_iter().collect();
            let encoded = record.encode();
            assert!(encoded.starts_with(&older), "older members read on");
            assert_eq!(PathRecord::decode(&encoded), Some(record.clone()));
            let long = format!("Provenance: {}", "x".repeat(RECORD_LEN_MAX / 2));
            record.info.other_lines = [long].into_iter().collect();
            assert_eq!(record.encode(), older);
        }
    }

    #[test]
    fn pushers_follow_what_older_versions_read() {
        let mut record = sample();
        record.seen_quarantine = Some(UnixTime(0));
        let older = record.encode();
        record.pushers.add_latest(PathPushRecord {
            name: "build-server".to_owned(),
            at: 1_800_000_000,
            build_seconds: Some(600),
            ..PathPushRecord::default()
        });
        let encoded = record.encode();
        assert!(encoded.starts_with(&older) && encoded.len() <= older.len() + 60);
        assert_eq!(PathRecord::decode(&encoded), Some(record));
    }

    #[test]
    fn no_record_renews_more_than_the_bound() {
        let most = renewing(PathRecord::RENEWS_MAX);
        assert_eq!(PathRecord::decode(&most.encode()), Some(most));
        let more = renewing(PathRecord::RENEWS_MAX + 1);
        assert_eq!(PathRecord::decode(&more.encode()), None);
    }

    #[test]
    fn a_path_survives_the_wire_in_500_bytes() {
        let mut record = sample();
        let encoded = record.encode();
        assert!(encoded.len() <= 500, "{} bytes", encoded.len());
        assert_eq!(PathRecord::decode(&encoded), Some(record.clone()));
        let ca = "fixed:r:sha256:1b7dv8k50pdqvspgp4akykpvvrjfaldcj8fydwbvbbrkjfmspbll";
        record.info.ca = ca.parse().ok();
        record.info.deriver = None;
        assert_eq!(PathRecord::decode(&record.encode()), Some(record));
    }

    proptest! {
        #[test]
        fn damaged_record_fails_or_round_trips(at in 0usize..500, bits in 1u8.., cut in 0usize..500) {
            let mut encoded = renewing(2).encode();
            let at = at % encoded.len();
            encoded[at] ^= bits;
            if let Some(record) = PathRecord::decode(&encoded) {
                let again = PathRecord::decode(&record.encode());
                prop_assert_eq!(again, Some(record));
            }
            let _ = PathRecord::decode(&encoded[..cut.min(encoded.len())]);
        }
    }
}
