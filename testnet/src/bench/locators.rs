//! Measures the chunk locator table at the size that it is designed for.
//!
//! Filling and reading happen in processes of their own, so that memory is that of the table alone.

use std::env;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use attic_store::{ChunkId, ChunkLocation, ChunkLocator, PackId};
use serde::{Deserialize, Serialize};

use super::{ResultRow, mib, progress};
use crate::program;
use crate::seed::TestRng;
use crate::sys::temp_dir;

const CHUNKS: u64 = 10_000_000;
const CHUNKS_PER_PACK: u64 = 500;
const LOOKUPS: u64 = 1_000_000;

/// Measurements from opening and reading a full table.
#[derive(Debug, Serialize, Deserialize)]
struct ReadMeasurements {
    open_seconds: f64,
    lookups_per_second: f64,
    rss_bytes: u64,
}

/// Fills a table and reads it.
pub(super) fn locators() -> Vec<ResultRow> {
    let dir = temp_dir();
    progress("fill a locator table");
    run_child("fill", dir.path());
    progress("read it");
    let printed = run_child("read", dir.path());
    let reading: ReadMeasurements = serde_json::from_str(&printed).expect("a reading");
    let row = |what: &str, value: f64, unit: &'static str| {
        ResultRow::new(
            format!("chunk locators at 10 M chunks, {what}"),
            value,
            unit,
        )
    };
    vec![
        row("memory", mib(reading.rss_bytes), "MiB").at_most(100.0),
        row("lookups", reading.lookups_per_second, "/s").at_least(1e5),
        row("open", reading.open_seconds, "s").at_most(2.0),
    ]
}

fn run_child(step: &str, dir: &Path) -> String {
    let exe = env::current_exe().expect("a program knows where it is");
    let mut command = Command::new(exe);
    command.args(["locators", step]).arg(dir);
    program::run(&mut command).succeeds().stdout
}

/// Fills the table in `dir`: the first half of the measurement.
///
/// Panics when the disk fails.
pub fn fill(dir: &Path) {
    let table = ChunkLocator::open(dir).expect("open");
    for pack in 0..CHUNKS / CHUNKS_PER_PACK {
        let chunks = pack * CHUNKS_PER_PACK..(pack + 1) * CHUNKS_PER_PACK;
        let pack = PackId::from_bytes(u128::from(pack).to_be_bytes());
        let copies = chunks.enumerate().map(|(index, chunk)| {
            let at = ChunkLocation {
                pack,
                offset: u32::try_from(index << 17).expect("a pack is short"),
                raw_len: 1 << 17,
                frame_len: 1 << 16,
            };
            (id(chunk), at)
        });
        table.insert_pack(pack, copies);
        table.maintain().expect("maintain");
    }
    table.flush().expect("flush");
    while table.maintain().expect("maintain") {}
}

/// Reads the table in `dir` and gives its figures as JSON: the second half of the measurement.
///
/// Panics when the disk fails, or when a chunk is not found.
pub fn read(dir: &Path) -> String {
    let started = Instant::now();
    let table = ChunkLocator::open(dir).expect("open");
    let open_seconds = started.elapsed().as_secs_f64();
    let mut seed = TestRng::new(7);
    let started = Instant::now();
    for _ in 0..LOOKUPS {
        let found = table.lookup(&id(seed.below(CHUNKS))).expect("look up");
        assert!(found.is_some(), "a chunk is lost");
    }
    let lookups_per_second = LOOKUPS as f64 / started.elapsed().as_secs_f64();
    let rss_bytes = program::rss_peak(rustix::process::getpid()).expect("Linux");
    let reading = ReadMeasurements {
        open_seconds,
        lookups_per_second,
        rss_bytes,
    };
    serde_json::to_string(&reading).expect("JSON")
}

/// A deterministic pseudo-random id.
fn id(chunk: u64) -> ChunkId {
    let bytes = TestRng::new(chunk.wrapping_mul(0x9e37_79b9)).bytes(32);
    ChunkId::from_bytes(bytes.try_into().expect("32 bytes"))
}
