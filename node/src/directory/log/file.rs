//! Reads and writes the file that stores one node's log, as a sequence of checksummed entries.
//!
//! **Shape**: an entry consists of the segment's length as u32 and its number as u64, both big-endian, then the first 8
//! bytes of the BLAKE3 of number and segment, and then the segment.
//!
//! **Damage**: a *torn* tail, which an interrupted write leaves, is truncated on open. A corrupt entry stays in the
//! file, unreadable, until a peer's copy repairs it. Later entries stay too, or this node could reuse the numbers of
//! its own segments. After corruption, the next entry is searched for byte by byte. A segment's contents could imitate
//! an entry, so a match counts only if the log's author has signed it with that number.
//!
//! This module never calls fsync. That is left to `sync.rs`.

use attic_store::atomic_file::{AtomicFile, PRIVATE_MODE};

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::segment::Segment;
use bytes::Bytes;

/// One node's log file, with an in-memory index of its entries. `LogFiles` has one for each node.
pub(super) struct LogFile {
    author: NodeId,
    /// The extension is `.next` between a rewrite and [`LogFile::replace_original`].
    pub(super) path: PathBuf,
    /// This is `None` while the log is [closed](LogFile::close).
    file: Option<Arc<File>>,
    /// The segment that `write_ahead` has put after the last entry. It stays out of `entries` and `len` while the
    /// caller syncs it to the disk. `append` then indexes it without writing it again.
    pub(super) ahead: Option<Bytes>,
    /// Entry locations by sequence number, including corrupt entries. Numbers ascend, with gaps in a compacted log.
    pub(super) entries: BTreeMap<u64, SegmentBytes>,
    pub(super) len: u64,
}

/// A segment's location in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentBytes {
    offset: u64,
    len: u32,
}

impl SegmentBytes {
    /// Returns the length of the entry, including its header.
    pub(super) fn entry_len(&self) -> u64 {
        HEAD_LEN as u64 + u64::from(self.len)
    }

    /// Returns the offset of the next entry.
    fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

impl LogFile {
    pub(super) fn open(path: &Path, author: NodeId) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        let mut log = Self {
            author,
            path: path.to_owned(),
            entries: BTreeMap::new(),
            len: 0,
            ahead: None,
            file: Some(Arc::new(file)),
        };
        log.scan()?;
        Ok(log)
    }

    /// Closes the file. Each later access opens it again.
    pub(super) fn close(&mut self) {
        self.file = None;
    }

    pub(super) fn keep_open(&mut self) -> io::Result<()> {
        self.file = Some(self.file()?);
        Ok(())
    }

    fn file(&self) -> io::Result<Arc<File>> {
        match &self.file {
            Some(file) => Ok(Arc::clone(file)),
            None => File::options()
                .read(true)
                .write(true)
                .open(&self.path)
                .map(Arc::new),
        }
    }

    /// Indexes the entries and truncates a torn tail.
    fn scan(&mut self) -> io::Result<()> {
        let end = self.file()?.metadata()?.len();
        while self.len < end {
            let at = self.len;
            if let Some((seq, entry, _)) = self.read_intact(at, end)? {
                self.len = entry.end();
                self.entries.insert(seq, entry);
                continue;
            }
            match self.find_intact_entry(at + 1, end)? {
                Some((next, seq)) => self.index_corrupt_range(at, next, seq)?,
                None if self.is_torn(at, end)? => {
                    let lost = end - at;
                    tracing::warn!(file = %self.path.display(), lost, "cut off the torn end of a log");
                    self.file()?.set_len(at)?;
                    return Ok(());
                }
                None => self.index_corrupt_tail(at, end)?,
            }
            let lost = self.len - at;
            tracing::warn!(file = %self.path.display(), at, lost, "a part of a log is corrupt");
        }
        Ok(())
    }

    /// Reads the entry at `offset`, if it is intact and its number is higher than all indexed ones.
    fn read_intact(&self, offset: u64, end: u64) -> io::Result<Option<(u64, SegmentBytes, Bytes)>> {
        let Some(head) = self.read_head(offset, end)? else {
            return Ok(None);
        };
        let (len, seq, _) = parse_head(&head);
        let offset = offset + HEAD_LEN as u64;
        let entry = SegmentBytes { offset, len };
        let is_in_sequence = len <= SEGMENT_LEN_MAX && entry.end() <= end && self.last_seq() < seq;
        if !is_in_sequence {
            return Ok(None);
        }
        let segment = read_entry(&*self.file()?, seq, entry)?;
        Ok(segment.map(|segment| (seq, entry, segment)))
    }

