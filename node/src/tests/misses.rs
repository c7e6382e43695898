//! Tests which misses make Nix wait. Uses full nodes on loopback.

use attic_store::StorePathHash;
use serde_json::json;

use crate::api::diagnosis::MissReason;
use crate::fetch::resolve::{ClientLocation, Miss};
use crate::tests::member::TestMember;
use crate::tests::world::{noise, numbered_hash, until};

/// Keeps a path on the member that has published it.
const NO_COPIES: [(&str, &str); 2] = [("mesh.replicas", "1"), ("mesh.copies", "own")];

async fn miss(member: &TestMember, hash: StorePathHash) -> Option<Miss> {
    let cache = member.cache("main");
    let resolver = &member.services.resolver;
    let lookup = resolver.resolve_path(&cache, hash, ClientLocation::Local);
    lookup.await.err()
}

/// Publishes a path on `holder`, and waits until `laptop` finds it there.
async fn publish_for(holder: &TestMember, laptop: &TestMember) -> StorePathHash {
    let (hash, announced) = holder.publish("main", 1, noise("tool", 10_000)).await;
    laptop.until_known(announced.cache, &hash).await;
    until("the holder is known", || {
        !laptop.cluster().finder.holders(&announced.nar).is_empty()
    })
    .await;
    assert_eq!(miss(laptop, hash).await, None);
    hash
}

async fn until_alone(member: &TestMember) {
    until("the other member is gone", || {
        member.cluster().context.connected().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_paths_of_a_stopped_holder_are_awaited() {
    let holder = TestMember::with(&NO_COPIES).await;
    let laptop = TestMember::with(&NO_COPIES).await;
    holder.admit(&laptop, "*", &[]).await;
    let hash = publish_for(&holder, &laptop).await;
    holder.stop().await;
    until_alone(&laptop).await;
    let outage = Miss::NotYet(MissReason::HoldersUnreachable);
    assert_eq!(miss(&laptop, hash).await, Some(outage));
    assert_eq!(miss(&laptop, numbered_hash(2)).await, Some(Miss::UNKNOWN));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publicly_signed_path_is_not_awaited() {
    let holder = TestMember::with(&NO_COPIES).await;
    holder.post("/cluster/init", json!({})).await;
    let key = holder.cache("main").public_key().unwrap().to_string();
    let laptop = TestMember::with(&[NO_COPIES[1], ("nix-store.public-keys", &key)]).await;
    holder.admit(&laptop, "*", &[]).await;
    let hash = publish_for(&holder, &laptop).await;
    holder.stop().await;
    until_alone(&laptop).await;
    let outage = Miss::Public(MissReason::HoldersUnreachable);
    assert_eq!(miss(&laptop, hash).await, Some(outage));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_has_left_is_not_awaited() {
    let laptop = TestMember::with(&NO_COPIES).await;
    let holder = TestMember::with(&NO_COPIES).await;
    laptop.admit(&holder, "*", &["main"]).await;
    holder.until_signer(laptop.cache_id("main")).await;
    let hash = publish_for(&holder, &laptop).await;
    let reply = holder
        .post("/cluster/leave", json!({ "force": true }))
        .await;
    assert_eq!(reply["only_here"], 1);
    until_alone(&laptop).await;
    let miss = miss(&laptop, hash).await;
    assert!(matches!(miss, Some(Miss::Absent(_))), "{miss:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_is_repeated_while_the_cluster_starts() {
    let member = TestMember::start().await;
    member.post("/cluster/init", json!({})).await;
    member.services.resolver.cluster.set_starting();
    let starting = Miss::NotYet(MissReason::Starting);
    assert_eq!(miss(&member, numbered_hash(1)).await, Some(starting));
}
