//! Tests of the store's public API on a real disk.

mod attachments;
mod cap;
mod collect;
mod crash;
mod damage;
mod format;
mod hazards;
mod index_damage;
mod round_trip;
mod vanished;
mod verified;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_store::chunker::Chunker;
use attic_store::frame::FrameEncoder;
use attic_store::nar::NarWriter;
use attic_store::record::{PathRow, Pin};
use attic_store::{
    AssembleResult, CacheName, ChunkId, CollectReport, CollectionOptions, ImportedNar, Lease,
    NarHash, NarReader, PathInfo, Store, StoreOptions, StorePath, StorePathHash, VerifyOptions,
    VerifyReport,
};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

const FULL: CollectionOptions = CollectionOptions {
    dry_run: false,
    full: true,
};

/// A store in a temporary folder, with small packs so that tests see many.
struct StoreFixture {
    dir: TempDir,
    store: Option<Store>,
    options: StoreOptions,
}

impl StoreFixture {
    fn new() -> StoreFixture {
        StoreFixture::with(StoreOptions {
            pack_len_target: 256 << 10,
            upload_grace: Duration::ZERO,
            threads: 2,
            ..StoreOptions::default()
        })
    }

    fn with(options: StoreOptions) -> StoreFixture {
        let dir = tempfile::tempdir().expect("temporary folder");
        let store = Store::open(dir.path(), options.clone()).expect("opens");
        StoreFixture {
            dir,
            store: Some(store),
            options,
        }
    }

    /// With packs of this length, and optionally a cap that leaves `capacity` bytes for them.
    fn with_packs(pack_len_target: u64, capacity: Option<u64>) -> StoreFixture {
        StoreFixture::with(StoreOptions {
            pack_len_target,
            size_cap: capacity.map(|capacity| capacity + derived_allowance()),
            ..StoreOptions::default()
        })
    }

    fn store(&self) -> &Store {
        self.store.as_ref().expect("open")
    }

    /// Drops the store without closing it, as a killed process does, and opens it again.
    fn crash(&mut self) {
        self.store = None;
        self.reopen();
    }

    fn reopen(&mut self) {
        self.store = None;
        self.store = Some(Store::open(self.dir.path(), self.options.clone()).expect("reopens"));
    }

    fn import(&self, lease: &Lease, nar: &[u8]) -> ImportedNar {
        self.store().import(lease, &mut &nar[..]).expect("imports")
    }

    /// Imports and publishes a NAR as path number `index` of cache `main`.
    fn publish(&self, index: u8, nar: &[u8], references: &[u8]) -> PathRow {
        let lease = self.store().lease();
        let imported = self.import(&lease, nar);
        let row = path_row(index, &imported, references, 1_000 + u64::from(index));
        self.store().publish(vec![row.clone()]).expect("publishes");
        row
    }

    /// Publishes paths `0..count`, each with `len` bytes of noise, and returns their NARs.
    fn publish_noise(&self, count: u8, seed: u64, len: usize) -> Vec<Vec<u8>> {
        let publish = |index| {
            let nar = nar_of(&noise(seed + u64::from(index), len));
            self.publish(index, &nar, &[]);
            nar
        };
        (0..count).map(publish).collect()
    }

    fn remove(&self, index: u8) {
        let hashes = [*path(index).hash()];
        self.store().remove(&cache(), &hashes).expect("removes");
    }

    fn collect(&self) -> CollectReport {
        self.store().collect(&FULL).expect("collects")
    }

    fn paths(&self) -> Vec<PathRow> {
        self.store().paths(&cache(), None, 1_000).expect("lists")
    }

    /// The whole `.nar.zst` and the whole NAR, if the store has it.
    fn read(&self, hash: &NarHash) -> Option<(Vec<u8>, Vec<u8>)> {
        let reader = self.store().open_nar(hash).expect("opens")?;
        let frames = drain(reader.frames(0..u64::MAX));
        let plain = drain(reader.plain(0..u64::MAX));
        Some((frames.ok()?, plain.ok()?))
    }

    fn assert_reads_back(&self, nar: &[u8]) {
        let (frames, plain) = self.read(&hash_of(nar)).expect("NAR is here");
        assert!(plain == nar, "NAR differs");
        assert!(
            zstd::bulk::decompress(&frames, nar.len()).expect("zstd") == nar,
            "frames differ"
        );
    }

    fn verify_is_clean(&self) {
        let report = verify(self.store(), false);
        assert!(report.is_clean(), "{report:?}");
    }

    fn packs(&self) -> Vec<PathBuf> {
        let mut packs = Vec::new();
        for folder in fs::read_dir(self.dir.path().join("packs")).expect("packs") {
            for file in fs::read_dir(folder.expect("folder").path()).expect("folder") {
                packs.push(file.expect("pack").path());
            }
        }
        packs.sort();
        packs
    }
}

