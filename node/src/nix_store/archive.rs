//! Reads any range of a store path's NAR directly from the path's files, without storing the NAR. Blocks on the disk.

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
use crate::nix_store::file_places::FilePlaces;

/// Members exchange a NAR in pieces of this length; only the last is shorter.
pub(crate) const PIECE_LEN: u64 = 512 << 10;

pub(crate) fn piece_range(number: u64, nar_size: u64) -> Range<u64> {
    let start = number.saturating_mul(PIECE_LEN).min(nar_size);
    start..start.saturating_add(PIECE_LEN).min(nar_size)
}

/// Maps each byte range of a NAR to a file or to the framing in between. It takes about 300 bytes for each file.
#[derive(Default)]
pub(super) struct Archive {
    root: PathBuf,
    /// Each segment with its range in the NAR, in order and without gaps.
    parts: Vec<(Range<u64>, Part)>,
    /// A checksum of each piece, once the NAR is hashed. They detect a file that is corrupted later.
    checks: Option<Vec<u64>>,
    pub(super) len: u64,
}

enum Part {
    Framing(Vec<u8>),
    Contents(PathBuf),
}

impl Archive {
    /// Lists the files below `root`, and reads none. `nar_size` is as for [`dump_framing`].
    pub(super) fn list(root: &Path, nar_size: Option<u64>) -> Result<Archive, DumpError> {
        let archive = RefCell::new(Archive {
            root: root.to_owned(),
            ..Archive::default()
        });
        dump_framing(
            root,
            nar_size,
            &mut |framing| archive.borrow_mut().push_framing(framing),
            &mut |file, len| {
                archive
                    .borrow_mut()
                    .push(Part::Contents(file.to_owned()), len)
            },
        )?;
        Ok(archive.into_inner())
    }

    fn push_framing(&mut self, bytes: &[u8]) {
        if let Some((place, Part::Framing(framing))) = self.parts.last_mut() {
            framing.extend_from_slice(bytes);
            self.len += bytes.len() as u64;
            place.end = self.len;
        } else {
            self.push(Part::Framing(bytes.to_vec()), bytes.len() as u64);
        }
    }

    fn push(&mut self, part: Part, len: u64) {
        self.parts.push((self.len..self.len + len, part));
        self.len += len;
    }

    /// Reads all files to compute the NAR's hash, and records the checksum of each piece.
    pub(super) fn hash(&mut self) -> io::Result<NarHash> {
        let mut hasher = Sha256::default();
        let mut checks = Vec::new();
        for number in self.pieces() {
            let piece = self.read(piece_range(number, self.len))?;
            hasher.update(&piece);
            checks.push(checksum(&piece));
        }
        self.checks = Some(checks);
        Ok(NarHash::from_bytes(hasher.finish()))
    }

    pub(super) fn is_hashed(&self) -> bool {
        self.checks.is_some()
    }

    /// The approximate memory that this map takes.
    pub(super) fn weight(&self) -> usize {
        self.parts.len() * PART_WEIGHT + self.checks.as_deref().map_or(0, size_of_val)
    }

    pub(super) fn file_places(&self) -> FilePlaces {
        FilePlaces::new(self.parts.iter().filter_map(|(place, part)| match part {
            Part::Framing(_) => None,
            Part::Contents(file) => {
                let below_root = file.strip_prefix(&self.root).ok()?;
                Some((below_root.as_os_str().as_bytes(), place.clone()))
            }
        }))
    }

    pub(super) fn pieces(&self) -> Range<u64> {
        0..self.len.div_ceil(PIECE_LEN)
    }

    /// Reads one piece. `None` if the files cannot be read, or have changed since they were hashed.
    pub(super) fn piece(&self, number: u64) -> Option<Vec<u8>> {
        if !self.pieces().contains(&number) {
            return None;
        }
        let bytes = self.read(piece_range(number, self.len)).ok()?;
        match &self.checks {
            Some(checks) if checks[number as usize] != checksum(&bytes) => None,
            Some(_) | None => Some(bytes),
        }
    }

    /// Reads a range of the NAR without verifying it. The caller must check the bytes.
    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let index = |place: u64| self.parts.partition_point(|(part, _)| part.end <= place);
        let parts = self.parts[index(range.start)..].iter();
        for (place, part) in parts.take_while(|(place, _)| place.start < range.end) {
            let start = place.start.max(range.start);
            let end = place.end.min(range.end);
            let into = &mut bytes[(start - range.start) as usize..(end - range.start) as usize];
            let offset = start - place.start;
            match part {
                Part::Framing(framing) => {
                    into.copy_from_slice(&framing[offset as usize..][..into.len()])
                }
                Part::Contents(file) => File::open(file)?.read_exact_at(into, offset)?,
            }
        }
        Ok(bytes)
    }
}

/// The memory for one segment, including its share of the [`FileOffsets`].
const PART_WEIGHT: usize = 200;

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
            let mut archive = Archive::list(dir.path(), None).unwrap();
            let pieces: Vec<_> = archive
                .pieces()
                .map(|number| archive.piece(number).unwrap())
                .collect();
            assert!(pieces.concat() == nar, "{len}");
            assert_eq!(archive.hash().unwrap(), NarHash::of(&nar), "{len}");
            assert_eq!(archive.piece(archive.pieces().end), None);
            fs::write(dir.path().join("a"), vec![8; len]).unwrap();
            assert_eq!(archive.piece(0), None);
        }
    }
}
