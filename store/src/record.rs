//! Encodes and decodes the records of packs.
//!
//! A record is a 64-byte header and a body. Every record describes itself, so a pack without a footer is read by
//! walking it.
//!
//! **Shape** of the header (little endian):
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | magic `ANR1` |
//! | 4 | 1 | [`RecordKind`] |
//! | 5 | 3 | zero |
//! | 8 | 32 | key: chunk id, NarHash, or zero |
//! | 40 | 4 | raw length: bytes of the chunk; otherwise equal to the body length |
//! | 44 | 4 | body length |
//! | 48 | 8 | XXH3 of the body |
//! | 56 | 8 | tag: BLAKE3 of bytes 0 to 55, keyed with the pack's salt |
//!
//! The salt ([`PackSalt`]) is known only to the pack's writer. Bodies contain untrusted data; the salt prevents forging
//! bytes that recovery of a torn pack would accept as a record.

use std::ops::Not;

use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::cache_name::CacheName;
use crate::fields::{array_at, u32_at, u64_at};
use crate::hash::{ChunkId, FileHash, NarHash};
use crate::manifest::Manifest;
use crate::narinfo::PathInfo;
use crate::pusher::FirstPushers;
use crate::store_path::{StorePath, StorePathHash};
use crate::text_form::byte_accessors;

/// Bytes of a record header.
pub const HEADER_LEN: usize = 64;

/// Maximum record body length in bytes. Fits the manifest of a NAR with the maximum chunk count.
pub const BODY_LEN_MAX: usize = 128 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RecordKind {
    /// A frame; the key is its [`ChunkId`].
    Chunk = 1,
    /// A [`ImportedManifest`]; the key is the NarHash.
    Manifest = 2,
    /// A [`MetadataRow`]; the key is zero.
    MetadataRow = 3,
    /// The list of a sealed pack's records; the key is zero.
    Footer = 4,
}

impl RecordKind {
    pub fn from_byte(byte: u8) -> Option<Self> {
        let kinds = [Self::Chunk, Self::Manifest, Self::MetadataRow, Self::Footer];
        kinds.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// The secret that makes a pack's record headers unforgeable.
///
/// **Shape**: 8 random bytes, kept in the pack's head and, once it is sealed, in its tail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PackSalt([u8; 8]);

byte_accessors!(PackSalt, 8);

impl PackSalt {
    fn tag(&self, header: &[u8]) -> [u8; 8] {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&self.0);
        let tag = blake3::keyed_hash(&key, header);
        *tag.as_bytes().first_chunk().expect("a hash has 32 bytes")
    }
}

impl std::fmt::Debug for PackSalt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PackSalt(..)")
    }
}

/// The fixed-size header that precedes each record's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    pub kind: RecordKind,
    /// Chunk id, NarHash, or zero.
    pub key: [u8; 32],
    /// Bytes of the chunk, or of the body.
    pub raw_len: u32,
    pub body_len: u32,
    /// The [checksum](crate::frame::checksum) of the body.
    pub body_check: u64,
}

impl RecordHeader {
    pub fn new(kind: RecordKind, key: [u8; 32], raw_len: u32, body: &[u8]) -> Self {
        Self {
            kind,
            key,
            raw_len,
            body_len: body.len() as u32,
            body_check: crate::frame::checksum(body),
        }
    }

    pub fn record_len(&self) -> u64 {
        HEADER_LEN as u64 + u64::from(self.body_len)
    }

    /// The header's bytes in a pack with this salt.
    pub fn encode(&self, salt: &PackSalt) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[..4].copy_from_slice(MAGIC);
        out[4] = self.kind as u8;
        out[8..40].copy_from_slice(&self.key);
        out[40..44].copy_from_slice(&self.raw_len.to_le_bytes());
        out[44..48].copy_from_slice(&self.body_len.to_le_bytes());
        out[48..56].copy_from_slice(&self.body_check.to_le_bytes());
        let tag = salt.tag(&out[..56]);
        out[56..].copy_from_slice(&tag);
        out
    }

    /// Reads a header of a pack with this salt. `None` if any byte is damaged.
    pub fn decode(bytes: &[u8; HEADER_LEN], salt: &PackSalt) -> Option<Self> {
        let intact = bytes.starts_with(MAGIC)
            && bytes[5..8] == [0; 3]
            && bytes[56..] == salt.tag(&bytes[..56]);
        let header = Self {
            kind: RecordKind::from_byte(bytes[4])?,
            key: array_at(bytes, 8),
            raw_len: u32_at(bytes, 40),
            body_len: u32_at(bytes, 44),
            body_check: u64_at(bytes, 48),
        };
        (intact && header.body_len as usize <= BODY_LEN_MAX).then_some(header)
    }
}

/// The body of a [`RecordKind::Manifest`] record.
///
/// **Shape**: sequence number (8 bytes, little endian), import time (8 bytes), encoded [`Manifest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedManifest<'a> {
    /// Orders this import among all rows of the store.
    pub seq: u64,
    /// When the NAR was imported, in seconds since 1970.
    pub imported_at: u64,
    /// The encoded manifest.
    pub manifest: &'a [u8],
}

