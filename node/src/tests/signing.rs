//! A peer signs paths pushed to a node without the cache key. Uses full nodes on loopback.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::{CacheConfig, CopyPolicy};
use attic_store::{CacheName, SecretKey, StorePathHash};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::caches::SharedCache;
use crate::caches::publish::PathArrival;
use crate::cluster::network::query::{SignReply, SignRequest};
use crate::cluster::requests::countersign::with_newest_signature;
use crate::jobs::keys::resign::{ResignScan, sign_page};
use crate::service::Services;
use crate::service::caches::manage::{destroy_cache, replace_key};
use crate::service::push::sign_for_peer::sign_for;
use crate::service::push::signing::WRONG_TOKEN;
use crate::service::push::{Publication, Push};
use crate::tests::long_paths::references;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

/// A member with the key of `main`, a read-only member, and a caller allowed to push to the latter.
async fn cluster() -> (TestMember, TestMember, Caller) {
    cluster_with(TestMember::start().await).await
}

async fn cluster_with(reader: TestMember) -> (TestMember, TestMember, Caller) {
    cluster_of(TestMember::start().await, reader).await
}

async fn cluster_of(signer: TestMember, reader: TestMember) -> (TestMember, TestMember, Caller) {
    signer.admit(&reader, "*", &[]).await;
    let rights = json!({"main": {"r": 1, "w": 1}});
    let create = json!({"subject": "ci", "validity_seconds": 600, "caches": rights});
    let created: Value = signer.post("/tokens", create).await;
    let token = created["token"].as_str().unwrap();
    let caller = reader.services.authenticator.identify(token.as_bytes());
    until("the reader accepts the token", || {
        reader.services.rights(&caller, "main").push
    })
    .await;
    (signer, reader, caller)
}

/// Pushes a file to `main`.
async fn push(to: &TestMember, caller: &Caller) -> (StorePathHash, Publication) {
    push_referring(to, caller, 0).await
}

/// Pushes a file with `count` references to `main`.
async fn push_referring(
    to: &TestMember,
    caller: &Caller,
    count: u32,
) -> (StorePathHash, Publication) {
    let services = Arc::clone(&to.services);
    let caller = caller.clone();
    let (sender, receiver) = oneshot::channel();
    let publish = to.publish_by("main", 1, noise("c11", 50_000), move |_, _, mut info| {
        info.references = references(count);
        let cache = services.local.caches.find("main").unwrap();
        let publication =
            Push::new(&services, caller, cache).publish(vec![info], PathArrival::Pushed);
        assert!(sender.send(publication).is_ok());
    });
    let (hash, _) = publish.await;
    (hash, receiver.await.unwrap())
}

