//! Cuts a NAR into chunks by content, so that similar NARs share most of their chunks.
//!
//! [`Chunker`] is FastCDC (Xia et al., 2020, normalisation level 1) over the uncompressed NAR. Each manifest records
//! the [`CHUNKER_VERSION`], so that a later version can have other parameters. The crate documentation has the
//! measurement that chose them.

use fastcdc::v2020::FastCDC;

/// Maximum chunk length in bytes for any version. Bounds buffers and untrusted lengths.
pub const CHUNK_LEN_MAX: usize = 1 << 20;

/// The version of the chunking parameters: FastCDC 2020, minimum 32, average 128, maximum 512 KiB.
pub const CHUNKER_VERSION: u8 = 1;

/// Cuts a byte stream into chunks.
///
/// The cuts depend on the bytes alone, never on how the bytes were split over calls. A chunk is
/// passed on as soon as its end is certain, or 32 KiB later. At most four chunks of the maximum length are buffered.
#[derive(Default)]
pub struct Chunker {
    pending: Vec<u8>,
    /// Offset of the next chunk in `pending`.
    start: usize,
    /// Bytes of the next chunk scanned without finding a cut. It is kept even, as FastCDC reads two bytes at a time.
    scanned: usize,
}

impl Chunker {
    /// Takes the next bytes and passes every chunk they complete to `emit`, in order.
    pub fn push(&mut self, mut bytes: &[u8], emit: &mut impl FnMut(&[u8])) {
        // Emitted bytes are removed only when the buffer of four longest chunks is full, so that bytes seldom move.
        let window = 4 * CUT_LEN_MAX;
        while !bytes.is_empty() {
            let capacity = window - self.pending.len();
            let (now, later) = bytes.split_at(capacity.min(bytes.len()));
            self.pending.extend_from_slice(now);
            bytes = later;
            let is_full = self.pending.len() == window;
            if is_full || self.pending.len() - self.start >= self.scanned + SCAN_LEN_MIN {
                self.emit_final_chunks(emit);
            }
            if is_full {
                self.pending.drain(..self.start);
                self.start = 0;
            }
        }
    }

    /// Ends the stream: passes the remaining chunks to `emit`.
    pub fn finish(mut self, emit: &mut impl FnMut(&[u8])) {
        while self.start < self.pending.len() {
            let len = self.next_len();
            self.cut(len, emit);
        }
    }

    /// Emits the chunks that later input cannot change: a chunk is final if it ends before the
    /// pending data does or has the maximum length.
    fn emit_final_chunks(&mut self, emit: &mut impl FnMut(&[u8])) {
        loop {
            let len = self.next_len();
            let pending = self.pending.len() - self.start;
            if len == pending && len < CUT_LEN_MAX {
                self.scanned = len & !1;
                return;
            }
            self.cut(len, emit);
        }
    }

    fn cut(&mut self, len: usize, emit: &mut impl FnMut(&[u8])) {
        let end = self.start + len;
        emit(&self.pending[self.start..end]);
        self.start = end;
        self.scanned = 0;
    }

    /// Length of the next chunk if the stream ended now.
    ///
    /// Resumes the previous scan. The hash at a byte depends only on that byte and the 63 before
    /// it, because older bytes are shifted out of its 64 bits.
    fn next_len(&self) -> usize {
        let chunk = &self.pending[self.start..];
        let len_from = |from| {
            FastCDC::new(chunk, from, CUT_LEN_AVERAGE, CUT_LEN_MAX)
                .cut(0, chunk.len())
                .1
        };
        let from = self
            .scanned
            .saturating_sub(HASH_WINDOW_LEN)
            .max(CUT_LEN_MIN);
        match len_from(from) {
            // The hash restarts at `from`, so a cut in the bytes that were already scanned is false. Scan them all.
            len if from > CUT_LEN_MIN && len < self.scanned => len_from(CUT_LEN_MIN),
            len => len,
        }
    }
}

