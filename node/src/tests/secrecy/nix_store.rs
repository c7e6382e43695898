//! Tests that a private path stays secret when it is also a shared build in a member's Nix store.

use std::collections::BTreeMap;

use attic_store::{SecretKey, StorePathHash};
use serde_json::json;

use super::builder::{FakeNixStore, LONG_DEADLINE};
use super::{PrivateFixture, ProbeClient, VAULT, calls, check_names_nothing, comparable, queries};
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply, decode_paths};
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::tests::member::TestMember;
use crate::tests::world::until;

/// All that the readers of `main` are told when they name the secret.
async fn collect_responses(
    builder: &TestMember,
    reader: &TestMember,
    secret: &PrivateFixture,
) -> BTreeMap<String, String> {
    let mut responses = BTreeMap::new();
    for (name, member) in [("builder", builder), ("reader", reader)] {
        let mut calls = calls(member, secret, "none");
        calls.retain(|call| call.method == "GET" && call.target.contains("/main/"));
        let caller = ProbeClient::with_rights_on_main(member, json!({ "r": 1 })).await;
        for (call, response) in caller.send_all(&calls).await {
            check_names_nothing(&call, &response, secret);
            responses.insert(
                format!("{name}: {}", call.target),
                comparable(&call, &response),
            );
        }
    }
    for query in queries(builder.cache_id("main"), secret, "") {
        // The offer changes with every public build. `events` checks its filters.
        if matches!(&query, PeerQuery::Store(query) if !matches!(query, NixStoreQuery::Offer)) {
            responses.insert(
                format!("{query:?}"),
                format!("{:?}", reader.send_query(builder, query).await),
            );
        }
    }
    responses
}

