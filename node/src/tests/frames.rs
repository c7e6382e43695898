//! Tests which zstd frames a node keeps when a member announces a NAR that it has compressed in a non-standard way.

use attic_store::frame::{FrameEncoder, checksum};
use attic_store::manifest::{Manifest, ManifestEntry};
use attic_store::nar::{NarLimits, NarParser};
use attic_store::{ChunkId, FileHash, ImportError, NarHash};
use bytes::Bytes;
use serde_json::json;

use crate::caches::samples::nar_of_file;
use crate::tests::member::TestMember;

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_of_one_cache_cannot_plant_a_frame_that_another_serves() {
    let founder = TestMember::start().await;
    assert!(!copies_odd_frame(&founder, "main").await);
    founder.create_public_cache("later", &[]).await;
    check_serves_own_frame(&founder, "later").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_can_plant_a_frame_beside_a_local_cache() {
    let founder = TestMember::start().await;
    founder.post("/cluster/init", json!({})).await;
    let local = json!({ "name": "local", "settings": { "public": true, "shared": false } });
    founder.post("/caches", local).await;
    assert!(!copies_odd_frame(&founder, "*").await);
    check_serves_own_frame(&founder, "local").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_frames_of_a_writer_of_all_caches_are_not_compressed_again() {
    assert!(copies_odd_frame(&TestMember::start().await, "*").await);
}

/// Whether `founder` stores the path that a new member with this right pushes to `main`.
async fn copies_odd_frame(founder: &TestMember, write: &str) -> bool {
    let writer = TestMember::start().await;
    founder.admit(&writer, "*", &[write]).await;
    let id = founder.cache_id("main");
    writer.until_signer(id).await;
    let odd_hash = store_odd_frame(&writer, CONTENTS, NarHash::of(&nar_of_file(CONTENTS))).await;
    let (hash, announced) = writer.publish("main", 1, CONTENTS.to_vec()).await;
    assert_eq!(announced.file.0, odd_hash);
    founder.until_known(id, &hash).await;
    let cluster = founder.cluster();
    let record = cluster.member.finder.find_path(id, hash).await.unwrap();
    cluster.sources.paths.copy(record).await
}

/// Stores a file as one uncompressed chunk, under a hash that is not checked.
pub(super) async fn store_odd_frame(
    member: &TestMember,
    contents: &[u8],
    hash: NarHash,
) -> FileHash {
    let nar = nar_of_file(contents);
    let frame = Bytes::from(FrameEncoder::uncompressed().encode(&nar).unwrap());
    let entry = ManifestEntry {
        id: ChunkId::of(&nar),
        raw_len: nar.len() as u32,
        frame_len: frame.len() as u32,
        frame_check: checksum(&frame),
    };
    let manifest = Manifest::new(hash, FileHash::of(&frame), vec![entry], vec![]).unwrap();
    let mut parser = NarParser::new(NarLimits::default());
    parser.push(&nar).unwrap();
    let listing = parser.finish().unwrap();
    let imported = member.run_blocking(move |services| {
        let store = &services.local.store;
        store.import_verified::<ImportError>(&store.lease(), (&manifest, &listing), &mut |_| {
            Ok(frame.clone())
        })
    });
    imported.await.unwrap().file_hash
}

async fn check_serves_own_frame(member: &TestMember, cache: &str) {
    let frame = FrameEncoder::new().encode(&nar_of_file(CONTENTS)).unwrap();
    let (_, announced) = member.publish(cache, 2, CONTENTS.to_vec()).await;
    assert_eq!(announced.file.0, FileHash::of(&frame));
}

const CONTENTS: &[u8] = &[b'a'; 10_000];
