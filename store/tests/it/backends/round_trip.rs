//! Tests that NARs read back unchanged after they are imported or assembled, and published.

use attic_store::frame::FrameEncoder;
use attic_store::{AssembleResult, ChunkId, ImportError, StoreError};
use sha2::{Digest, Sha256};

use super::*;

#[test]
fn imported_nars_read_back_in_both_forms() {
    let fixture = StoreFixture::new();
    let mixed = [noise(1, 700_000), vec![b'x'; 2_000_000], noise(2, 10)].concat();
    for contents in [Vec::new(), b"hello".to_vec(), mixed] {
        let nar = nar_of(&contents);
        let lease = fixture.store().lease();
        let imported = fixture.import(&lease, &nar);
        assert_eq!(
            (imported.nar_hash, imported.nar_size),
            (hash_of(&nar), nar.len() as u64)
        );
        fixture.assert_reads_back(&nar);
        let (frames, _) = fixture.read(&imported.nar_hash).expect("here");
        assert_eq!(imported.file_size, frames.len() as u64);
        assert_eq!(
            imported.file_hash.as_bytes(),
            &<[u8; 32]>::from(Sha256::digest(&frames))
        );
    }
    fixture.verify_is_clean();
}

#[test]
fn a_truncated_stream_stores_no_nar() {
    let fixture = StoreFixture::new();
    let store = fixture.store();
    let lease = fixture.store().lease();
    let nar = nar_of(&noise(6, 5_000_000));
    assert!(store.import(&lease, &mut &nar[..nar.len() - 100]).is_err());
    assert!(fixture.read(&hash_of(&nar)).is_none());
}

/// Every range of both forms is the same bytes as in the whole.
#[test]
fn ranges_are_slices_of_the_complete_nar() {
    let fixture = StoreFixture::new();
    let nar = nar_of(&noise(3, 3_000_000));
    let row = fixture.publish(1, &nar, &[]);
    let (frames, plain) = fixture.read(&row.info.nar_hash).expect("here");
    let reader = open_nar(fixture.store(), &row.info.nar_hash);
    let size = frames.len() as u64;
    for (start, end) in [
        (0, 1),
        (0, size),
        (1, size - 1),
        (size - 1, size),
        (65_536, 65_537),
        (500_000, 2_500_000),
        (size, size + 5),
        (7, 7),
        (0, u64::MAX),
    ] {
        let clip = |bytes: &[u8]| {
            let len = bytes.len() as u64;
            bytes[start.min(len) as usize..end.min(len) as usize].to_vec()
        };
        assert!(drain(reader.frames(start..end)).expect("frames") == clip(&frames));
        assert!(drain(reader.plain(start..end)).expect("plain") == clip(&plain));
    }
}

#[test]
fn the_second_import_stores_nothing_new() {
    let fixture = StoreFixture::new();
    let nar = nar_of(&noise(4, 2_000_000));
    let lease = fixture.store().lease();
    let first = fixture.import(&lease, &nar);
    assert_eq!(first.new_raw_bytes, nar.len() as u64);
    let second = fixture.import(&lease, &nar);
    assert_eq!((second.new_raw_bytes, second.new_bytes), (0, 0));
    assert_eq!(
        (second.file_hash, second.file_size),
        (first.file_hash, first.file_size)
    );
}

/// An edit in the middle costs the chunks around it.
#[test]
fn versions_share_chunks() {
    let fixture = StoreFixture::new();
    let lease = fixture.store().lease();
    let mut contents = noise(5, 8_000_000);
    fixture.import(&lease, &nar_of(&contents));
    contents[4_000_000] ^= 1;
    let second = fixture.import(&lease, &nar_of(&contents));
    assert!(second.new_raw_bytes < 1_600_000, "{second:?}");
}

