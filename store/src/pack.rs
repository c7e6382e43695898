//! Reads and writes the pack files on disk.
//!
//! A pack is written front to back by one writer and never changed: a 32-byte head, [records](crate::record), and, once
//! it is sealed, a footer record listing them and a 32-byte tail that finds the footer. Headers are tagged with the
//! pack's random salt, so that uploaded bytes cannot pass as one when a pack without a footer is walked.
//!
//! **Shape**: head = magic `ANPACK1\n`, pack id (16 bytes), salt (8). Tail = offset of the footer record (8 bytes,
//! little endian), salt (8), XXH3 of those 16 bytes, magic `ANPACKE\n`. Footer body: 48 bytes a record = key (32),
//! offset, raw length, body length (4 each), kind (1), 3 zero bytes. Ids are random and never reused.

pub(crate) mod scan;
pub(crate) mod writer;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::buffer::spare_capacity;
use rustix::io::{Errno, pread};
use twox_hash::XxHash3_64;

use crate::error::{IoContext, Result, StoreError};
use crate::fields::{array_at, u32_at, u64_at};
use crate::frame;
use crate::locator::ChunkLocation;
use crate::lock::Mutex;
use crate::pack_id::PackId;
use crate::record::{HEADER_LEN, MetadataRow, PackSalt, RecordHeader, RecordKind};

/// A record as the footer lists it. `key` is a chunk's id, a NAR's hash or zero, and `raw_len` the uncompressed length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FooterEntry {
    pub(crate) kind: RecordKind,
    pub(crate) key: [u8; 32],
    pub(crate) offset: u32,
    pub(crate) raw_len: u32,
    pub(crate) body_len: u32,
}

impl FooterEntry {
    pub(crate) fn new(header: &RecordHeader, offset: u32) -> Self {
        Self {
            kind: header.kind,
            key: header.key,
            offset,
            raw_len: header.raw_len,
            body_len: header.body_len,
        }
    }

    pub(crate) fn location(&self, pack: PackId) -> ChunkLocation {
        ChunkLocation {
            pack,
            offset: self.offset,
            raw_len: self.raw_len,
            frame_len: self.body_len,
        }
    }

    /// Bytes of header and body together.
    pub(crate) fn record_len(&self) -> u64 {
        HEADER_LEN as u64 + u64::from(self.body_len)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.key);
        out.extend_from_slice(&self.offset.to_le_bytes());
        out.extend_from_slice(&self.raw_len.to_le_bytes());
        out.extend_from_slice(&self.body_len.to_le_bytes());
        out.extend_from_slice(&[self.kind as u8, 0, 0, 0]);
    }

    fn decode(bytes: &[u8; FOOTER_ENTRY_LEN]) -> Option<Self> {
        Some(Self {
            kind: RecordKind::from_byte(bytes[44])?,
            key: array_at(bytes, 0),
            offset: u32_at(bytes, 32),
            raw_len: u32_at(bytes, 36),
            body_len: u32_at(bytes, 40),
        })
    }
}

/// An open pack. Reads may run concurrently with the single writer's appends.
#[derive(Debug)]
pub(crate) struct PackFile {
    pub(crate) id: PackId,
    path: PathBuf,
    file: File,
    pub(crate) salt: PackSalt,
    /// Bytes written by this process.
    written: AtomicU64,
    /// Bytes known to be on the disk.
    synced: AtomicU64,
    /// Whether the last sync failed. Unsynced data may then be lost even if the next sync succeeds.
    /// The lock serialises syncs, because the kernel reports a failure only once.
    sync_failed: Mutex<bool>,
}

impl PackFile {
    pub(crate) fn open(root: &Path, id: PackId) -> Result<Self> {
        let path = pack_path(root, id);
        let file = File::open(&path).context("open pack", &path)?;
        let salt = read_salt(&file).context("read pack", &path)?;
        Ok(Self::new(id, path, file, salt))
    }

    fn new(id: PackId, path: PathBuf, file: File, salt: PackSalt) -> Self {
        Self {
            id,
            path,
            file,
            salt,
            written: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            sync_failed: Mutex::new(false),
        }
    }