impl<'a> ImportedManifest<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let numbers = [self.seq, self.imported_at].map(u64::to_le_bytes);
        [numbers.as_flattened(), self.manifest].concat()
    }

    /// Reads a body; `None` if it is too short.
    pub fn decode(body: &'a [u8]) -> Option<ImportedManifest<'a>> {
        body.get(16..).map(|manifest| ImportedManifest {
            seq: u64_at(body, 0),
            imported_at: u64_at(body, 8),
            manifest,
        })
    }

    /// Reads a body and its manifest; `None` if either is invalid.
    pub fn decode_full(body: &'a [u8]) -> Option<(ImportedManifest<'a>, Manifest)> {
        let imported = ImportedManifest::decode(body)?;
        let manifest = Manifest::decode(imported.manifest).ok()?;
        Some((imported, manifest))
    }
}

/// A change to the store's metadata. The store's index is rebuilt by replaying the rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataRow {
    /// The store-wide sequence number. For rows with the same key, the higher number wins.
    pub seq: u64,
    pub change: MetadataChange,
}

/// The change in a [`MetadataRow`]. Never reorder or remove variants; add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadataChange {
    Path(PathRow),
    RemovePath(CacheName, StorePathHash),
    /// A small object is added to a cache, or replaced.
    Blob(BlobRow),
    Pin(Pin),
    /// A pin (cache, name) no longer protects this path.
    Unpin(CacheName, String, StorePath),
    /// A NAR was uploaded under a file name.
    UploadName(UploadName),
    PurgeCache(CacheName),
    RemoveBlob(CacheName, String),
}

#[cfg(feature = "backends")]
impl MetadataChange {
    /// A rough size in the index, in bytes, for reserving disk space before the change is applied.
    pub(crate) fn len_estimate(&self) -> u64 {
        const KEYS: u64 = 256;
        KEYS + match self {
            Self::Path(row) => {
                let lists = 64 * row.info.references.len() + 128 * row.info.signatures.len();
                256 + (lists + row.info.other_lines.len()) as u64
            }
            Self::Blob(row) => row.key.len() as u64 + 40 * row.chunks.len() as u64,
            Self::Pin(_) | Self::Unpin(..) | Self::RemovePath(..) => 128,
            Self::UploadName(_) | Self::RemoveBlob(..) => 256,
            Self::PurgeCache(_) => 64 << 10,
        }
    }

    /// Whether the change only removes data.
    pub(crate) fn is_removal(&self) -> bool {
        match self {
            Self::RemovePath(..) | Self::Unpin(..) | Self::PurgeCache(_) | Self::RemoveBlob(..) => {
                true
            }
            Self::Path(_) | Self::Blob(_) | Self::Pin(_) | Self::UploadName(_) => false,
        }
    }
}

/// A path as a cache publishes it.
///
/// **Shape**: three optional fields, which older releases ignore, come last: the unknown narinfo lines of `info`,
/// `pushed_at` and `pushers`. Fields have no tags, so each is written if it or a later one differs from its default.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "RawPathRow")]
pub struct PathRow {
    pub cache: CacheName,
    /// The metadata that is signed and served.
    pub info: PathInfo,
    /// When it was published, in seconds since 1970.
    pub published_at: u64,
    /// When a client pushed the path: here, or to the cluster member from which it was copied. In seconds since 1970.
    pub pushed_at: u64,
    /// The members that first pushed this path with this NAR, as far as they were known when it was stored.
    pub pushers: FirstPushers,
}

#[derive(Deserialize)]
struct RawPathRow {
    cache: CacheName,
    info: PathInfo,
    published_at: u64,
    #[serde(default, deserialize_with = "default_if_absent")]
    other_lines: Vec<String>,
    #[serde(default, deserialize_with = "time_if_any")]
    pushed_at: Option<u64>,
    #[serde(default, deserialize_with = "default_if_absent")]
    pushers: FirstPushers,
}

fn time_if_any<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(u64::deserialize(deserializer).ok())
}

/// Reads an optional trailing field. Postcard reports its absence as an error, so any error yields the default.
pub fn default_if_absent<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

impl From<RawPathRow> for PathRow {
    fn from(stored: RawPathRow) -> Self {
        let mut info = stored.info;
        info.other_lines = stored.other_lines.iter().collect();
        Self {
            cache: stored.cache,
            info,
            published_at: stored.published_at,
            pushed_at: stored.pushed_at.unwrap_or(stored.published_at),
            pushers: stored.pushers,
        }
    }
}

impl Serialize for PathRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let other_lines: Vec<&str> = self.info.other_lines.iter().collect();
        let mut row = serializer.serialize_struct("PathRow", 6)?;
        row.serialize_field("cache", &self.cache)?;
        row.serialize_field("info", &self.info)?;
        row.serialize_field("published_at", &self.published_at)?;
        let has_time = self.pushed_at != self.published_at || !self.pushers.is_empty();
        if has_time || !other_lines.is_empty() {
            row.serialize_field("other_lines", &other_lines)?;
        }
        if has_time {
            row.serialize_field("pushed_at", &self.pushed_at)?;
        }
        if !self.pushers.is_empty() {
            row.serialize_field("pushers", &self.pushers)?;
        }
        row.end()
    }
}

