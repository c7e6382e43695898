//! Tests that a node applies settings, keys and signatures from the logs, even if it cannot save them at first.

use std::fs;
use std::path::{Path, PathBuf};

use hyper::Method;
use serde_json::json;

use crate::tests::lifetimes::{main_cache, pair};
use crate::tests::member::TestMember;
use crate::tests::world::until;

const FOLLOWER: &str = "follower of the logs";

/// Puts a folder where the next version of a file is written.
fn block_writes(file: &Path) -> PathBuf {
    let folder = PathBuf::from(format!("{}.tmp", file.display()));
    fs::create_dir_all(folder.join("inside")).unwrap();
    folder
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_counts_at_once_and_is_saved_when_that_is_possible() {
    let (admin, member, _) = pair().await;
    let file = member.services.local.data.cache_settings(&main_cache());
    let folder = block_writes(&file);
    let patch = json!({ "priority": 7 });
    admin
        .node
        .call(Method::PATCH, "caches/main", &patch)
        .await
        .expect(200);

    until("the fault is reported", || member.is_failing(FOLLOWER)).await;
    assert_eq!(member.cache("main").settings.priority, 7);
    let status = member.node.api(Method::GET, "status").send().await;
    status.expect_text(200, "apply the settings of caches");

    fs::remove_dir_all(folder).unwrap();
    until("the fault is over", || !member.is_failing(FOLLOWER)).await;
    assert!(fs::read_to_string(file).unwrap().contains("priority = 7"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_is_installed_when_that_is_possible() {
    let (admin, member, _) = pair().await;
    let file = member.services.local.data.cache_key(&main_cache());
    let folder = block_writes(&file);
    admin.post("/caches/main/key/rotate", json!({})).await;
    until("the fault is reported", || member.is_failing(FOLLOWER)).await;

    fs::remove_dir_all(folder).unwrap();
    let new = fs::read(admin.services.local.data.cache_key(&main_cache())).unwrap();
    until("the key is there", || {
        fs::read(&file).is_ok_and(|key| key == new)
    })
    .await;
    until("the fault is over", || !member.is_failing(FOLLOWER)).await;
}

/// A reader can get the new signature from a signer before it is in the logs.
#[tokio::test(flavor = "multi_thread")]
async fn an_older_record_does_not_take_the_newest_signature_from_a_copy() {
    let admin = TestMember::start().await;
    let reader = TestMember::start().await;
    admin.admit(&reader, "*", &[]).await;
    let (hash, _) = admin.publish("main", 1, b"signed".to_vec()).await;
    reader.until_known(admin.cache_id("main"), &hash).await;
    reader.store_copy("main", 1, b"signed".to_vec()).await;
    let stored = || reader.row("main", &hash).unwrap().info;
    let older = stored();
    admin.post("/caches/main/key/rotate", json!({})).await;
    until("the copy has both signatures", || {
        reader.cache("main").public_key() == admin.cache("main").public_key()
            && stored().signatures.len() == 2
    })
    .await;

    let cache = reader.cache("main");
    reader
        .run_blocking(move |services| {
            services
                .local
                .publisher
                .adopt_signatures(&cache, &older)
                .unwrap()
        })
        .await;
    assert_eq!(stored().signatures.len(), 2);
}