    pub(crate) fn read_exact_at(&self, out: &mut [u8], offset: u64) -> Result<()> {
        let read = self.file.read_exact_at(out, offset);
        read.context("read pack", &self.path)
    }

    /// Reads `len` bytes; `None` if the file is too short or that part of the disk is unreadable.
    pub(crate) fn read_at(&self, len: usize, offset: u32) -> Result<Option<Vec<u8>>> {
        let mut out = Vec::with_capacity(len);
        while out.len() < len {
            let at = u64::from(offset) + out.len() as u64;
            match pread(&self.file, spare_capacity(&mut out), at) {
                Ok(0) | Err(Errno::IO) => return Ok(None),
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error).context("read pack", &self.path),
            }
        }
        out.truncate(len);
        Ok(Some(out))
    }

    /// Reads the record that `at` describes, with its body. `None` if it is damaged, has another kind or key, or is on
    /// a part of the disk that cannot be read.
    pub(crate) fn read_record(&self, at: &FooterEntry) -> Result<Option<(RecordHeader, Vec<u8>)>> {
        let bytes = self.read_at(at.record_len() as usize, at.offset)?;
        Ok(bytes.and_then(|mut bytes| {
            let header = verified_header(&bytes, at, &self.salt)?;
            bytes.drain(..HEADER_LEN);
            Some((header, bytes))
        }))
    }

    /// `None` unless the record is an intact row.
    pub(crate) fn read_row(&self, at: &FooterEntry) -> Result<Option<MetadataRow>> {
        if at.kind != RecordKind::MetadataRow {
            return Ok(None);
        }
        let record = self.read_record(at)?;
        Ok(record.and_then(|(_, body)| MetadataRow::decode(&body)))
    }

    /// Makes everything written so far durable.
    ///
    /// After a failed sync the kernel discards the pending writes, so a successful retry proves
    /// nothing. All data since the last good sync is therefore rewritten first.
    pub(crate) fn sync(&self) -> Result<()> {
        let written = self.written.load(Ordering::Acquire);
        let mut has_failed = self.sync_failed.lock();
        let synced = self.synced.load(Ordering::Acquire);
        if synced >= written {
            return Ok(());
        }
        if *has_failed {
            write_again(self, synced..written)?;
        }
        let outcome = self.file.sync_data();
        *has_failed = outcome.is_err();
        outcome.context("sync pack", &self.path)?;
        self.synced.store(written, Ordering::Release);
        Ok(())
    }

    /// The file length in bytes; `None` if the file was unlinked.
    pub(crate) fn len_if_linked(&self) -> Result<Option<u64>> {
        let metadata = self.file.metadata().context("stat pack", &self.path)?;
        Ok((metadata.nlink() > 0).then_some(metadata.len()))
    }

    pub(crate) fn len(&self) -> Result<u64> {
        Ok(self.file.metadata().context("stat pack", &self.path)?.len())
    }
}

/// The header of the record in `bytes`, if the record is undamaged and the one `at` names.
pub(crate) fn verified_header(
    bytes: &[u8],
    at: &FooterEntry,
    salt: &PackSalt,
) -> Option<RecordHeader> {
    let (header, body) = bytes.split_first_chunk::<HEADER_LEN>()?;
    let header = RecordHeader::decode(header, salt)?;
    let named = header.kind == at.kind && header.key == at.key && header.body_len == at.body_len;
    (named && body.len() == header.body_len as usize && frame::checksum(body) == header.body_check)
        .then_some(header)
}

pub(crate) fn encode_head(id: PackId, salt: PackSalt) -> Vec<u8> {
    [&HEAD_MAGIC[..], id.as_bytes(), salt.as_bytes()].concat()
}

/// Encodes the footer record and tail of a pack whose records end at `at`.
pub(crate) fn encode_footer(entries: &[FooterEntry], at: u64, salt: &PackSalt) -> Vec<u8> {
    let mut body = Vec::with_capacity(entries.len() * FOOTER_ENTRY_LEN);
    for entry in entries {
        entry.encode(&mut body);
    }
    let header = RecordHeader::new(RecordKind::Footer, [0; 32], body.len() as u32, &body);
    let tail = [at.to_le_bytes(), *salt.as_bytes()].concat();
    let check = XxHash3_64::oneshot(&tail).to_le_bytes();
    [&header.encode(salt)[..], &body, &tail, &check, TAIL_MAGIC].concat()
}

