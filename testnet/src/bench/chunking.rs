//! How chunk length, cuts at file boundaries and compression level trade against each other.
//!
//! Cuts the NARs of L1 and then L2 by several parameters, and compresses what each adds.

use std::collections::HashSet;

use attic_store::ChunkId;
use attic_store::nar::{NarLimits, NarParser};
use fastcdc::v2020::FastCDC;
use zstd::bulk::{Compressor, Decompressor};

use super::cpu;
use crate::corpus::Closure;
use crate::nix::dump;

/// Parameters to try: minimum, average, maximum in KiB.
const LENS: [(usize, usize, usize); 3] = [(16, 64, 256), (32, 128, 512), (64, 256, 1024)];
/// zstd levels to try.
const LEVELS: [i32; 4] = [1, 2, 3, 5];

/// Prints the table of the `attic_store` crate documentation.
pub(super) fn print() {
    let sets = ["L1", "L2"].map(|set| Closure::load(set).paths.iter().map(|p| load(p)).collect());
    println!(
        "| min/avg/max KiB | cuts at files | chunks | mean KiB | L1, L2 unique MB | zstd 1, 2, 3, 5: L1 + L2 MB (CPU s/GB) | decode CPU s/GB |"
    );
    println!("|---|---|---|---|---|---|---|");
    for lens in LENS {
        for at_files in [false, true] {
            println!("{}", row(&sets, lens, at_files));
        }
    }
}

/// A NAR and where large files begin in it.
struct Nar {
    bytes: Vec<u8>,
    files: Vec<(usize, u64)>,
}

fn load(path: &str) -> Nar {
    let bytes = dump(path);
    let mut files = Vec::new();
    for (_, average, _) in LENS {
        let len = (average << 10) as u64;
        let mut parser = NarParser::new(NarLimits {
            boundary_len_min: len,
            ..NarLimits::default()
        });
        parser.push(&bytes).expect("nix-store writes NARs");
        let offsets = parser.take_boundaries().into_iter();
        files.extend(offsets.map(|offset| (average, offset)));
    }
    Nar { bytes, files }
}

fn row(sets: &[Vec<Nar>; 2], (min, average, max): (usize, usize, usize), at_files: bool) -> String {
    let mut known = HashSet::new();
    let unique = sets.each_ref().map(|nars| {
        let mut fresh: Vec<&[u8]> = Vec::new();
        for nar in nars {
            for piece in pieces(nar, average, at_files) {
                let cuts = FastCDC::new(piece, min << 10, average << 10, max << 10);
                let chunks = cuts.map(|cut| &piece[cut.offset..cut.offset + cut.length]);
                fresh.extend(chunks.filter(|chunk| known.insert(ChunkId::of(chunk))));
            }
        }
        fresh
    });
    let bytes = unique.each_ref().map(|chunks| total_len(chunks));
    let giga = (bytes[0] + bytes[1]) as f64 / 1e9;
    let levels = LEVELS.map(|level| {
        let started = cpu::of_this_process();
        let size = |chunks| frames(chunks, level).map(|frame| frame.len()).sum();
        let sizes: [usize; 2] = [size(&unique[0]), size(&unique[1])];
        let spent = (cpu::of_this_process() - started) / giga;
        format!("{:.1} + {:.1} ({spent:.1})", mega(sizes[0]), mega(sizes[1]))
    });
    let mean = (bytes[0] + bytes[1]) / known.len() / 1024;
    let files = if at_files {
        format!("≥ {average} KiB")
    } else {
        "no".to_owned()
    };
    format!(
        "| {min}/{average}/{max} | {files} | {} | {mean} | {:.1}, {:.1} | {} | {:.2} |",
        known.len(),
        mega(bytes[0]),
        mega(bytes[1]),
        levels.join(", "),
        decode_seconds(&unique[0]) / (bytes[0] as f64 / 1e9),
    )
}

/// The NAR whole, or cut where large files begin.
fn pieces(nar: &Nar, average: usize, at_files: bool) -> Vec<&[u8]> {
    let mut rest = &nar.bytes[..];
    let mut pieces = Vec::new();
    let files = nar.files.iter().rev();
    for (_, offset) in files.filter(|(of, _)| at_files && *of == average) {
        let (before, piece) = rest.split_at(*offset as usize);
        pieces.push(piece);
        rest = before;
    }
    pieces.push(rest);
    pieces.reverse();
    pieces
}

fn total_len(chunks: &[&[u8]]) -> usize {
    chunks.iter().map(|chunk| chunk.len()).sum()
}

fn frames(chunks: &[&[u8]], level: i32) -> impl Iterator<Item = Vec<u8>> {
    let mut zstd = Compressor::new(level).expect("a zstd context");
    let compress = move |chunk: &&[u8]| zstd.compress(chunk).expect("a frame");
    chunks.iter().map(compress)
}

fn decode_seconds(chunks: &[&[u8]]) -> f64 {
    let frames: Vec<_> = frames(chunks, 2).collect();
    let mut zstd = Decompressor::new().expect("a zstd context");
    let started = cpu::of_this_process();
    for (frame, chunk) in frames.iter().zip(chunks) {
        zstd.decompress(frame, chunk.len()).expect("a chunk");
    }
    cpu::of_this_process() - started
}

fn mega(bytes: usize) -> f64 {
    bytes as f64 / 1e6
}
