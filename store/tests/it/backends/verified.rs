//! Tests copying a NAR's compressed frames from one store to another without decoding them.

use std::io::Write;

use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::frame::{FrameEncoder, declares_len};
use attic_store::manifest::Manifest;
use attic_store::nar::{NarLimits, NarParser};
use attic_store::{ImportError, ImportedNar};
use bytes::Bytes;

use super::{StoreFixture, nar_of, noise};

#[test]
fn the_copy_has_the_manifest_of_its_source_and_only_new_chunks_are_stored() {
    let shared = noise(1, 1 << 20);
    let nar = nar_of(&[&shared[..], &noise(2, 1 << 20), &vec![0; 2 << 20]].concat());
    let (manifest, frames) = frames_of(&nar);
    let target = StoreFixture::new();
    target.publish(0, &nar_of(&shared), &[]);
    let imported = import(&target, &nar, &manifest, &frames).unwrap();
    assert!((1 << 20..2 << 20).contains(&imported.new_bytes));
    let stored = target
        .store()
        .manifest(&imported.nar_hash)
        .unwrap()
        .unwrap();
    assert_eq!(stored.encode(), manifest.encode());
    assert!(
        target
            .store()
            .verify_stored_nar(&imported.nar_hash)
            .unwrap()
    );
}

#[test]
fn no_frame_is_stored_if_one_is_not_the_signed_one() {
    let nar = nar_of(&noise(1, 2 << 20));
    let (manifest, mut frames) = frames_of(&nar);
    *frames.last_mut().unwrap() = frames[0].clone();
    let target = StoreFixture::new();
    let refused = import(&target, &nar, &manifest, &frames);
    assert!(matches!(refused, Err(ImportError::FrameMismatch)));
    for entry in manifest.chunks() {
        assert_eq!(target.store().frame(&entry.id).unwrap(), None);
    }
}

#[test]
fn stored_frames_state_their_length_and_a_stream_does_not() {
    let powers = (1..=CHUNK_LEN_MAX.ilog2()).map(|power| 1 << power);
    for len in powers.flat_map(|len| [len / 2 + 1, len]) {
        for chunk in [vec![7; len], noise(1, len)] {
            let frame = FrameEncoder::new().encode(&chunk).unwrap();
            assert!(declares_len(&frame, len as u32), "{len}");
        }
    }
    let mut encoder = zstd::Encoder::new(Vec::new(), 3).unwrap();
    encoder.write_all(&[7; 1000]).unwrap();
    encoder.flush().unwrap();
    let stream = encoder.finish().unwrap();
    assert!(!declares_len(&stream, 1000));
}

fn frames_of(nar: &[u8]) -> (Manifest, Vec<Bytes>) {
    let source = StoreFixture::new();
    let hash = source.publish(0, nar, &[]).info.nar_hash;
    let manifest = source.store().manifest(&hash).unwrap().unwrap();
    let frames = manifest
        .chunks()
        .iter()
        .map(|entry| source.store().frame(&entry.id).unwrap().unwrap())
        .collect();
    (Manifest::clone(&manifest), frames)
}

fn import(
    target: &StoreFixture,
    nar: &[u8],
    manifest: &Manifest,
    frames: &[Bytes],
) -> Result<ImportedNar, ImportError> {
    let mut parser = NarParser::new(NarLimits::default());
    parser.push(nar)?;
    let store = target.store();
    store.import_verified(&store.lease(), (manifest, &parser.finish()?), &mut |at| {
        Ok(frames[at].clone())
    })
}