/// Replies used to wait for the limit until the network dropped them, so the signer never got a NAR.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_ends_although_its_nars_queue_behind_the_upload_limit() {
    let limited = TestMember::with(&[("mesh.upload-rate-max", "64 KiB")]).await;
    let (signer, reader, caller) = cluster_with(limited).await;
    let mut publications = Vec::new();
    for number in 1..=3 {
        let services = Arc::clone(&reader.services);
        let caller = caller.clone();
        let (sender, receiver) = oneshot::channel();
        let contents = noise(&number.to_string(), 350_000);
        let publish = reader.publish_by("main", number, contents, move |_, _, info| {
            let cache = services.local.caches.find("main").unwrap();
            let publication =
                Push::new(&services, caller, cache).publish(vec![info], PathArrival::Pushed);
            assert!(sender.send(publication).is_ok());
        });
        publications.push((publish.await.0, receiver.await.unwrap()));
    }
    for (hash, publication) in publications {
        assert!(publication.results().await.iter().all(Result::is_ok));
        assert!(signer.row("main", &hash).is_some());
    }
    let sent = reader.cluster().context.exchange.traffic().total().sent;
    assert!(sent < 4 * 350_000, "{sent} bytes: replies were sent twice");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signer_that_takes_no_copies_keeps_a_path_only_until_a_writer_has_it() {
    let laptop = TestMember::with(&[("mesh.copies", "own")]).await;
    let (laptop, reader, caller) = cluster_of(laptop, TestMember::start().await).await;
    let (own, _) = laptop.publish("main", 2, noise("own", 100)).await;
    let (signed, publication) = push(&reader, &caller).await;
    publication.results().await.remove(0).unwrap();
    let laptop = laptop.restart().await;
    until("both are promised", || {
        laptop.cluster().member.promises.count_promises() == 2
    })
    .await;

    let server = TestMember::start().await;
    laptop.admit(&server, "*", &["main"]).await;
    until("the handover", || laptop.row("main", &signed).is_none()).await;
    let row = server.row("main", &signed).unwrap();
    assert!(
        server
            .cluster()
            .member
            .promises
            .is_promised(server.cache_id("main"), &row)
    );
    assert!(laptop.row("main", &own).is_some());
    assert_eq!(laptop.cluster().member.promises.count_promises(), 1);

    let server = server.stop().await;
    until("the reader is back", || {
        reader.cluster().context.connected() == [laptop.id()]
    })
    .await;
    let (_, publication) = push(&reader, &caller).await;
    publication.results().await.remove(0).unwrap();
    assert!(laptop.row("main", &signed).is_some());
    let _server = TestMember::boot(server).await;
    until("the second handover", || {
        laptop.row("main", &signed).is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_takes_no_copies_is_the_last_choice_as_a_signer() {
    let (server, reader, caller) = cluster().await;
    let id = server.cache_id("main");
    let mut laptops = Vec::new();
    for _ in 0..3 {
        let laptop = TestMember::with(&[("mesh.copies", "own")]).await;
        server.admit(&laptop, "*", &["main"]).await;
        laptop.until_signer(id).await;
        let context = &reader.cluster().context;
        until("the reader knows the laptop", || {
            context.is_connected(&laptop.id())
                && context.view.copy_policy(laptop.id()) == CopyPolicy::Own
        })
        .await;
        laptops.push(laptop);
    }
    let (hash, publication) = push(&reader, &caller).await;
    publication.results().await.remove(0).unwrap();
    reader.until_known(id, &hash).await;
    assert_eq!(
        reader.cluster().context.view.dots(id, &hash)[0].node,
        server.id()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_signing_survives_a_client_disconnect() {
    let (_signer, reader, caller) = cluster().await;
    let (hash, publication) = push(&reader, &caller).await;
    // The client disconnects as soon as the signing request is sent.
    let _ = timeout(Duration::ZERO, publication.results()).await;
    until("the path is stored", || reader.row("main", &hash).is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_signs_a_path_that_is_too_long_for_a_request() {
    let (signer, reader, caller) = cluster().await;
    let (hash, publication) = push_referring(&reader, &caller, 1_500).await;
    publication.results().await.remove(0).unwrap();
    for member in [signer, reader] {
        let info = member.row("main", &hash).unwrap().info;
        assert_eq!((info.references.len(), info.signatures.len()), (1_500, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_gets_no_signature_without_a_token() {
    let (signer, reader, _) = cluster().await;
    let main = signer.services.local.caches.find("main").unwrap();
    let cache = main.settings.shared_as.unwrap();
    let from = reader.cluster().context.me;
    let cluster = signer.cluster();
    until("the reader is known", || {
        cluster.context.view.may_read(from, cache)
    })
    .await;
    let request = SignRequest {
        cache,
        token: "".into(),
        path: "".into(),
        replaces: false,
    };
    let mut reply = SignReply::Working;
    while reply == SignReply::Working {
        reply = sign_for(&cluster, &signer.services, from, request.clone()).await;
    }
    assert_eq!(reply, SignReply::Refused(WRONG_TOKEN.to_owned()));
}

/// Regression: this was reported as a missing push permission.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_without_a_reachable_signer_gets_busy() {
    let (signer, reader, caller) = cluster().await;
    let here = reader.cluster();
    let there = signer.cluster().context.me;
    let long = Duration::from_mins(10);
    here.context.network.ban(there, long, "a partition").await;
    until("they are parted", || {
        here.context.network.peers().is_empty()
    })
    .await;
    let (_, publication) = push(&reader, &caller).await;
    let error = publication.results().await.remove(0).unwrap_err();
    let failure = Failure::from(error);
    assert_eq!(failure.kind, ErrorKind::Busy, "{failure}");
}

/// Regression: clients trusting only the newest key could not use paths signed by a node that had
/// been offline since the rotation.
#[tokio::test(flavor = "multi_thread")]
async fn the_original_signer_may_be_offline_after_rotation() {
    let (signer, reader, _) = cluster().await;
    let (hash, announced) = signer.publish("main", 1, noise("c11", 50_000)).await;
    reader.until_known(announced.cache, &hash).await;
    // The record without re-signing.
    let old = reader
        .cluster()
        .context
        .view
        .path(announced.cache, &hash)
        .unwrap();
    assert_eq!(old.info.signatures.len(), 1);
    let services = Arc::clone(&signer.services);
    let main: CacheName = "main".parse().unwrap();
    let rotated = spawn_blocking(move || replace_key(&services, &main, None, None)).await;
    let newest = rotated.unwrap().unwrap().public_key();
    let local = |member: &TestMember| member.shared(&announced.cache).unwrap();
    until("both know the next key", || {
        local(&reader).public_key() == newest
    })
    .await;
    for member in [&signer, &reader] {
        let shown = with_newest_signature(&member.cluster().context, &local(member), &old).await;
        let key_names: Vec<String> = shown
            .signatures
            .iter()
            .map(|signature| signature.key_name().to_owned())
            .collect();
        assert_eq!(key_names.len(), 2, "{key_names:?}");
        assert!(key_names.contains(&newest.as_ref().unwrap().name().to_owned()));
    }
    assert!(local(&reader).secret.is_none(), "it may only read");
}

/// Clients that trust the old key alone get new paths, too, as long as it is in force.
#[tokio::test(flavor = "multi_thread")]
async fn pushes_after_rotation_get_both_signatures() {
    let member = TestMember::start().await;
    let services = Arc::clone(&member.services);
    let main: CacheName = "main".parse().unwrap();
    let rotated = spawn_blocking(move || replace_key(&services, &main, None, Some(3600))).await;
    let keys = rotated.unwrap().unwrap().own_keys.keys().to_vec();
    assert_eq!(keys.len(), 2);
    let (hash, _) = member.publish("main", 1, noise("both", 1000)).await;
    let info = member.row("main", &hash).unwrap().info;
    let key_names: Vec<_> = info
        .signatures
        .iter()
        .map(|signature| signature.key_name())
        .collect();
    assert!(
        keys.iter().all(|key| key_names.contains(&key.name())),
        "{key_names:?}"
    );
}

/// Regression: the scan signed with all keys of its start, and nothing dropped that signature again.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_retired_during_a_scan_does_not_sign() {
    let (signer, _reader, _) = cluster().await;
    let (hash, announced) = signer.publish("main", 1, noise("c11", 1000)).await;
    signer.until_known(announced.cache, &hash).await;
    let scan = signer.run_blocking(move |services| {
        let member = services.jobs.cluster.get().unwrap();
        let caches = &services.local.caches;
        let main = "main".parse().unwrap();
        let rotate = |name: &str, seed, old_until| {
            let secret = SecretKey::generate(name, [seed; 32]).unwrap();
            caches.replace_key(&main, Some(secret), old_until).unwrap()
        };
        // The cluster does not know these keys, so an adoption would take them away.
        member.applier.with_adoption_paused(|| {
            rotate("retired", 2, None);
            let at_start = rotate("newest", 3, Some(u64::from(u32::MAX)));
            caches.retire_keys(&main, u64::MAX).unwrap();
            let mut position = ResignScan::new(at_start.public_key().unwrap());
            sign_page(
                &member,
                &SharedCache::from_cache(&at_start).unwrap(),
                &mut position,
            )
            .unwrap();
            services.local.store.path(&main, &hash).unwrap().unwrap()
        })
    });
    let info = scan.await.info;
    let key_names: Vec<_> = info
        .signatures
        .iter()
        .map(|signature| signature.key_name())
        .collect();
    assert_eq!(key_names[1..], ["newest"], "{key_names:?}");
}

/// Regression: a push and the update of a replica signed with the keys that the cache had when they began.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_retired_during_a_push_does_not_sign() {
    let member = TestMember::start().await;
    let push = member.publish_by("main", 1, noise("c11", 1000), |services, at_start, info| {
        let local = &services.local;
        let hash = *info.path.hash();
        let newest = SecretKey::generate("newest", [3; 32]).unwrap();
        let rotated = local
            .caches
            .replace_key(&at_start.name, Some(newest), Some(0));
        rotated.unwrap();
        local.caches.retire_keys(&at_start.name, 0).unwrap();
        let assert_newest_alone = |after: &str| {
            let row = local.store.path(&at_start.name, &hash).unwrap().unwrap();
            let key_names: Vec<_> = row
                .info
                .signatures
                .iter()
                .map(|signature| signature.key_name())
                .collect();
            assert_eq!(key_names, ["newest"], "after {after}");
        };
        let mut outcomes =
            local
                .publisher
                .publish(at_start, vec![info.clone()], PathArrival::Pushed, None);
        outcomes.remove(0).unwrap();
        assert_newest_alone("the push");
        local.publisher.adopt_signatures(at_start, &info).unwrap();
        assert_newest_alone("the update");
    });
    push.await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retired_key_that_an_older_version_imports_is_taken_out_again() {
    let founder = TestMember::start().await;
    let member = TestMember::start().await;
    founder.admit(&member, "*", &["*"]).await;
    let id = founder.cache_id("main");
    member.until_signer(id).await;
    let first = founder.cache("main").secret.clone().unwrap();
    let ended = first.public();
    founder.post("/caches/main/key/rotate", json!({})).await;
    let retire = json!({ "key": ended.to_string() });
    founder.post("/caches/main/key/retire", retire).await;
    let second = founder.cache("main").public_key().unwrap();
    let has_only_second = |member: &TestMember| {
        let view = member.cache("main").view();
        view.public_key == second.to_string() && view.old_public_keys.is_empty()
    };
    until("the member follows", || has_only_second(&member)).await;
    let version = founder.cluster().context.view.cache(id).unwrap().version;

    // An older version makes this change without a check.
    let cluster = founder.cluster();
    let import = move |_: &Services| {
        let applier = &cluster.member.applier;
        let rotate = |config: &mut CacheConfig| config.rotate_key(first.public(), None);
        applier.change_cache(id, Some(&first), rotate).unwrap();
    };
    founder.run_blocking(import).await;
    for node in [&founder, &member] {
        until("the key is out of the logs", || {
            let config = node.cluster().context.view.cache(id).unwrap();
            config.version > version && config.public_keys == [second.clone()]
        })
        .await;
        until("the node follows", || has_only_second(node)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_later_refuses_an_ended_key_for_any_cache() {
    let founder = TestMember::start().await;
    let late = TestMember::start().await;
    founder.post("/cluster/init", json!({})).await;
    let (open, _) = founder.publish("main", 1, noise("open", 100)).await;
    founder.until_known(founder.cache_id("main"), &open).await;
    let gone = json!({ "name": "gone", "settings": { "public": true } });
    founder.post("/caches", gone).await;
    let id = founder.cache_id("gone");
    let first = founder.cache("gone").secret.clone().unwrap();
    founder.post("/caches/gone/key/rotate", json!({})).await;
    let retire = json!({ "key": first.public().to_string() });
    founder.post("/caches/gone/key/retire", retire).await;
    let destroy = |services: &Services| destroy_cache(services, &"gone".parse().unwrap());
    founder.run_blocking(destroy).await.unwrap();

    founder.admit(&late, "*", &["*"]).await;
    until("the logs have arrived", || {
        late.cluster().context.view.is_gone(id)
    })
    .await;
    let create = json!({ "name": "new", "key": { "secret_key": first.to_text() } });
    let refusal = late.try_post("/caches", create).await.unwrap_err();
    assert!(refusal.contains("has ended in cache gone"), "{refusal}");
}
