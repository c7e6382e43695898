//! The NAR of a store path, checked once and then read in pieces from the path's own files. Blocking.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use attic_store::frame::check;
use attic_store::{NarHash, Sha256};

use crate::nix_store::dump::{DumpError, dump_files};

/// Members exchange a NAR in pieces of this length; only the last is shorter.
pub(crate) const PIECE_LEN: u64 = 512 << 10;

pub(crate) fn piece_range(number: u64, nar_size: u64) -> Range<u64> {
    let start = number.saturating_mul(PIECE_LEN).min(nar_size);
    start..start.saturating_add(PIECE_LEN).min(nar_size)
}

/// Takes some 300 bytes for each file, and none for its contents.
#[derive(Default)]
pub(super) struct Archive {
    /// Each part with its place in the NAR, without gaps.
    parts: Vec<(Range<u64>, Part)>,
    /// A checksum of each piece, since a file may decay after the whole was hashed.
    checks: Vec<u64>,
    len: u64,
}

enum Part {
    Framing(Vec<u8>),
    Contents(PathBuf),
}

impl Archive {
    /// Reads all files below `root`, and returns the hash of their NAR. `nar_size` is as for
    /// [`dump_files`].
    pub(super) fn scan(
        root: &Path,
        nar_size: Option<u64>,
    ) -> Result<(Archive, NarHash), DumpError> {
        let archive = RefCell::new(Archive::default());
        let mut hasher = Sha256::default();
        let mut piece = Vec::new();
        let sink = |bytes: &[u8]| {
            hasher.update(bytes);
            archive.borrow_mut().append(bytes, &mut piece);
            ControlFlow::Continue(())
        };
        dump_files(root, nar_size, sink, &mut |file, len| {
            let archive = &mut *archive.borrow_mut();
            let place = archive.len..archive.len + len;
            archive.parts.push((place, Part::Contents(file.to_owned())));
        })?;
        let mut archive = archive.into_inner();
        archive.checks.push(check(&piece));
        Ok((archive, NarHash::from_bytes(hasher.finish())))
    }

    fn append(&mut self, mut bytes: &[u8], piece: &mut Vec<u8>) {
        let end = self.len + bytes.len() as u64;
        match self.parts.last_mut() {
            Some((place, Part::Contents(_))) if end <= place.end => {}
            Some((place, Part::Framing(framing))) => {
                framing.extend_from_slice(bytes);
                place.end = end;
            }
            Some(_) | None => self
                .parts
                .push((self.len..end, Part::Framing(bytes.to_vec()))),
        }
        self.len = end;
        while let Some((filling, rest)) = bytes.split_at_checked(PIECE_LEN as usize - piece.len()) {
            piece.extend_from_slice(filling);
            self.checks.push(check(piece));
            piece.clear();
            bytes = rest;
        }
        piece.extend_from_slice(bytes);
    }

    /// About the memory that it takes.
    pub(super) fn weight(&self) -> usize {
        self.parts.len() * PART_WEIGHT + size_of_val(&self.checks[..])
    }

    pub(super) fn pieces(&self) -> Range<u64> {
        0..self.len.div_ceil(PIECE_LEN)
    }

    /// `None` if the files have changed since the scan.
    pub(super) fn piece(&self, number: u64) -> Option<Vec<u8>> {
        let expected = self.checks.get(usize::try_from(number).ok()?)?;
        let bytes = self.read(piece_range(number, self.len)).ok()?;
        (check(&bytes) == *expected).then_some(bytes)
    }

    /// The caller checks the bytes.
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

const PART_WEIGHT: usize = 160;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn pieces_add_up_to_the_nar_until_a_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("b"), "").unwrap();
        fs::write(dir.path().join("c"), "odd").unwrap();
        std::os::unix::fs::symlink("a", dir.path().join("d")).unwrap();
        // Moves the border of two pieces through the other entries, and past the end.
        for len in (PIECE_LEN as usize - 904..PIECE_LEN as usize).step_by(8) {
            fs::write(dir.path().join("a"), vec![7; len]).unwrap();
            let (archive, hash) = Archive::scan(dir.path(), None).unwrap();
            let pieces: Vec<_> = archive
                .pieces()
                .map(|number| archive.piece(number).unwrap())
                .collect();
            assert_eq!(NarHash::of(&pieces.concat()), hash, "{len}");
            fs::write(dir.path().join("a"), vec![8; len]).unwrap();
            assert_eq!(archive.piece(0), None);
        }
    }
}
