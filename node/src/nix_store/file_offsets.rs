//! Estimates where a piece of a NAR lies in an older version of the same package, by matching file names. A member that
//! has the older NAR then needs only a delta against that region.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

/// The byte range of each non-empty file in one NAR.
#[derive(Default)]
pub(super) struct FileOffsets {
    files: Vec<(CrossVersionFileKey, Range<u64>)>,
    by_key: HashMap<CrossVersionFileKey, usize>,
}

/// Identifies a file across the versions of a package.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct CrossVersionFileKey {
    /// A hash of its path without digits, since many names have the version in them.
    name_hash: u64,
    /// The number of earlier files with that hash.
    rank: u32,
}

impl FileOffsets {
    /// Takes the path of each file below the root, and the range of its contents in the NAR.
    pub(super) fn new<'a>(files: impl Iterator<Item = (&'a [u8], Range<u64>)>) -> Self {
        let mut offsets = Self::default();
        let mut counts = HashMap::<u64, u32>::new();
        for (path, range) in files.filter(|(_, range)| !range.is_empty()) {
            let mut hasher = DefaultHasher::new();
            for byte in path.iter().filter(|byte| !byte.is_ascii_digit()) {
                byte.hash(&mut hasher);
            }
            let name_hash = hasher.finish();
            let count = counts.entry(name_hash).or_default();
            let rank = *count;
            let key = CrossVersionFileKey { name_hash, rank };
            *count += 1;
            offsets.by_key.insert(key, offsets.files.len());
            offsets.files.push((key, range));
        }
        offsets
    }

    /// Where `piece` would begin in `base`. `None` if the base has none of its files.
    ///
    /// Of the files that both have, the one with the most bytes in the piece decides.
    pub(super) fn start_in(&self, base: &Self, piece: Range<u64>) -> Option<u64> {
        let overlap = |file: &Range<u64>| file.start.max(piece.start)..file.end.min(piece.end);
        let first = self
            .files
            .partition_point(|(_, file)| file.end <= piece.start);
        let (new, old) = self.files[first..]
            .iter()
            .take_while(|(_, file)| file.start < piece.end)
            .filter_map(|(key, file)| Some((file, &base.files[*base.by_key.get(key)?].1)))
            .max_by_key(|(file, _)| len(&overlap(file)))?;
        // The file may have changed its size. So the middle of its overlap with the piece is mapped to the same
        // fraction of the old file, and the piece's start lies as far before that point as it does here.
        let middle = overlap(new).start.midpoint(overlap(new).end);
        let in_old = u128::from(middle - new.start) * u128::from(len(old)) / u128::from(len(new));
        Some((old.start + in_old as u64).saturating_sub(middle - piece.start))
    }
}

fn len(range: &Range<u64>) -> u64 {
    range.end - range.start
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files with these lengths, without gaps.
    fn offsets(files: &[(&str, u64)]) -> FileOffsets {
        let mut end = 0;
        FileOffsets::new(files.iter().map(|(name_hash, len)| {
            end += len;
            (name_hash.as_bytes(), end - len..end)
        }))
    }

    #[test]
    fn a_piece_is_found_by_its_files_whatever_has_grown_before_it() {
        let old = offsets(&[
            ("bin", 100),
            ("1.sql", 50),
            ("2.sql", 50),
            ("lib-1.9.so", 400),
        ]);
        let new = offsets(&[
            ("added", 1000),
            ("bin", 200),
            ("empty", 0),
            ("1.sql", 50),
            ("2.sql", 50),
            ("lib-1.10.so", 400),
        ]);
        for (piece, expected) in [
            (0..100, None),
            (950..1020, Some(0)),
            (1140..1160, Some(65)),
            (1250..1300, Some(150)),
            (1290..1400, Some(190)),
            (1600..1800, Some(500)),
            (1700..1800, None),
        ] {
            assert_eq!(new.start_in(&old, piece.clone()), expected, "{piece:?}");
        }
    }
}