    /// Returns the offset and number of the first intact, signed entry at or after `from`.
    fn find_intact_entry(&self, mut from: u64, end: u64) -> io::Result<Option<(u64, u64)>> {
        let mut window = vec![0; SEARCH_LEN];
        while from + HEAD_LEN as u64 <= end {
            let len = window.len().min((end - from) as usize);
            self.file()?.read_exact_at(&mut window[..len], from)?;
            for (at, head) in (from..).zip(window[..len].windows(HEAD_LEN)) {
                let (len, seq, _) = parse_head(head.first_chunk().expect("that long"));
                // This cheap filter passes only about one offset in 10^9.
                let is_plausible =
                    len <= SEGMENT_LEN_MAX && self.last_seq() < seq && seq <= SEQ_MAX;
                if is_plausible
                    && let Some((_, _, segment)) = self.read_intact(at, end)?
                    && self.is_signed(seq, segment)
                {
                    return Ok(Some((at, seq)));
                }
            }
            from += (len - HEAD_LEN + 1) as u64;
        }
        Ok(None)
    }

    /// Returns whether the log's author has signed this as its `seq`-th segment.
    fn is_signed(&self, seq: u64, segment: Bytes) -> bool {
        Segment::decode(segment).is_ok_and(|segment| {
            let head = segment.head();
            (head.node, head.seq) == (self.author, seq) && segment.verify().is_ok()
        })
    }

    /// Returns whether the bytes from `at` to the end are a partially written entry, which is too short or ends in
    /// zeros, as opposed to a complete entry that was corrupted later.
    fn is_torn(&self, at: u64, end: u64) -> io::Result<bool> {
        let Some(head) = self.read_head(at, end)? else {
            return Ok(true);
        };
        let (len, seq, written_checksum) = parse_head(&head);
        let remaining_len = end - at - HEAD_LEN as u64;
        let reaches_end = len <= SEGMENT_LEN_MAX && u64::from(len) >= remaining_len;
        if reaches_end || head == [0; HEAD_LEN] {
            // After a crash, the file may have its new length while its last page was never written and reads as zeros.
            let page = at.max((end - 1) / PAGE_LEN * PAGE_LEN);
            let mut last_page = vec![0; (end - page) as usize];
            self.file()?.read_exact_at(&mut last_page, page)?;
            if last_page.iter().all(|byte| *byte == 0) {
                return Ok(true);
            }
        }
        // An entry that fits into the file was written completely, so it is corrupt and not torn.
        if !reaches_end || u64::from(len) == remaining_len {
            return Ok(false);
        }
        let mut rest = vec![0; remaining_len as usize];
        self.file()?
            .read_exact_at(&mut rest, at + HEAD_LEN as u64)?;
        // The length points beyond the file. If the remaining bytes match the checksum, only the length is corrupt.
        Ok(checksum(seq, &rest) != written_checksum)
    }

    /// Indexes the corrupt bytes between offset `at` and the intact entry `seq` at offset `next`. They get the numbers
    /// missing before `seq`, but no more than headers fit into the gap, since a compacted log skips numbers.
    fn index_corrupt_range(&mut self, at: u64, next: u64, seq: u64) -> io::Result<()> {
        let entries_max = (next - at) / HEAD_LEN as u64;
        let first = if self.entries.is_empty() {
            // A log need not start at 1. Its first header gives the number if plausible; else one entry is assumed.
            let head = self.read_head(at, next)?.map(|head| parse_head(&head).1);
            let first = head.filter(|first| *first < seq && seq - first <= entries_max);
            first.unwrap_or(seq.saturating_sub(1)).max(1)
        } else {
            self.last_seq() + 1
        };
        self.len = next;
        self.index_unreadable(at, next, first.max(seq.saturating_sub(entries_max))..seq)
    }

    /// Records the unreadable entries at the end of the file: one, and one more for each consecutive header after it.
    fn index_corrupt_tail(&mut self, at: u64, end: u64) -> io::Result<()> {
        let first = self.last_seq() + 1;
        let mut after = first + 1;
        let mut offset = at;
        while let Some(head) = self.read_head(offset, end)? {
            offset += HEAD_LEN as u64 + u64::from(parse_head(&head).0);
            match self.read_head(offset, end)? {
                Some(next) if parse_head(&next).1 == after => after += 1,
                _ => break,
            }
        }
        self.len = end;
        self.index_unreadable(at, end, first..after)
    }