/// A store filled chunk by chunk serves the same bytes as one filled by stream.
#[test]
fn import_and_assemble_give_the_same_frames() {
    let streamed = StoreFixture::new();
    let assembled = StoreFixture::new();
    let nar = nar_of(&[noise(6, 900_000), vec![0; 900_000]].concat());
    let expected = streamed.import(&streamed.store().lease(), &nar);
    let store = assembled.store();
    let lease = store.lease();
    let put = |chunk: Vec<u8>| put_chunk(store, &lease, &chunk);
    let ids: Vec<ChunkId> = chunks_of(&nar).into_iter().map(put).collect();
    assert_eq!(
        store.missing(&lease, &ids).expect("looks"),
        vec![false; ids.len()]
    );
    let mut seen = Vec::new();
    let outcome = store.assemble(&lease, &ids, &mut |_, chunk| seen.extend_from_slice(chunk));
    let AssembleResult::Done(done) = outcome.expect("assembles") else {
        panic!("chunks missing")
    };
    assert!(seen == nar);
    assert_eq!(
        (done.nar_hash, done.file_hash),
        (expected.nar_hash, expected.file_hash)
    );
    assert_eq!(
        streamed.read(&done.nar_hash),
        assembled.read(&done.nar_hash)
    );
}

#[test]
fn assemble_names_what_is_missing_and_stores_nothing() {
    let fixture = StoreFixture::new();
    let store = fixture.store();
    let lease = store.lease();
    let ids = [ChunkId::of(b"a"), put_chunk(store, &lease, b"b")];
    let outcome = store
        .assemble(&lease, &ids, &mut |_, _| {})
        .expect("assembles");
    assert_eq!(outcome, AssembleResult::Missing(vec![0]));
    assert_eq!(store.missing(&lease, &ids).expect("looks"), [true, false]);
}

#[test]
fn bad_uploads_are_refused_and_invisible() {
    let fixture = StoreFixture::with(StoreOptions {
        nar_size_max: 1_000_000,
        ..StoreOptions::default()
    });
    let store = fixture.store();
    let lease = store.lease();
    let import = |bytes: &[u8]| store.import(&lease, &mut &bytes[..]);
    let nar = nar_of(b"content");
    let trailing = [&nar[..], b"trailing"].concat();
    for bytes in [&b"no nar"[..], &nar[..nar.len() - 8], &trailing] {
        assert!(matches!(import(bytes), Err(ImportError::Nar(_))));
    }
    let large = import(&nar_of(&noise(7, 1_000_001)));
    assert!(matches!(large, Err(ImportError::TooLarge(1_000_000))));
    let id = ChunkId::of(b"right");
    let frame = FrameEncoder::new().encode(b"wrong").expect("encodes");
    let put = |raw_len| store.put_frames(&lease, &[(id, raw_len, &frame)]);
    assert!(matches!(put(5), Err(ImportError::WrongChunk(_))));
    assert!(matches!(put(6), Err(ImportError::Frame { .. })));
    assert_eq!(store.missing(&lease, &[id]).expect("looks"), [true]);
    let id = put_chunk(store, &lease, b"not a nar");
    let outcome = store.assemble(&lease, &[id], &mut |_, _| {});
    assert!(matches!(outcome, Err(ImportError::Nar(_))));
    let absent = attic_store::ImportedNar {
        nar_hash: hash_of(b"absent"),
        nar_size: 1,
        ..fixture.import(&lease, &nar)
    };
    let outcome = store.publish(vec![path_row(1, &absent, &[], 0)]);
    assert!(matches!(outcome, Err(StoreError::NarAbsent(_))));
    assert_eq!(store.path(&cache(), path(1).hash()).expect("reads"), None);
}