/// The footer's offset and the salt, from an undamaged tail.
fn read_tail(tail: &[u8; TAIL_LEN]) -> Option<(u64, PackSalt)> {
    let offset = u64_at(tail, 0);
    let salt = PackSalt::from_bytes(array_at(tail, 8));
    let check = XxHash3_64::oneshot(&tail[..16]).to_le_bytes();
    (tail[16..24] == check && tail[24..] == *TAIL_MAGIC).then_some((offset, salt))
}

/// The salt of a pack: from its tail if it is sealed, else from its head.
fn read_salt(file: &File) -> io::Result<PackSalt> {
    let len = file.metadata()?.len();
    let mut tail = [0; TAIL_LEN];
    if let Some(at) = len.checked_sub(TAIL_LEN as u64) {
        file.read_exact_at(&mut tail, at)?;
        if let Some((_, salt)) = read_tail(&tail) {
            return Ok(salt);
        }
    }
    let mut head = [0; HEAD_LEN as usize];
    if len >= HEAD_LEN {
        file.read_exact_at(&mut head, 0)?;
    }
    Ok(PackSalt::from_bytes(array_at(&head, 24)))
}

/// Writes `part` again in place, from bytes that are read back and checked. Both ends must be record boundaries or ends
/// of the pack.
///
/// **Errors**: [`StoreError::NoSpace`], or [`StoreError::Io`] if the data is no longer intact,
/// which only a restart recovers from.
fn write_again(pack: &PackFile, part: Range<u64>) -> Result<()> {
    let write = |bytes: &[u8], at: u64| {
        let written = pack.file.write_all_at(bytes, at);
        written.context("write again to", &pack.path)
    };
    let lost = || {
        let error = io::Error::other("an earlier sync failed; restart the node");
        StoreError::io("sync pack", &pack.path, error)
    };
    let mut at = part.start;
    // The head and the tail are not records, so they are written separately.
    if at < HEAD_LEN {
        write(&encode_head(pack.id, pack.salt), 0)?;
        at = HEAD_LEN;
    }
    while at < part.end {
        let entry = header_at(pack, at, part.end)?.ok_or_else(lost)?;
        let (header, body) = pack.read_record(&entry)?.ok_or_else(lost)?;
        write(&[&header.encode(&pack.salt)[..], &body].concat(), at)?;
        at += entry.record_len();
        if entry.kind == RecordKind::Footer {
            let mut tail = [0; TAIL_LEN];
            pack.read_exact_at(&mut tail, at)?;
            read_tail(&tail).ok_or_else(lost)?;
            write(&tail, at)?;
            at += TAIL_LEN as u64;
        }
    }
    Ok(())
}

/// The record at `offset`, if its header is undamaged and the file contains all of it.
fn header_at(pack: &PackFile, offset: u64, file_len: u64) -> Result<Option<FooterEntry>> {
    let mut head = [0; HEADER_LEN];
    if file_len.saturating_sub(offset) < HEADER_LEN as u64 {
        return Ok(None);
    }
    pack.read_exact_at(&mut head, offset)?;
    let header = RecordHeader::decode(&head, &pack.salt)
        .filter(|header| offset + header.record_len() <= file_len);
    Ok(header.and_then(|header| Some(FooterEntry::new(&header, offset.try_into().ok()?))))
}

/// The file of a pack below the packs' folder: `<first 2 hex digits>/<id>.pack`.
pub(crate) fn pack_path(root: &Path, id: PackId) -> PathBuf {
    let name = id.to_string();
    root.join(&name[..2]).join(format!("{name}.pack"))
}

pub(crate) const HEAD_LEN: u64 = 32;
const HEAD_MAGIC: &[u8; 8] = b"ANPACK1\n";
pub(crate) const TAIL_LEN: usize = 32;
const TAIL_MAGIC: &[u8; 8] = b"ANPACKE\n";
const FOOTER_ENTRY_LEN: usize = 48;
