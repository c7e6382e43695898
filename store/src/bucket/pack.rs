//! Packs in an S3 bucket. Each is built in memory, written once, indexed by its footer and read in ranges.
//!
//! **Shape**: as [on disk](crate::record): a head, records that each have a header and a body, a footer that lists
//! them, and a fixed tail that locates the footer. A manifest's body is just its encoding, and its key is its BLAKE3.

use bytes::Bytes;

use crate::frame;
use crate::hash::ChunkId;
use crate::locator::ChunkLocation;
use crate::pack::scan::{decode_footer, locate_footer};
use crate::pack::{self, FooterEntry, TAIL_LEN};
use crate::pack_id::PackId;
use crate::record::{PackSalt, RecordHeader, RecordKind};

/// Content size in bytes at which a pack is full, on a fast link.
pub const PACK_LEN_TARGET: usize = 16 << 20;

/// Extra capacity that almost always fits the last record and the footer.
const EXTRA_CAPACITY: usize = 512 << 10;

/// The key prefix of all packs.
pub const PACKS: &str = "pack/";

impl PackId {
    /// The key of the object: `pack/<first 2 hex digits>/<id>`.
    pub fn object_key(&self) -> String {
        let name = self.to_string();
        format!("{PACKS}{}/{name}", &name[..2])
    }

    /// Parses an object key. `None` if the key does not name a pack.
    pub fn from_object_key(key: &str) -> Option<Self> {
        let id: Self = key.rsplit_once('/')?.1.parse().ok()?;
        (id.object_key() == key).then_some(id)
    }
}

/// Builds a pack in memory.
pub struct PackBuilder {
    id: PackId,
    salt: PackSalt,
    bytes: Vec<u8>,
    entries: Vec<FooterEntry>,
}

/// A pack to be written.
#[derive(Clone, Debug)]
pub struct BuiltPack {
    pub id: PackId,
    /// The whole object.
    pub bytes: Bytes,
    pub contents: PackContents,
}

/// The records listed in a pack's footer.
#[derive(Clone, Debug)]
pub struct PackContents {
    pub(crate) entries: Vec<FooterEntry>,
}

impl PackContents {
    /// Ids of its chunks, and of its manifests.
    pub fn keys(&self) -> impl Iterator<Item = &[u8; 32]> {
        self.entries.iter().map(|entry| &entry.key)
    }

    /// The key and location of each record, for a [`ChunkLocator`](crate::ChunkLocator).
    pub fn locations(&self, pack: PackId) -> impl Iterator<Item = (ChunkId, ChunkLocation)> {
        self.entries
            .iter()
            .map(move |entry| (ChunkId::from_bytes(entry.key), entry.location(pack)))
    }
}

impl PackBuilder {
    /// An empty pack. `random` must be fresh: it supplies the id, and the salt that makes record headers unforgeable.
    pub fn new(random: [u8; 24]) -> Self {
        let (id, salt) = random.split_first_chunk().expect("16 of 24 bytes");
        let salt = salt.first_chunk().expect("the other 8");
        let id = PackId::from_bytes(*id);
        let salt = PackSalt::from_bytes(*salt);
        let mut bytes = Vec::with_capacity(PACK_LEN_TARGET + EXTRA_CAPACITY);
        bytes.extend_from_slice(&pack::encode_head(id, salt));
        let entries = Vec::new();
        Self {
            id,
            salt,
            bytes,
            entries,
        }
    }