    /// Indexes `seqs` as lying in `at..next`. A single entry must fill that range, which repairs a corrupt length.
    fn index_unreadable(&mut self, at: u64, next: u64, seqs: Range<u64>) -> io::Result<()> {
        let offset = at + HEAD_LEN as u64;
        // The boundaries between several entries are unknown, so each gets the length 0.
        let single_seq = (seqs.end - seqs.start == 1).then_some(seqs.start);
        let len = if single_seq.is_some() {
            next.checked_sub(offset)
                .and_then(|len| u32::try_from(len).ok())
                .filter(|len| *len <= SEGMENT_LEN_MAX)
                .unwrap_or(0)
        } else {
            0
        };
        self.entries
            .extend(seqs.map(|seq| (seq, SegmentBytes { offset, len })));
        if let Some(seq) = single_seq
            && let Some(segment) = self.read(seq)?
        {
            self.overwrite(seq, &segment)?;
        }
        Ok(())
    }

    fn read_head(&self, offset: u64, end: u64) -> io::Result<Option<[u8; HEAD_LEN]>> {
        if offset + HEAD_LEN as u64 > end {
            return Ok(None);
        }
        let mut head = [0; HEAD_LEN];
        self.file()?.read_exact_at(&mut head, offset)?;
        Ok(Some(head))
    }

    fn last_seq(&self) -> u64 {
        self.entries.keys().next_back().copied().unwrap_or(0)
    }

    /// Copies the entries from `first` on into a new file, and switches to that file. `patch` replaces or adds one
    /// segment. Unreadable entries keep their numbers. A crash leaves the original file intact.
    pub(super) fn rewrite(&mut self, first: u64, patch: Option<(u64, &[u8])>) -> io::Result<()> {
        let path = self.path.with_extension(COPY_EXTENSION);
        let next = AtomicFile::create_via(path.with_extension("tmp"), &path, PRIVATE_MODE)?;
        let mut log = Self {
            author: self.author,
            path,
            entries: BTreeMap::new(),
            len: 0,
            ahead: None,
            file: Some(Arc::new(next.file().try_clone()?)),
        };
        let mut seqs: BTreeSet<_> = self.entries.range(first..).map(|(seq, _)| *seq).collect();
        seqs.extend(patch.map(|(seq, _)| seq));
        for seq in seqs {
            let segment = match patch.filter(|(patched, _)| *patched == seq) {
                Some((_, segment)) => Some(Bytes::copy_from_slice(segment)),
                None => self.read(seq)?,
            };
            match segment {
                Some(segment) => log.append(seq, &segment)?,
                None => log.append_with(seq, &[], NO_CHECKSUM)?,
            }
        }
        next.commit_unsynced()?;
        if self.file.is_none() {
            log.close();
        }
        *self = log;
        Ok(())
    }

    /// Replaces the original file with the rewritten copy. The caller must have synced the copy.
    pub(super) fn replace_original(&mut self) -> io::Result<()> {
        let path = self.path.with_extension("log");
        fs::rename(&self.path, &path)?;
        self.path = path;
        Ok(())
    }

    /// Overwrites a segment in place. Returns false if the length differs.
    pub(super) fn overwrite(&self, seq: u64, segment: &[u8]) -> io::Result<bool> {
        let entry = self.entries.get(&seq);
        let Some(entry) = entry.filter(|entry| entry.len as usize == segment.len()) else {
            return Ok(false);
        };
        let bytes = encode_entry(seq, segment, checksum(seq, segment));
        self.file()?
            .write_all_at(&bytes, entry.offset - HEAD_LEN as u64)?;
        Ok(true)
    }

    /// Reads segment `seq`, if it is present and intact.
    pub(super) fn read(&self, seq: u64) -> io::Result<Option<Bytes>> {
        let entry = self.entries.get(&seq);
        entry.map_or(Ok(None), |entry| read_entry(&*self.file()?, seq, *entry))
    }

    pub(super) fn append(&mut self, seq: u64, segment: &[u8]) -> io::Result<()> {
        self.append_with(seq, segment, checksum(seq, segment))
    }

