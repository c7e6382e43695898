//! Lines of a narinfo that this version does not understand are passed on.

use attic_store::StoreDir;
use attic_store::narinfo::Compression;

use crate::harness::{SamplePath, TestNode};
use crate::upstream::server::FakeUpstream;

/// As Determinate Nix writes them.
const PROVENANCE: &str = "Provenance: {\"type\":\"flake\"}";
const ECDSA: &str = "Sig: ecdsa-1:MGUCMQDl";

async fn served(node: &TestNode, sample: &SamplePath) -> Vec<String> {
    let narinfo = node.narinfo("main", sample).await;
    narinfo.info.other_lines.iter().map(str::to_owned).collect()
}

#[tokio::test]
async fn uploaded_unknown_lines_survive_a_restart() {
    let sample = SamplePath::file("sample", b"x");
    let mut node = TestNode::with_path(&sample).await;
    // Clients that trust the cache key would treat another signature type under its name as
    // corrupt.
    let signatures = node.narinfo("main", &sample).await.info.signatures;
    let known = format!("Sig: {}:AAAA", signatures[0].key_name());
    let narinfo = format!("{}{PROVENANCE}\n{ECDSA}\n{known}\n", sample.narinfo());
    let target = sample.narinfo_target();
    node.put(&target, narinfo).await.expect(201);
    assert_eq!(served(&node, &sample).await, [PROVENANCE, ECDSA]);
    node.restart().await;
    assert_eq!(served(&node, &sample).await, [PROVENANCE, ECDSA]);
    // Pushed again without them.
    node.publish("main", &sample).await;
    assert_eq!(served(&node, &sample).await, [PROVENANCE, ECDSA]);
}

#[tokio::test]
async fn unknown_upstream_lines_are_passed_on() {
    let upstream = FakeUpstream::start("up-1").await;
    let sample = SamplePath::file("sample", b"x");
    upstream.add(&sample, Compression::Xz);
    let narinfo = upstream.narinfo(&sample, b"", Compression::Xz);
    let text = narinfo.print(&StoreDir::default());
    let text = format!("{text}{PROVENANCE}\n{ECDSA}\n");
    upstream.put(&sample.narinfo_name(), text.into_bytes());
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    assert_eq!(served(&node, &sample).await, [PROVENANCE, ECDSA]);
}