/// A small object of a cache: a build log, a build trace, debug information.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRow {
    pub cache: CacheName,
    /// Its path below the cache's URL, such as `log/<drv>`.
    pub key: String,
    pub len: u64,
    /// Its chunks, in order.
    pub chunks: Vec<ChunkId>,
}

/// A named root that protects a path and its closure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub cache: CacheName,
    pub name: String,
    pub path: StorePath,
    /// How many *generations*, the paths that this name was last set to, stay protected; at least 1.
    pub keep: u32,
    /// When it was set, in seconds since 1970.
    pub created_at: u64,
    /// Whether the cache's readers may look it up. Encoded only if set; older versions do not read it.
    #[serde(
        deserialize_with = "default_if_absent",
        skip_serializing_if = "Not::not"
    )]
    pub published: bool,
}

/// The file name a NAR was uploaded under. Nix uploads a NAR before its narinfo, and checks for it by this name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadName {
    pub cache: CacheName,
    /// The file name, such as `<nix32>.nar.xz`.
    pub file: String,
    pub nar_hash: NarHash,
    /// The SHA-256 of the body as it was uploaded.
    pub body_hash: FileHash,
    /// Bytes of the body as it was uploaded.
    pub body_len: u64,
}

impl MetadataRow {
    /// The row's bytes (postcard).
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a row is made of plain data, which always encodes")
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

pub(crate) const MAGIC: &[u8; 4] = b"ANR1";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SALT: PackSalt = PackSalt([7; 8]);

    fn sample() -> RecordHeader {
        RecordHeader::new(RecordKind::Chunk, [7; 32], 5, b"frame")
    }

    #[test]
    fn headers_round_trip() {
        assert_eq!(
            RecordHeader::decode(&sample().encode(&SALT), &SALT),
            Some(sample())
        );
        assert_eq!(sample().record_len(), 69);
    }

    #[test]
    fn every_flipped_bit_of_a_header_is_noticed() {
        for bit in 0..HEADER_LEN * 8 {
            let mut bytes = sample().encode(&SALT);
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(RecordHeader::decode(&bytes, &SALT), None, "bit {bit}");
        }
    }

    #[test]
    fn header_from_another_pack_is_rejected() {
        let other = PackSalt([8; 8]);
        assert_eq!(RecordHeader::decode(&sample().encode(&other), &SALT), None);
    }

    #[test]
    fn rows_round_trip() {
        let cache: CacheName = "main".parse().expect("cache name");
        let row = MetadataRow {
            seq: 9,
            change: MetadataChange::PurgeCache(cache),
        };
        assert_eq!(MetadataRow::decode(&row.encode()), Some(row));
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct PathRowV1 {
        cache: CacheName,
        info: PathInfo,
        published_at: u64,
    }

    #[test]
    fn other_lines_and_pushers_of_a_path_follow_what_older_versions_read() {
        let narinfo = "StorePath: /nix/store/3xyv3iyj2f7ll4ddv6z8gzxn3kh05fd3-dep\nURL: x\n\
                       NarHash: sha256:1hcry1l4ks4cjaxf19jliraw6lv3ka3apb8601l4pq91gn1byr5w\nNarSize: 288\n";
        let info = crate::NarInfo::parse(narinfo.as_bytes(), &Default::default());
        let mut row = PathRow {
            cache: "main".parse().expect("cache name"),
            info: info.expect("narinfo").info,
            published_at: 7,
            pushed_at: 7,
            pushers: FirstPushers::default(),
        };
        let older = PathRowV1 {
            cache: row.cache.clone(),
            info: row.info.clone(),
            published_at: 7,
        };
        let older_bytes = postcard::to_vec(&older).expect("plain data");
        assert_eq!(postcard::from_bytes(&older_bytes), Ok(row.clone()));
        assert_eq!(postcard::to_vec(&row), Ok(older_bytes.clone()));

        row.info.other_lines = ["Provenance: {}", "Sig: k:AAAA"].into_iter().collect();
        row.pushers.add_latest(Default::default());
        let bytes = postcard::to_vec(&row).expect("plain data");
        assert!(bytes.starts_with(&older_bytes) && bytes.len() > older_bytes.len());
        assert_eq!(postcard::from_bytes::<PathRowV1>(&bytes), Ok(older));
        let row = MetadataRow {
            seq: 3,
            change: MetadataChange::Path(row),
        };
        assert_eq!(MetadataRow::decode(&row.encode()), Some(row));
    }

    #[test]
    fn imported_manifests_round_trip() {
        let body = ImportedManifest {
            seq: 3,
            imported_at: 4,
            manifest: b"abc",
        };
        assert_eq!(ImportedManifest::decode(&body.encode()), Some(body));
        assert_eq!(ImportedManifest::decode(&[0; 15]), None);
    }

    proptest! {
        #[test]
        fn any_bytes_decode_to_a_row_or_nothing(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = MetadataRow::decode(&bytes);
        }
    }
}