#[test]
fn rows_survive_a_restart() {
    let mut fixture = StoreFixture::new();
    let nar = nar_of(b"row");
    let row = fixture.publish(1, &nar, &[1, 2]);
    fixture
        .store()
        .put_blob(&cache(), "log/x.drv", &noise(8, 400_000))
        .expect("blob");
    let pin = pin_of("app", 1, 1, 5);
    fixture.store().pin(pin.clone()).expect("pins");
    fixture.publish(2, &nar_of(b"gone"), &[]);
    let gone = [*path(2).hash(), *path(3).hash()];
    assert_eq!(fixture.store().remove(&cache(), &gone).expect("removes"), 1);
    for restart in [StoreFixture::crash, StoreFixture::reopen] {
        restart(&mut fixture);
        let store = fixture.store();
        assert_eq!(fixture.paths(), std::slice::from_ref(&row));
        let blob = store.blob(&cache(), "log/x.drv").expect("reads");
        assert_eq!(blob.expect("here"), noise(8, 400_000));
        assert_eq!(
            store.pins(&cache()).expect("pins"),
            std::slice::from_ref(&pin)
        );
        let reader = store.open_listing(&row.info.nar_hash).expect("opens");
        let block = reader.expect("has one").next_block().expect("reads");
        let listing = block.expect("not empty");
        assert!(listing.starts_with(br#"{"version":1,"root":{"type":"regular","size":3"#));
    }
    fixture.store().close().expect("closes");
}

/// Each slow reader of a build log used to keep a whole copy in memory.
#[test]
fn a_blob_is_read_one_chunk_at_a_time() {
    let fixture = StoreFixture::new();
    let store = fixture.store();
    for log in [Vec::new(), noise(9, 3 << 20)] {
        store.put_blob(&cache(), "log/x.drv", &log).expect("stores");
        let reader = store.open_blob(&cache(), "log/x.drv").expect("opens");
        let mut reader = reader.expect("here");
        assert_eq!(reader.size, log.len() as u64);
        let mut read = Vec::new();
        while let Some(block) = reader.next_block().expect("reads") {
            assert!(block.len() <= attic_store::chunker::CHUNK_LEN_MAX);
            read.extend_from_slice(&block);
        }
        assert!(read == log);
    }
}

#[test]
fn a_pin_keeps_the_requested_number_of_generations() {
    let fixture = StoreFixture::new();
    let pin = |index: u8, keep: u32| {
        // Equal timestamps: pins are ordered by insertion, not by the clock.
        let created_at = 7;
        let pin = pin_of("app", index, keep, created_at);
        fixture.store().pin(pin).expect("pins");
        let pins = fixture.store().pins(&cache()).expect("pins");
        pins.iter()
            .map(|pin| pin.path.hash().as_bytes()[0])
            .collect::<Vec<_>>()
    };
    assert_eq!(pin(1, 2), [1]);
    assert_eq!(pin(2, 2), [2, 1]);
    assert_eq!(pin(0, 2), [0, 2]);
    assert_eq!(pin(4, 1), [4]);
    assert_eq!(fixture.store().unpin(&cache(), "app").expect("unpins"), 1);
    assert_eq!(fixture.store().unpin(&cache(), "app").expect("unpins"), 0);
}

#[test]
fn a_purged_cache_can_be_filled_again() {
    let mut fixture = StoreFixture::new();
    fixture.publish(1, &nar_of(b"one"), &[]);
    fixture.store().purge_cache(&cache()).expect("purges");
    assert!(fixture.paths().is_empty());
    let row = fixture.publish(2, &nar_of(b"two"), &[]);
    fixture.crash();
    assert_eq!(fixture.paths(), [row]);
}

/// Each concurrent publish is durable when it returns.
#[test]
fn five_hundred_concurrent_publishes_all_persist() {
    let mut fixture = StoreFixture::new();
    let store = fixture.store();
    std::thread::scope(|scope| {
        for worker in 0u64..20 {
            scope.spawn(move || {
                for index in 0..25 {
                    let nar = nar_of(&noise(1_000 + worker * 25 + index, 3_000));
                    let lease = store.lease();
                    let imported = store.import(&lease, &mut &nar[..]).expect("imports");
                    let mut row = path_row(0, &imported, &[], 0);
                    let mut hash = [0; 20];
                    hash[..8].copy_from_slice(&(worker * 25 + index).to_le_bytes());
                    let hash = StorePathHash::from_bytes(hash);
                    row.info.path = format!("{hash}-p").parse().expect("store path");
                    store.publish(vec![row]).expect("publishes");
                }
            });
        }
    });
    fixture.crash();
    let rows = fixture.paths();
    assert_eq!(rows.len(), 500);
    for row in rows {
        assert!(fixture.read(&row.info.nar_hash).is_some());
    }
    fixture.verify_is_clean();
}