const CUT_LEN_MIN: usize = 32 << 10;
const CUT_LEN_AVERAGE: usize = 128 << 10;
const CUT_LEN_MAX: usize = 512 << 10;
/// A scan resumes only after this many new bytes, so that small writes do not each pay for one.
const SCAN_LEN_MIN: usize = 32 << 10;
/// The bytes on which the rolling hash depends. A resumed scan goes back this far to rebuild it.
const HASH_WINDOW_LEN: usize = 64;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ChunkId;
    use crate::seed::noise;

    fn cut(pieces: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut chunks = Vec::new();
        let mut chunker = Chunker::default();
        for piece in pieces {
            chunker.push(piece, &mut |chunk| chunks.push(chunk.to_vec()));
        }
        chunker.finish(&mut |chunk| chunks.push(chunk.to_vec()));
        chunks
    }

    #[test]
    fn an_empty_stream_has_no_chunks() {
        assert!(cut(&[]).is_empty());
        assert!(cut(&[b""]).is_empty());
    }

    #[test]
    fn chunks_keep_to_their_bounds_and_lose_nothing() {
        let data = noise(&[1], 5_000_000);
        let chunks = cut(&[&data]);
        let min = CUT_LEN_MIN;
        let max = CUT_LEN_MAX;
        let (last, rest) = chunks.split_last().expect("chunks");
        assert!(rest.iter().all(|chunk| (min..=max).contains(&chunk.len())));
        assert!(last.len() <= max);
        assert_eq!(chunks.concat(), data);
    }

    /// An insertion near the start changes the chunks around it and no others.
    #[test]
    fn an_edit_changes_few_chunks() {
        let data = noise(&[2], 8_000_000);
        let edited = [&data[..1_000_000], b"edit", &data[1_000_000..]].concat();
        let before: std::collections::BTreeSet<_> = cut(&[&data])
            .iter()
            .map(|chunk| ChunkId::of(chunk))
            .collect();
        let fresh = cut(&[&edited])
            .iter()
            .filter(|chunk| !before.contains(&ChunkId::of(chunk)))
            .count();
        assert!(fresh <= 3, "{fresh} of {} chunks changed", before.len());
    }

    /// The same input gives the same chunk ids on every node and architecture.
    #[test]
    fn same_input_gives_the_same_chunk_ids_everywhere() {
        let chunks = cut(&[&noise(&[3], 3_000_000)]);
        let lens: Vec<usize> = chunks.iter().map(Vec::len).collect();
        assert_eq!(lens, GOLDEN_LENS);
        let mut ids = blake3::Hasher::new();
        for chunk in &chunks {
            ids.update(ChunkId::of(chunk).as_bytes());
        }
        assert_eq!(ids.finalize().to_hex().as_str(), GOLDEN_IDS);
    }

    /// Complete chunks from a slow source are emitted without waiting for more input.
    #[test]
    fn a_chunk_is_passed_on_once_its_end_is_certain() {
        let ends = GOLDEN_LENS.iter().scan(0, |end, len| {
            *end += len;
            Some(*end)
        });
        let ends: Vec<usize> = ends.collect();
        let mut lens = Vec::new();
        let mut pushed = 0;
        let mut chunker = Chunker::default();
        for piece in noise(&[3], 3_000_000).chunks(1000) {
            chunker.push(piece, &mut |chunk| lens.push(chunk.len()));
            pushed += piece.len();
            let certain = ends.iter().filter(|end| **end + SCAN_LEN_MIN <= pushed);
            assert!(lens.len() >= certain.count(), "after {pushed} bytes");
        }
        chunker.finish(&mut |chunk| lens.push(chunk.len()));
        assert_eq!(lens, GOLDEN_LENS);
    }

    /// At the first two offsets, a hash restarted 64 bytes earlier finds a false cut.
    #[test]
    fn resumed_scan_matches_a_full_scan() {
        for scanned in [134_402, 164_226, 150_000] {
            let chunker = Chunker {
                pending: noise(&[3], 300_000),
                start: 0,
                scanned,
            };
            assert_eq!(chunker.next_len(), GOLDEN_LENS[0], "after {scanned}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn cuts_do_not_depend_on_how_the_bytes_arrive(
            len in 0usize..4_000_000,
            splits in proptest::collection::vec(any::<proptest::sample::Index>(), 0..8),
        ) {
            let data = noise(&[4], len);
            let mut at: Vec<usize> = splits.iter().map(|split| split.index(len + 1)).collect();
            at.extend([0, len]);
            at.sort_unstable();
            let pieces: Vec<&[u8]> = at.windows(2).map(|pair| &data[pair[0]..pair[1]]).collect();
            prop_assert_eq!(cut(&pieces), cut(&[&data]));
        }
    }

    const GOLDEN_LENS: &[usize] = &[
        198932, 196113, 154577, 162056, 39122, 286498, 203641, 205209, 79945, 272621, 150912,
        197000, 81288, 299968, 134780, 73441, 145113, 118784,
    ];
    const GOLDEN_IDS: &str = "583ee981acd36df1a05024c75003f27d46a065c74468fd4b94d99b887e0b6bf8";
}
