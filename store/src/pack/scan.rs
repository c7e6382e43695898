//! Lists the records of a pack: from its footer if it is sealed, else by walking from header to header.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;

use crate::error::{IoContext, Result};
use crate::pack::{
    FOOTER_ENTRY_LEN, FooterEntry, HEAD_LEN, PackFile, TAIL_LEN, header_at, pack_path, read_tail,
    verified_header,
};
use crate::pack_id::PackId;
use crate::record::{HEADER_LEN, MAGIC as RECORD_MAGIC, PackSalt, RecordKind};

pub(crate) struct PackRecordList {
    /// The pack's records in file order, excluding the footer.
    pub(crate) entries: Vec<FooterEntry>,
    /// Bytes up to the end of the last complete record, footer and tail included if sealed.
    pub(crate) len: u64,
    pub(crate) sealed: bool,
}

impl PackRecordList {
    pub(crate) fn of_kind(&self, kind: RecordKind) -> impl Iterator<Item = &FooterEntry> {
        self.entries.iter().filter(move |entry| entry.kind == kind)
    }
}

/// Lists a pack: by its footer if that is intact, else record by record, skipping damaged ones.
pub(crate) fn read_contents(pack: &PackFile) -> Result<PackRecordList> {
    match read_footer(pack)? {
        Some(contents) => Ok(contents),
        None => walk(pack),
    }
}

/// Lists a pack after a crash, truncates any torn write, and syncs the rest, which its writer may not have done.
pub(crate) fn recover(root: &Path, id: PackId) -> Result<PackRecordList> {
    let pack = PackFile::open(root, id)?;
    let contents = read_contents(&pack)?;
    let path = pack_path(root, id);
    let truncate_and_sync = || -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(&path)?;
        if contents.len < file.metadata()?.len() {
            file.set_len(contents.len)?;
        }
        file.sync_all()
    };
    truncate_and_sync().context("settle pack", &path)?;
    Ok(contents)
}

fn read_footer(pack: &PackFile) -> Result<Option<PackRecordList>> {
    let len = pack.len()?;
    let Some(tail_at) = len.checked_sub(TAIL_LEN as u64).filter(|at| *at > HEAD_LEN) else {
        return Ok(None);
    };
    let mut tail = [0; TAIL_LEN];
    pack.read_exact_at(&mut tail, tail_at)?;
    let Some((footer_at, _)) = locate_footer(&tail, len) else {
        return Ok(None);
    };
    let mut record = vec![0; (tail_at - footer_at) as usize];
    pack.read_exact_at(&mut record, footer_at)?;
    let entries = decode_footer(&record, footer_at, &pack.salt);
    Ok(entries.map(|entries| PackRecordList {
        entries,
        len,
        sealed: true,
    }))
}

/// Parses the last bytes of a `len`-byte pack into the footer offset and the salt. `None` if the pack is not sealed.
pub(crate) fn locate_footer(end: &[u8], len: u64) -> Option<(u64, PackSalt)> {
    let tail_at = len.checked_sub(TAIL_LEN as u64)?;
    read_tail(end.last_chunk()?).filter(|(footer_at, _)| (HEAD_LEN..tail_at).contains(footer_at))
}

/// Decodes the footer record at `footer_at`. `None` if it is damaged.
pub(crate) fn decode_footer(
    record: &[u8],
    footer_at: u64,
    salt: &PackSalt,
) -> Option<Vec<FooterEntry>> {
    let at = FooterEntry {
        kind: RecordKind::Footer,
        key: [0; 32],
        offset: u32::try_from(footer_at).ok()?,
        raw_len: 0,
        body_len: u32::try_from(record.len().checked_sub(HEADER_LEN)?).ok()?,
    };
    verified_header(record, &at, salt)?;
    let (entries, rest) = record[HEADER_LEN..].as_chunks::<FOOTER_ENTRY_LEN>();
    let decoded = entries.iter().map(FooterEntry::decode);
    let entries: Vec<FooterEntry> = decoded.collect::<Option<_>>()?;
    let inside = |entry: &FooterEntry| {
        u64::from(entry.offset) >= HEAD_LEN
            && u64::from(entry.offset) + entry.record_len() <= footer_at
    };
    (rest.is_empty() && entries.iter().all(inside)).then_some(entries)
}

/// Lists a pack header by header. A record with a damaged body is left out, but still counts towards the length.
fn walk(pack: &PackFile) -> Result<PackRecordList> {
    let file_len = pack.len()?;
    let mut contents = PackRecordList {
        entries: Vec::new(),
        len: HEAD_LEN.min(file_len),
        sealed: false,
    };
    let mut at = HEAD_LEN;
    while let Some(entry) = next_record(pack, at, file_len)? {
        if entry.kind == RecordKind::Footer {
            break;
        }
        at = u64::from(entry.offset) + entry.record_len();
        contents.len = at;
        if pack.read_record(&entry)?.is_some() {
            contents.entries.push(entry);
        }
    }
    Ok(contents)
}

/// The first record at or after `at` whose header is undamaged and which the file contains completely.
///
/// The record normally starts at `at`. A damaged header hides its record's length, so the next one is searched for. A
/// header has a tag keyed with the pack's secret salt, which keeps uploaded bytes in a body from passing as one.
fn next_record(pack: &PackFile, at: u64, file_len: u64) -> Result<Option<FooterEntry>> {
    if let Some(entry) = header_at(pack, at, file_len)? {
        return Ok(Some(entry));
    }
    let mut window = vec![0; SEARCH_LEN];
    let mut from = at + 1;
    while from + (HEADER_LEN as u64) < file_len {
        let len = (file_len - from).min(SEARCH_LEN as u64) as usize;
        pack.read_exact_at(&mut window[..len], from)?;
        let candidates = window[..len].windows(RECORD_MAGIC.len()).enumerate();
        for (offset, _) in candidates.filter(|(_, bytes)| *bytes == RECORD_MAGIC) {
            if let Some(entry) = header_at(pack, from + offset as u64, file_len)? {
                return Ok(Some(entry));
            }
        }
        // Overlap the windows to catch a magic that spans the boundary.
        from += (len - RECORD_MAGIC.len() + 1) as u64;
    }
    Ok(None)
}

const SEARCH_LEN: usize = 1 << 20;
