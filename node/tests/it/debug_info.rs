//! The debug info index, as read by dwarffs and nixseparatedebuginfod.

use attic_store::narinfo::Compression;
use serde_json::{Value, json};

use crate::harness::{SamplePath, TestNode, upload_url};
use crate::upstream::server::compress;

#[tokio::test]
async fn the_nar_with_debug_information_is_offered_plain() {
    let node = TestNode::start().await;
    let id = "0f".repeat(20);
    for (compression, ending) in [(Compression::Zstd, ".zst"), (Compression::Xz, ".xz")] {
        let sample = SamplePath::noise(compression.as_str(), 700_000);
        let file = compress(&sample.nar, compression);
        let own = format!("nar/{}.nar.zst", sample.nar_hash().nix32());
        // As `nix copy` names the NAR, and as this program's own `push` does.
        for url in [upload_url(&file, ending), own] {
            let sent = json!({"archive": format!("../{url}"), "member": "lib/debug/x"});
            let target = format!("/main/debuginfo/{id}.debug");
            node.put(&target, sent.to_string()).await.expect(201);
            let uploaded = format!("/main/{}", upload_url(&file, ending));
            node.put(&uploaded, file.clone()).await.expect(201);
            let narinfo = sample.narinfo_for(&file, ending, compression);
            node.put_printed(&narinfo).await.expect(201);

            let found: Value = node.get(&target).await.json();
            assert_eq!(found["member"], "lib/debug/x");
            let archive = found["archive"].as_str().unwrap();
            assert!(archive.ends_with(".nar"), "{archive}");
            let nar = node.get(&archive.replacen("..", "/main", 1)).await;
            assert!(nar.status == 200 && nar.body == sample.nar, "{archive}");
        }
    }
}