fn verify(store: &Store, repair: bool) -> VerifyReport {
    let report = store.verify(&VerifyOptions { repair }, &mut |_| {});
    report.expect("verifies")
}

fn visible(store: &Store, index: u8) -> bool {
    let row = store.path(&cache(), path(index).hash());
    row.expect("reads").is_some()
}

fn open_nar(store: &Store, hash: &NarHash) -> NarReader {
    store.open_nar(hash).expect("opens").expect("NAR is here")
}

fn read_nar(store: &Store, hash: &NarHash) -> Vec<u8> {
    drain(open_nar(store, hash).plain(0..u64::MAX)).expect("reads")
}

fn put_chunk(store: &Store, lease: &Lease, chunk: &[u8]) -> ChunkId {
    let id = ChunkId::of(chunk);
    let raw_len = chunk.len() as u32;
    let frame = FrameEncoder::new().encode(chunk).expect("encodes");
    store
        .put_frames(lease, &[(id, raw_len, &frame)])
        .expect("stores");
    id
}

fn assemble(store: &Store, lease: &Lease, ids: &[ChunkId]) -> ImportedNar {
    match store.assemble(lease, ids, &mut |_, _| {}) {
        Ok(AssembleResult::Done(imported)) => imported,
        other => panic!("{other:?}"),
    }
}

fn publish(store: &Store, index: u8, nar: &ImportedNar, published_at: u64) {
    let row = path_row(index, nar, &[], published_at);
    store.publish(vec![row]).expect("publishes");
}

fn assert_below_cap(fixture: &StoreFixture) {
    let usage = fixture.store().usage();
    let size = usage.pack_bytes + usage.derived_bytes;
    let cap = usage.size_cap.expect("a cap");
    assert!(size <= cap + cap / 100, "{size} of {cap} bytes");
}

fn pin_of(name: &str, index: u8, keep: u32, created_at: u64) -> Pin {
    Pin {
        cache: cache(),
        name: name.into(),
        path: path(index),
        keep,
        created_at,
        published: false,
    }
}

fn truncate(file: &Path, len: u64) {
    let file = fs::File::options().write(true).open(file);
    file.and_then(|file| file.set_len(len)).expect("cuts");
}

fn drain(mut blocks: attic_store::NarBlockReader) -> Result<Vec<u8>, attic_store::StoreError> {
    let mut out = Vec::new();
    while let Some(block) = blocks.next_block()? {
        assert!(!block.is_empty(), "a block is never empty");
        out.extend_from_slice(&block);
    }
    Ok(out)
}

fn cache() -> CacheName {
    "main".parse().expect("cache name")
}

fn path(index: u8) -> StorePath {
    format!("{}-p{index}", StorePathHash::from_bytes([index; 20]))
        .parse()
        .expect("store path")
}

fn hash_of(nar: &[u8]) -> NarHash {
    NarHash::from_bytes(Sha256::digest(nar).into())
}

fn path_row(index: u8, nar: &ImportedNar, references: &[u8], published_at: u64) -> PathRow {
    PathRow {
        cache: cache(),
        info: PathInfo {
            references: references.iter().copied().map(path).collect(),
            ..PathInfo::new(path(index), nar.nar_hash, nar.nar_size)
        },
        published_at,
        pushed_at: published_at,
        pushers: Default::default(),
    }
}

/// A NAR of one file with these contents.
fn nar_of(contents: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = NarWriter::new(|bytes: &[u8]| out.extend_from_slice(bytes));
    writer
        .regular(false, contents.len() as u64)
        .expect("regular");
    writer.contents(contents).expect("contents");
    writer.finish().expect("finish");
    out
}

fn pack_bytes(fixture: &StoreFixture) -> u64 {
    fixture.store().usage().pack_bytes
}

/// A fresh sled index takes some megabytes of disk by itself.
fn derived_allowance() -> u64 {
    let fixture = StoreFixture::new();
    fixture.publish(0, &nar_of(b"x"), &[]);
    fixture.store().maintain().expect("maintains");
    fixture.store().usage().derived_bytes + (1 << 20)
}

/// The chunks that a NAR is cut into.
fn chunks_of(nar: &[u8]) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let mut chunker = Chunker::default();
    chunker.push(nar, &mut |chunk| chunks.push(chunk.to_vec()));
    chunker.finish(&mut |chunk| chunks.push(chunk.to_vec()));
    chunks
}

/// Bytes that neither compress nor repeat.
fn noise(seed: u64, len: usize) -> Vec<u8> {
    attic_store::seed::noise(&seed.to_le_bytes(), len)
}

/// Copies a folder as it is on disk at this moment.
fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create folder");
    for entry in fs::read_dir(from).expect("list folder") {
        let entry = entry.expect("entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("type").is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("copy file");
        }
    }
}
