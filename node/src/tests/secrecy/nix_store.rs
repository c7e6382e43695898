//! Tests that a private path stays secret when it is also a shared build in a member's Nix store.

use std::collections::BTreeMap;

use attic_store::StorePathHash;
use serde_json::json;

use super::builder::{Builder, PATIENT};
use super::{Caller, Secret, VAULT, calls, check_names_nothing, comparable, queries};
use crate::cluster::network::nix_store_query::{StoreQuery, StoreReply, decode_paths};
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::tests::member::Member;
use crate::tests::world::until;

/// All that the readers of `main` are told when they name the secret.
async fn answers(builder: &Member, reader: &Member, secret: &Secret) -> BTreeMap<String, String> {
    let mut answers = BTreeMap::new();
    for (name, member) in [("builder", builder), ("reader", reader)] {
        let mut calls = calls(member, secret, "none");
        calls.retain(|call| call.method == "GET" && call.target.contains("/main/"));
        let caller = Caller::with_rights_on_main(member, json!({ "r": 1 })).await;
        for (call, response) in caller.send_all(&calls).await {
            check_names_nothing(&call, &response, secret);
            answers.insert(
                format!("{name}: {}", call.target),
                comparable(&call, &response),
            );
        }
    }
    for query in queries(builder.cache_id("main"), secret, "") {
        // The offer changes with every public build. `events` checks its filters.
        if matches!(&query, PeerQuery::Store(query) if !matches!(query, StoreQuery::Offer)) {
            answers.insert(
                format!("{query:?}"),
                format!("{:?}", reader.ask(builder, query).await),
            );
        }
    }
    answers
}

#[tokio::test(flavor = "multi_thread")]
async fn a_public_cache_answers_the_same_with_and_without_a_private_build() {
    let builder = Builder::new();
    let founder = &builder.start().await;
    let reader = Member::with(&[PATIENT]).await;
    founder.admit(&reader, "*", &[]).await;
    let secret = Secret::new().await;
    builder.await_offer_at(&reader, 2).await;
    let before = answers(founder, &reader, &secret).await;

    builder.build(secret.path, &Secret::contents());
    let vault = secret.add_to(founder).await;
    reader.until_known(vault, &secret.path).await;
    builder.await_offer_at(&reader, 3).await;
    assert_eq!(answers(founder, &reader, &secret).await, before);

    let removal = json!({ "paths": [secret.path], "force": true });
    founder
        .post(&format!("/caches/{VAULT}/remove"), removal)
        .await;
    let is_gone = || !reader.cluster().view.is_announced(vault, &secret.path);
    until("the removal is known", is_gone).await;
    assert_eq!(answers(founder, &reader, &secret).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_public_cache_answers_the_same_with_and_without_builds_that_copy_a_private_input() {
    let builder = Builder::new();
    let founder = &builder.start().await;
    let reader = Member::with(&[PATIENT]).await;
    founder.admit(&reader, "*", &[]).await;
    let secret = Secret::new().await;
    let [linked, image, open_library, open_app] =
        [11, 12, 13, 14].map(|number| StorePathHash::from_bytes([number; 20]));
    let mut copies = Vec::new();
    for path in [linked, image] {
        copies.push(Secret {
            path,
            ..Secret::new().await
        });
    }
    let all_answers = async || {
        let mut all = Vec::new();
        for copy in &copies {
            all.push(answers(founder, &reader, copy).await);
        }
        all
    };
    builder.await_offer_at(&reader, 2).await;
    let before = all_answers().await;

    secret.add_to(founder).await;
    for path in [secret.path, linked, image] {
        builder.build(path, &Secret::contents());
    }
    builder.derive(linked, secret.path);
    builder.derive(image, linked);
    for path in [open_library, open_app] {
        builder.build(path, b"open");
    }
    builder.derive(open_app, open_library);
    builder.await_offer_at(&reader, 3).await;
    assert_eq!(all_answers().await, before);
    assert_eq!(reader.get_narinfo(open_app).await.status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_path_is_not_taken_from_a_builder_that_does_not_know_the_cache() {
    let founder = Member::with(&[PATIENT]).await;
    let builder = Builder::new();
    let member = builder.start().await;
    founder.admit(&member, "main", &["main"]).await;
    let secret = Secret::new().await;
    builder.build(secret.path, &Secret::contents());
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
async fn an_answer_has_the_closure_of_a_path_but_nothing_of_a_private_reference() {
    let builder = Builder::new();
    let founder = &builder.start().await;
    let reader = Member::with(&[PATIENT]).await;
    founder.admit(&reader, "*", &[]).await;
    let secret = Secret::new().await;
    let [root, library, libc, behind_secret] =
        [11, 12, 13, 14].map(|number| StorePathHash::from_bytes([number; 20]));
    for hash in [root, library, libc, behind_secret] {
        builder.build(hash, b"open");
    }
    builder.build(secret.path, &Secret::contents());
    builder.refer(root, root);
    builder.refer(root, library);
    builder.refer(library, libc);
    builder.refer(root, secret.path);
    builder.refer(secret.path, behind_secret);
    secret.add_to(founder).await;
    builder.await_offer_at(&reader, 2).await;

    let query = PeerQuery::Store(StoreQuery::Paths {
        cache: founder.cache_id("main"),
        hashes: vec![root],
    });
    let paths = loop {
        match PeerReply::decode(&reader.ask(founder, query.clone()).await) {
            Some(PeerReply::Store(StoreReply::RetryLater)) => {}
            Some(PeerReply::Store(StoreReply::Bytes(frame))) => {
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
    let builder = Builder::new();
    let founder = &builder.start().await;
    let reader = Member::with(&[PATIENT]).await;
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