    pub fn id(&self) -> PackId {
        self.id
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// A lower bound on the finished size, in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a chunk. The caller must have verified that `frame` contains it.
    pub fn add_chunk(&mut self, id: &ChunkId, raw_len: u32, frame: &[u8]) {
        self.add(RecordKind::Chunk, *id.as_bytes(), raw_len, frame);
    }

    pub fn add_manifest(&mut self, encoded: &[u8]) {
        let key = *blake3::hash(encoded).as_bytes();
        self.add(RecordKind::Manifest, key, encoded.len() as u32, encoded);
    }

    fn add(&mut self, kind: RecordKind, key: [u8; 32], raw_len: u32, body: &[u8]) {
        let header = RecordHeader::new(kind, key, raw_len, body);
        // The offset fits a `u32`: a pack is full at 16 MiB, and the longest record has 128 MiB.
        let offset = self.bytes.len() as u32;
        self.entries.push(FooterEntry::new(&header, offset));
        self.bytes.extend_from_slice(&header.encode(&self.salt));
        self.bytes.extend_from_slice(body);
    }

    /// The whole pack, with its footer.
    pub fn finish(mut self) -> BuiltPack {
        let end = pack::encode_footer(&self.entries, self.bytes.len() as u64, &self.salt);
        self.bytes.extend_from_slice(&end);
        self.bytes.shrink_to_fit();
        BuiltPack {
            id: self.id,
            bytes: self.bytes.into(),
            contents: PackContents {
                entries: self.entries,
            },
        }
    }
}

#[derive(Clone, Debug)]
pub enum FooterParseResult {
    Complete(PackContents),
    /// The footer starts at this offset, before the supplied bytes.
    NeedsMore(u64),
    Damaged,
}

/// Parses the footer of a `len`-byte pack from its last bytes, ideally [`PACK_END_LEN`] of them.
pub fn read_pack_end(len: u64, end: &[u8]) -> FooterParseResult {
    let Some(start) = len.checked_sub(end.len() as u64) else {
        return FooterParseResult::Damaged;
    };
    let Some((footer_at, salt)) = locate_footer(end, len) else {
        return FooterParseResult::Damaged;
    };
    let Some(from) = footer_at.checked_sub(start) else {
        return FooterParseResult::NeedsMore(footer_at);
    };
    let record = &end[from as usize..end.len() - TAIL_LEN];
    let decoded = decode_footer(record, footer_at, &salt);
    let known =
        |entry: &FooterEntry| matches!(entry.kind, RecordKind::Chunk | RecordKind::Manifest);
    match decoded {
        Some(entries) if entries.iter().all(known) => {
            FooterParseResult::Complete(PackContents { entries })
        }
        Some(_) | None => FooterParseResult::Damaged,
    }
}

/// The number of bytes at the end of a pack that nearly always contain all of its footer.
pub const PACK_END_LEN: u64 = 32 << 10;

/// Decompresses a whole pack and returns the records that do not match their keys. `None` if the object is not a pack.
pub fn find_damaged_records(pack: PackId, bytes: &[u8]) -> Option<Vec<(ChunkId, ChunkLocation)>> {
    let FooterParseResult::Complete(contents) = read_pack_end(bytes.len() as u64, bytes) else {
        return None;
    };
    let mut damaged = Vec::new();
    for (entry, (id, at)) in contents.entries.iter().zip(contents.locations(pack)) {
        let range = at.frame_range();
        let body = bytes.get(range.start as usize..range.end as usize);
        let is_intact = body.is_some_and(|body| match entry.kind {
            RecordKind::Chunk => is_frame_of_chunk(&id, at.raw_len, body),
            _ => is_manifest(&entry.key, body),
        });
        if !is_intact {
            damaged.push((id, at));
        }
    }
    Some(damaged)
}

/// Whether bytes read from a bucket are the encoded manifest of this key.
pub fn is_manifest(key: &[u8; 32], bytes: &[u8]) -> bool {
    blake3::hash(bytes).as_bytes() == key
}

/// Decompresses a frame and checks that it is chunk `id`.
pub fn is_frame_of_chunk(id: &ChunkId, raw_len: u32, bytes: &[u8]) -> bool {
    let chunk = frame::FrameDecoder::default().decode(bytes, raw_len as usize);
    chunk.is_ok_and(|chunk| ChunkId::of(&chunk) == *id)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::locator::ChunkLocator;

    fn built() -> (BuiltPack, ChunkId, Vec<u8>) {
        let mut builder = PackBuilder::new([7; 24]);
        let chunk = vec![3; 5000];
        let id = ChunkId::of(&chunk);
        let frame = frame::FrameEncoder::new().encode(&chunk).unwrap();
        builder.add_chunk(&id, 5000, &frame);
        builder.add_manifest(b"a manifest");
        (builder.finish(), id, frame)
    }

    #[test]
    fn footer_entries_point_at_their_records() {
        let (pack, id, frame) = built();
        let len = pack.bytes.len() as u64;
        let FooterParseResult::Complete(contents) = read_pack_end(len, &pack.bytes) else {
            panic!("a whole pack");
        };
        let found: Vec<_> = contents.locations(pack.id).collect();
        let manifest = blake3::hash(b"a manifest");
        assert_eq!(found[0].0, id);
        assert_eq!(found[1].0.as_bytes(), manifest.as_bytes());
        let at = |location: &ChunkLocation| {
            &pack.bytes[location.frame_range().start as usize..location.frame_range().end as usize]
        };
        assert_eq!(at(&found[0].1), frame);
        assert_eq!(at(&found[1].1), b"a manifest");
        assert!(is_frame_of_chunk(&id, 5000, at(&found[0].1)));
        assert!(!is_frame_of_chunk(
            &ChunkId::of(b"another"),
            5000,
            at(&found[0].1)
        ));
    }

    #[test]
    fn short_tail_returns_the_footer_offset() {
        let (pack, ..) = built();
        let len = pack.bytes.len();
        let FooterParseResult::NeedsMore(from) = read_pack_end(len as u64, &pack.bytes[len - 40..])
        else {
            panic!("too short");
        };
        let end = &pack.bytes[from as usize..];
        assert!(matches!(
            read_pack_end(len as u64, end),
            FooterParseResult::Complete(_)
        ));
    }

    #[test]
    fn any_damage_to_the_end_is_noticed() {
        let (pack, ..) = built();
        let len = pack.bytes.len();
        let FooterParseResult::NeedsMore(from) = read_pack_end(len as u64, &pack.bytes[len - 32..])
        else {
            panic!("too short");
        };
        for at in from as usize..len {
            let mut bytes = pack.bytes.to_vec();
            bytes[at] ^= 1;
            let end = read_pack_end(len as u64, &bytes);
            assert!(!matches!(end, FooterParseResult::Complete(_)), "byte {at}");
        }
        for cut in 1..100 {
            let end = &pack.bytes[..len - cut];
            let end = read_pack_end(end.len() as u64, end);
            assert!(!matches!(end, FooterParseResult::Complete(_)), "cut {cut}");
        }
    }

    #[test]
    fn keys_name_packs() {
        let id = PackId::from_bytes([0xab; 16]);
        let key = id.object_key();
        assert_eq!(key, format!("pack/ab/{}", "ab".repeat(16)));
        assert_eq!(PackId::from_object_key(&key), Some(id));
        assert_eq!(PackId::from_object_key(&key.replacen("ab", "ac", 1)), None);
        assert_eq!(PackId::from_object_key("pack/ab/x"), None);
    }

    #[test]
    fn indexed_records_survive_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let mut builder = PackBuilder::new([1; 24]);
        builder.add_manifest(b"one");
        let pack = builder.finish();
        let key = ChunkId::of(b"one");
        let index = ChunkLocator::open(&dir.path().join("index")).unwrap();
        assert_eq!(index.lookup(&key).unwrap(), None);
        index.insert_pack(pack.id, pack.contents.locations(pack.id));
        index.flush().unwrap();
        drop(index);
        let index = ChunkLocator::open(&dir.path().join("index")).unwrap();
        assert_eq!(index.covered_packs(), BTreeSet::from([pack.id]));
        let location = index.lookup(&key).unwrap().unwrap();
        let range = location.frame_range();
        assert_eq!(
            &pack.bytes[range.start as usize..range.end as usize],
            b"one"
        );
        index.hide_copy(&key, &location);
        assert_eq!(index.lookup(&key).unwrap(), None);
        index.restore_copies(pack.id);
        assert_eq!(index.lookup(&key).unwrap(), Some(location));
        index.drop_pack(pack.id);
        assert_eq!(index.lookup(&key).unwrap(), None);
        assert!(index.covered_packs().is_empty());
    }
}