    fn append_with(&mut self, seq: u64, segment: &[u8], checksum: [u8; 8]) -> io::Result<()> {
        if self.ahead.take_if(|ahead| **ahead == *segment).is_none() {
            self.write_at_end(seq, segment, checksum)?;
        }
        let entry = SegmentBytes {
            offset: self.len + HEAD_LEN as u64,
            len: segment.len() as u32,
        };
        self.entries.insert(seq, entry);
        self.len = entry.end();
        Ok(())
    }

    /// Writes a segment without indexing it, which a later `append` does. Returns the file, for the caller to sync.
    pub(super) fn write_ahead(&mut self, seq: u64, segment: &Bytes) -> io::Result<File> {
        self.write_at_end(seq, segment, checksum(seq, segment))?;
        self.ahead = Some(segment.clone());
        self.file()?.try_clone()
    }

    pub(super) fn discard_ahead(&mut self) -> io::Result<()> {
        if self.ahead.is_some() {
            self.file()?.set_len(self.len)?;
            self.ahead = None;
        }
        Ok(())
    }

    fn write_at_end(&mut self, seq: u64, segment: &[u8], checksum: [u8; 8]) -> io::Result<()> {
        let ascends = self.entries.is_empty() || self.last_seq() < seq;
        if !ascends || segment.len() > SEGMENT_LEN_MAX as usize {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.discard_ahead()?;
        let bytes = encode_entry(seq, segment, checksum);
        let file = self.file()?;
        if let Err(error) = file.write_all_at(&bytes, self.len) {
            // If this fails, the next start truncates the partial entry.
            let _ = file.set_len(self.len);
            return Err(error);
        }
        Ok(())
    }

    pub(super) fn truncate_after(&mut self, seq: u64) -> io::Result<()> {
        let Some(from) = seq.checked_add(1) else {
            return Ok(());
        };
        let beyond = self.entries.split_off(&from);
        if let Some(entry) = beyond.values().next() {
            self.ahead = None;
            self.len = entry.offset - HEAD_LEN as u64;
            self.file()?.set_len(self.len)?;
        }
        Ok(())
    }
}

/// Encodes an entry. `segment` must be within the length limit.
pub(super) fn encode_entry(seq: u64, segment: &[u8], checksum: [u8; 8]) -> Vec<u8> {
    let len = (segment.len() as u32).to_be_bytes();
    [&len[..], &seq.to_be_bytes(), &checksum, segment].concat()
}

/// Reads a segment, if it is intact.
fn read_entry(file: &File, seq: u64, entry: SegmentBytes) -> io::Result<Option<Bytes>> {
    let mut bytes = vec![0; HEAD_LEN + entry.len as usize];
    match file.read_exact_at(&mut bytes, entry.offset - HEAD_LEN as u64) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let (head, _) = bytes.split_first_chunk().expect("it is that long");
    let (_, written_seq, written_checksum) = parse_head(head);
    let segment = Bytes::from(bytes).split_off(HEAD_LEN);
    let intact = written_seq == seq && written_checksum == checksum(seq, &segment);
    Ok(intact.then_some(segment))
}

/// Returns the segment's length, its sequence number and the checksum.
fn parse_head(head: &[u8; HEAD_LEN]) -> (u32, u64, [u8; 8]) {
    let [a, b, c, d, rest @ ..] = head;
    let (seq, checksum) = rest.split_at(8);
    (
        u32::from_be_bytes([*a, *b, *c, *d]),
        u64::from_be_bytes(seq.try_into().expect("8 bytes")),
        checksum.try_into().expect("8 bytes"),
    )
}

pub(super) fn checksum(seq: u64, segment: &[u8]) -> [u8; 8] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seq.to_be_bytes()).update(segment);
    let mut checksum = [0; 8];
    hasher.finalize_xof().fill(&mut checksum);
    checksum
}

pub(super) const COPY_EXTENSION: &str = "next";
pub(super) const HEAD_LEN: usize = 20;
/// This is far above the real limit, so a larger value means a corrupt length.
const SEGMENT_LEN_MAX: u32 = 1 << 20;
/// Record positions have 32 bits, so a higher number is corrupt.
const SEQ_MAX: u64 = u32::MAX as u64;
/// The unit in which the OS writes.
const PAGE_LEN: u64 = 4096;
/// The number of bytes read at a time while searching for an entry.
const SEARCH_LEN: usize = 64 << 10;
/// The checksum of the placeholder for an unreadable entry in a rewritten file. It matches no segment.
const NO_CHECKSUM: [u8; 8] = [0; 8];