#[tokio::test(flavor = "multi_thread")]
async fn a_public_cache_responds_the_same_with_and_without_a_private_build() {
    let builder = FakeNixStore::new();
    let founder = &builder.start().await;
    let reader = TestMember::with(&[LONG_DEADLINE]).await;
    founder.admit(&reader, "*", &[]).await;
    let secret = PrivateFixture::new().await;
    builder.await_offer_at(&reader, 2).await;
    let before = collect_responses(founder, &reader, &secret).await;

    builder.build(secret.path, &PrivateFixture::contents());
    let vault = secret.add_to(founder).await;
    reader.until_known(vault, &secret.path).await;
    builder.await_offer_at(&reader, 3).await;
    assert_eq!(collect_responses(founder, &reader, &secret).await, before);

    let removal = json!({ "paths": [secret.path], "force": true });
    founder
        .post(&format!("/caches/{VAULT}/remove"), removal)
        .await;
    let is_gone = || {
        !reader
            .cluster()
            .context
            .view
            .is_announced(vault, &secret.path)
    };
    until("the removal is known", is_gone).await;
    assert_eq!(collect_responses(founder, &reader, &secret).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_public_cache_responds_the_same_with_and_without_builds_that_copy_a_private_input() {
    let builder = FakeNixStore::new();
    let founder = &builder.start().await;
    let reader = TestMember::with(&[LONG_DEADLINE]).await;
    founder.admit(&reader, "*", &[]).await;
    let secret = PrivateFixture::new().await;
    let [linked, image, open_library, open_app] =
        [11, 12, 13, 14].map(|number| StorePathHash::from_bytes([number; 20]));
    let mut copies = Vec::new();
    for path in [linked, image] {
        copies.push(PrivateFixture {
            path,
            ..PrivateFixture::new().await
        });
    }
    let all_responses = async || {
        let mut all = Vec::new();
        for copy in &copies {
            all.push(collect_responses(founder, &reader, copy).await);
        }
        all
    };
    builder.await_offer_at(&reader, 2).await;
    let before = all_responses().await;

    secret.add_to(founder).await;
    for path in [secret.path, linked, image] {
        builder.build(path, &PrivateFixture::contents());
    }
    builder.derive(linked, secret.path);
    builder.derive(image, linked);
    for path in [open_library, open_app] {
        builder.build(path, b"open");
    }
    builder.derive(open_app, open_library);
    builder.await_offer_at(&reader, 3).await;
    assert_eq!(all_responses().await, before);
    assert_eq!(reader.get_narinfo(open_app).await.status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_valid_signature_of_another_teams_private_cache_keeps_builds_from_being_shared() {
    let builder = FakeNixStore::new();
    let founder = &builder.start().await;
    let reader = TestMember::with(&[LONG_DEADLINE]).await;
    founder.admit(&reader, "*", &[]).await;
    let [customer, namesake] = [1, 2].map(|seed| SecretKey::generate("acme", [seed; 32]).unwrap());
    let keys = [customer.public()];
    founder
        .cluster()
        .context
        .local
        .caches
        .remember_foreign_keys(&keys)
        .unwrap();
    let [library, linked, other] =
        [11, 12, 13].map(|number| StorePathHash::from_bytes([number; 20]));
    builder.sign(
        &mut builder.build(library, &PrivateFixture::contents()),
        &customer,
    );
    builder.build(linked, &PrivateFixture::contents());
    builder.derive(linked, library);
    builder.sign(&mut builder.build(other, b"open"), &namesake);
    builder.await_offer_at(&reader, 2).await;
    for (path, status) in [(library, 404), (linked, 404), (other, 200)] {
        assert_eq!(reader.get_narinfo(path).await.status(), status, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_path_is_not_taken_from_a_builder_that_does_not_know_the_cache() {
    let founder = TestMember::with(&[LONG_DEADLINE]).await;
    let builder = FakeNixStore::new();
    let member = builder.start().await;
    founder.admit(&member, "main", &["main"]).await;
    let secret = PrivateFixture::new().await;
    builder.build(secret.path, &PrivateFixture::contents());
    secret.add_to(&founder).await;
    builder.await_offer_at(&founder, 2).await;
    assert_eq!(founder.get_narinfo(secret.path).await.status(), 404);

    let removal = json!({ "paths": [secret.path], "force": true });
    founder
        .post(&format!("/caches/{VAULT}/remove"), removal)
        .await;
    assert_eq!(founder.get_narinfo(secret.path).await.status(), 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_has_the_closure_of_a_path_but_nothing_of_a_private_reference() {
    let builder = FakeNixStore::new();
    let founder = &builder.start().await;
    let reader = TestMember::with(&[LONG_DEADLINE]).await;
    founder.admit(&reader, "*", &[]).await;
    let secret = PrivateFixture::new().await;
    let [root, library, libc, behind_secret] =
        [11, 12, 13, 14].map(|number| StorePathHash::from_bytes([number; 20]));
    for hash in [root, library, libc, behind_secret] {
        builder.build(hash, b"open");
    }
    builder.build(secret.path, &PrivateFixture::contents());
    builder.refer(root, root);
    builder.refer(root, library);
    builder.refer(library, libc);
    builder.refer(root, secret.path);
    builder.refer(secret.path, behind_secret);
    secret.add_to(founder).await;
    builder.await_offer_at(&reader, 2).await;

    let query = PeerQuery::Store(NixStoreQuery::Paths {
        cache: founder.cache_id("main"),
        hashes: vec![root],
    });
    let paths = loop {
        match PeerReply::decode(&reader.send_query(founder, query.clone()).await) {
            Some(PeerReply::Store(NixStoreReply::RetryLater)) => {}
            Some(PeerReply::Store(NixStoreReply::Bytes(frame))) => {
                break decode_paths(&frame).unwrap();
            }
            other => panic!("{other:?}"),
        }
    };
    let hashes: Vec<_> = paths.iter().map(|info| *info.path.hash()).collect();
    assert_eq!(hashes, [root, library, libc]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_build_is_no_longer_offered_once_its_input_is_quarantined() {
    let builder = FakeNixStore::new();
    let founder = &builder.start().await;
    let reader = TestMember::with(&[LONG_DEADLINE]).await;
    founder.admit(&reader, "*", &[]).await;
    let [other, compiler, app] = [11, 12, 13].map(|number| StorePathHash::from_bytes([number; 20]));
    for path in [compiler, app] {
        builder.build(path, b"open");
    }
    builder.derive(app, compiler);
    builder.await_offer_at(&reader, 2).await;
    let local = &founder.cluster().context.local;
    let main = local.caches.find("main").unwrap();
    for (path, is_offered) in [(other, true), (compiler, false)] {
        let removal = json!({ "paths": [path], "quarantine": true });
        founder.post("/caches/main/remove", removal).await;
        let offer = local.nix_store.offered(&local.caches, &main, &app);
        assert_eq!(offer.is_some(), is_offered);
    }
    assert_eq!(reader.get_narinfo(app).await.status(), 404);
}
