//! Reads any range of a store path's NAR directly from the path's files, without storing the NAR. Blocks on the disk. A
//! NAR consists of the files' contents and of framing: the names, types, lengths and padding between them.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use attic_store::frame::checksum;
use attic_store::{NarHash, Sha256};

use crate::nix_store::dump::{DumpError, dump_framing};
use crate::nix_store::file_offsets::FileOffsets;

/// Members exchange a NAR from a Nix store in *pieces* of this length; only the last is shorter.
pub(crate) const PIECE_LEN: u64 = 512 << 10;

pub(crate) fn piece_range(number: u64, nar_size: u64) -> Range<u64> {
    let start = number.saturating_mul(PIECE_LEN).min(nar_size);
    start..start.saturating_add(PIECE_LEN).min(nar_size)
}

/// Maps each byte range of a NAR to a file or to the framing in between. It takes about 300 bytes for each file.
#[derive(Default)]
pub(super) struct NarFileMap {
    root: PathBuf,
    /// Each segment with its range in the NAR, in order and without gaps.
    parts: Vec<(Range<u64>, NarPart)>,
    /// A checksum of each piece, once the NAR is hashed. They detect a file that is corrupted later.
    checksums: Option<Vec<u64>>,
    pub(super) len: u64,
}

enum NarPart {
    Framing(Vec<u8>),
    Contents(PathBuf),
}

impl NarFileMap {
    /// Lists the files below `root`, and reads none. `nar_size` decides whether to strip Nix's case-hack name suffixes.
    pub(super) fn list(root: &Path, nar_size: Option<u64>) -> Result<Self, DumpError> {
        let file_map = RefCell::new(Self {
            root: root.to_owned(),
            ..Self::default()
        });
        dump_framing(
            root,
            nar_size,
            &mut |framing| file_map.borrow_mut().push_framing(framing),
            &mut |file, len| {
                let contents = NarPart::Contents(file.to_owned());
                file_map.borrow_mut().push(contents, len)
            },
        )?;
        Ok(file_map.into_inner())
    }

    fn push_framing(&mut self, bytes: &[u8]) {
        if let Some((span, NarPart::Framing(framing))) = self.parts.last_mut() {
            framing.extend_from_slice(bytes);
            self.len += bytes.len() as u64;
            span.end = self.len;
        } else {
            self.push(NarPart::Framing(bytes.to_vec()), bytes.len() as u64);
        }
    }

    fn push(&mut self, part: NarPart, len: u64) {
        self.parts.push((self.len..self.len + len, part));
        self.len += len;
    }

    /// Reads all files to compute the NAR's hash, and records the checksum of each piece.
    pub(super) fn compute_hash(&mut self) -> io::Result<NarHash> {
        let mut hasher = Sha256::default();
        let mut checksums = Vec::new();
        for number in self.piece_numbers() {
            let piece = self.read(piece_range(number, self.len))?;
            hasher.update(&piece);
            checksums.push(checksum(&piece));
        }
        self.checksums = Some(checksums);
        Ok(NarHash::from_bytes(hasher.finish()))
    }

    pub(super) fn is_hashed(&self) -> bool {
        self.checksums.is_some()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.parts.len() * PART_MEMORY_BYTES + self.checksums.as_deref().map_or(0, size_of_val)
    }

    pub(super) fn file_offsets(&self) -> FileOffsets {
        FileOffsets::new(self.parts.iter().filter_map(|(span, part)| match part {
            NarPart::Framing(_) => None,
            NarPart::Contents(file) => {
                let below_root = file.strip_prefix(&self.root).ok()?;
                Some((below_root.as_os_str().as_bytes(), span.clone()))
            }
        }))
    }

    pub(super) fn piece_numbers(&self) -> Range<u64> {
        0..self.len.div_ceil(PIECE_LEN)
    }

    /// Reads one piece. `None` if the files cannot be read, or have changed since they were hashed.
    pub(super) fn read_piece(&self, number: u64) -> Option<Vec<u8>> {
        if !self.piece_numbers().contains(&number) {
            return None;
        }
        let bytes = self.read(piece_range(number, self.len)).ok()?;
        match &self.checksums {
            Some(checksums) if checksums[number as usize] != checksum(&bytes) => None,
            Some(_) | None => Some(bytes),
        }
    }

    /// Reads a range of the NAR without verifying it. The caller must check the bytes.
    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let index = |offset: u64| self.parts.partition_point(|(part, _)| part.end <= offset);
        let parts = self.parts[index(range.start)..].iter();
        for (span, part) in parts.take_while(|(span, _)| span.start < range.end) {
            let start = span.start.max(range.start);
            let end = span.end.min(range.end);
            let into = &mut bytes[(start - range.start) as usize..(end - range.start) as usize];
            let offset = start - span.start;
            match part {
                NarPart::Framing(framing) => {
                    into.copy_from_slice(&framing[offset as usize..][..into.len()])
                }
                NarPart::Contents(file) => File::open(file)?.read_exact_at(into, offset)?,
            }
        }
        Ok(bytes)
    }
}

/// The estimated memory for one segment, including its share of the [`FileOffsets`], which locate files for deltas.
const PART_MEMORY_BYTES: usize = 200;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::ops::ControlFlow;

    use super::*;
    use crate::nix_store::dump::dump;

    #[test]
    fn pieces_add_up_to_the_nar_until_a_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("b"), "").unwrap();
        fs::write(dir.path().join("c"), "odd").unwrap();
        std::os::unix::fs::symlink("a", dir.path().join("d")).unwrap();
        // Moves the border of two pieces through the other entries, and past the end.
        for len in (PIECE_LEN as usize - 904..PIECE_LEN as usize).step_by(8) {
            fs::write(dir.path().join("a"), vec![7; len]).unwrap();
            let mut nar = Vec::new();
            let sink = |bytes: &[u8]| {
                nar.extend_from_slice(bytes);
                ControlFlow::Continue(())
            };
            dump(dir.path(), None, sink).unwrap();
            let mut file_map = NarFileMap::list(dir.path(), None).unwrap();
            let piece_numbers: Vec<_> = file_map
                .piece_numbers()
                .map(|number| file_map.read_piece(number).unwrap())
                .collect();
            assert!(piece_numbers.concat() == nar, "{len}");
            assert_eq!(file_map.compute_hash().unwrap(), NarHash::of(&nar), "{len}");
            assert_eq!(file_map.read_piece(file_map.piece_numbers().end), None);
            fs::write(dir.path().join("a"), vec![8; len]).unwrap();
            assert_eq!(file_map.read_piece(0), None);
        }
    }
}
