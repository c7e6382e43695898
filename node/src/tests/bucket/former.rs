//! Tests that what a former keeper has made durable is found again, and that a thief cannot add to it.

use std::collections::BTreeMap;
use std::time::SystemTime;

use attic_p2p::ids::NodeId;
use attic_p2p::journal::{JournalEntry, entry_key};
use attic_p2p::signed::Signed;
use attic_store::bucket::memory::MemoryBucket;
use serde_json::{Value, json};

use super::{TestKeeper, fetch};
use crate::tests::world::{noise, until};

/// Returns an administrator and another keeper, which cannot reach each other.
async fn parted_keepers() -> (TestKeeper, TestKeeper) {
    let admin = TestKeeper::start_founder(MemoryBucket::new()).await;
    // With a private cache, a path is read from the bucket only on a keeper's word.
    admin.create_private_cache().await;
    let server = admin.admit_keeper().await;
    server.member.until_signer(admin.cache()).await;
    admin.partition_from(&server).await;
    (admin, server)
}

async fn revoke(admin: &TestKeeper, keeper: NodeId) -> Value {
    let route = format!("/peers/{keeper}/revoke");
    admin.member.post(&route, json!({})).await
}

async fn until_journals_are_read(keeper: &TestKeeper) {
    let view = keeper.member.cluster().context.view.clone();
    until("the journals are read", || {
        view.unread_journals().is_empty()
    })
    .await;
}

/// Returns the key and the bytes of a journal entry with all of the keeper's logs, as a thief could write it.
fn next_entry(keeper: &TestKeeper) -> (String, Vec<u8>) {
    let cluster = keeper.member.cluster();
    let logs = cluster
        .context
        .view
        .unjournaled_segments(&BTreeMap::new(), usize::MAX);
    let entry = JournalEntry {
        cluster: cluster.id,
        keeper: keeper.member.id(),
        references: Vec::new(),
        segments: logs.segments,
    };
    let key = format!("{}/{}", cluster.id, entry_key(&entry.keeper, 1000, 0));
    let identity = keeper.member.services.local.identity();
    (key, Signed::new(entry, &identity).encode())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_keepers_last_path_is_found_and_made_durable_again() {
    let (admin, server) = parted_keepers().await;
    // The keeper is lost before it has journaled that this path is durable.
    let (path, announced) = server.push_durable(1, noise("nightly", 1000)).await;
    let id = server.member.id();
    drop(server);
    let reply = revoke(&admin, id).await;
    assert_eq!(reply["without_copy"]["count"].as_u64().unwrap_or(0), 0);

    admin.member.until_known(admin.cache(), &path).await;
    admin.until_durable(path).await;
    fetch(&admin.member, &announced).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_the_bucket_dates_after_the_revocation_is_ignored() {
    let (admin, server) = parted_keepers().await;
    let (path, _) = server.push_durable(1, noise("nightly", 1000)).await;
    // A removal is not journaled at once, so only the thief's entry has it.
    server.remove(&path).await;
    let (key, entry) = next_entry(&server);
    let id = server.member.id();
    drop(server);
    revoke(&admin, id).await;
    until_journals_are_read(&admin).await;
    admin.bucket.set_clock(SystemTime::now());
    admin.bucket.insert_object(&key, entry.into());

    // The journal is read again as after a restart, by a collection, and by a rebuild.
    let cluster = admin.member.cluster();
    let bucket = cluster.context.bucket.as_ref().unwrap();
    bucket.finished_journals.lock().clear();
    bucket.refresh_due.notify_one();
    until_journals_are_read(&admin).await;
    admin.collect(true).await;
    cluster.backlog().unwrap().flush_journal().await;
    assert_eq!(admin.dots(&path).len(), 1);

    let (rebuilt, _) = admin.lose_all_nodes().rebuild().await;
    assert_eq!(rebuilt.dots(&path).len(), 1);
}
