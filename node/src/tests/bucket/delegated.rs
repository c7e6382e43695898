//! Tests that a member without access to the bucket gets the bucket's paths through a member with access.

use attic_store::StorePathHash;
use attic_store::bucket::memory::{InjectedFault, MemoryBucket};
use http_body_util::BodyExt;
use hyper::StatusCode;
use serde_json::json;

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::network::query::{BucketServeRequest, PeerQuery};
use crate::service::status::overview::bucket_view;
use crate::tests::bucket::{TestKeeper, fetch, find};
use crate::tests::member::TestMember;
use crate::tests::world::{numbered_hash, until};

/// A keeper, and a path that only its bucket has.
async fn only_in_bucket() -> (TestKeeper, StorePathHash, AnnouncedNar) {
    let (first, path, nar) = TestKeeper::with_path(5_000_000).await;
    let (keeper, _) = first.lose_all_nodes().rebuild().await;
    assert!(find(&keeper.member, path).await.is_some());
    (keeper, path, nar)
}

async fn admit(keeper: &TestKeeper, member: &TestMember, path: StorePathHash) {
    keeper.member.admit(member, "*", &[]).await;
    member.until_known(keeper.cache(), &path).await;
    until_reader_is_known(member, keeper).await;
}

async fn until_reader_is_known(member: &TestMember, reader: &TestKeeper) {
    let context = &member.cluster().context;
    let id = reader.member.id();
    until("the reader is known", || {
        context.is_connected(&id) && context.bucket_readers(reader.cache()).contains(&id)
    })
    .await;
}

async fn is_offered(keeper: &TestKeeper, to: &TestMember, announced: &AnnouncedNar) -> bool {
    let AnnouncedNar {
        cache,
        nar,
        manifest,
        ..
    } = *announced;
    let request = BucketServeRequest {
        cache,
        nar,
        manifest,
    };
    to.cluster()
        .context
        .call(keeper.member.id(), request)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_bucket_serves_a_path_that_the_keeper_does_not_store() {
    let (keeper, path, nar) = only_in_bucket().await;
    // Otherwise it would ask the keeper to take a second copy.
    let member = TestMember::with(&[("mesh.replicas", "1")]).await;
    admit(&keeper, &member, path).await;
    // Nix may remember the narinfo, so the NAR goes first.
    let body = member.get_nar("main", &nar).await.into_body();
    assert_eq!(
        body.collect().await.unwrap().to_bytes().len() as u64,
        nar.file.1
    );
    assert!(
        keeper
            .member
            .services
            .local
            .store
            .nar(&nar.nar)
            .unwrap()
            .is_none()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ci_job_indexes_the_bucket_only_when_no_member_serves_it() {
    let (keeper, path, nar) = only_in_bucket().await;
    let job = TestKeeper::start(keeper.bucket.new_shared_client()).await;
    let terms = json!({
        "role": "member", "read": ["*"], "write": [], "expires_seconds": 600, "uses": 1,
    });
    let invite = keeper.member.post("/cluster/invites", terms).await;
    let join = json!({ "ticket": invite["ticket"], "temporary": true });
    job.member.post("/cluster/join", join).await;
    job.member.until_known(keeper.cache(), &path).await;
    until_reader_is_known(&job.member, &keeper).await;
    let bucket = job.member.cluster().context.bucket.clone().unwrap();

    assert_eq!(job.member.get_narinfo(path).await.status(), StatusCode::OK);
    assert!(!bucket.is_indexed());
    keeper.member.stop().await;
    assert_eq!(job.member.get_narinfo(path).await.status(), StatusCode::OK);
    assert!(bucket.has(&nar.manifest));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_is_a_miss_while_no_member_reaches_the_bucket() {
    let (keeper, path, nar) = only_in_bucket().await;
    let reader = TestKeeper::start(keeper.bucket.new_shared_client()).await;
    admit(&keeper, &reader.member, path).await;
    for node in [&keeper, &reader] {
        node.bucket.set_down(true);
        bucket_view(&node.member.services).await;
    }
    assert_eq!(
        reader.member.get_narinfo(path).await.status(),
        StatusCode::NOT_FOUND
    );

    keeper.bucket.set_down(false);
    bucket_view(&keeper.member.services).await;
    assert_eq!(
        reader.member.get_narinfo(path).await.status(),
        StatusCode::OK
    );
    fetch(&reader.member, &nar).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn another_member_steps_in_for_a_keeper_that_has_lost_the_bucket() {
    let (keeper, path, nar) = only_in_bucket().await;
    let reader = TestKeeper::start(keeper.bucket.new_shared_client()).await;
    let member = TestMember::start().await;
    admit(&keeper, &reader.member, path).await;
    admit(&keeper, &member, path).await;
    until_reader_is_known(&member, &reader).await;
    keeper.bucket.set_down(true);
    fetch(&member, &nar).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_survives_a_failed_read_of_the_bucket() {
    let (keeper, path, nar) = only_in_bucket().await;
    let member = TestMember::start().await;
    admit(&keeper, &member, path).await;
    // The first request reads the manifest.
    keeper
        .bucket
        .inject_faults([None, None, Some(InjectedFault::RequestLost)]);
    fetch(&member, &nar).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_delegate_is_sought_for_a_plain_miss() {
    let (keeper, path, _) = only_in_bucket().await;
    let member = TestMember::start().await;
    admit(&keeper, &member, path).await;
    assert!(find(&member, numbered_hash(7)).await.is_none());
    let queries = keeper.member.cluster().queries.lock().clone();
    assert!(
        !queries
            .iter()
            .any(|query| matches!(PeerQuery::decode(query), Some(PeerQuery::FromBucket(_))))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_path_is_not_offered() {
    let (keeper, path, nar) = only_in_bucket().await;
    let member = TestMember::start().await;
    admit(&keeper, &member, path).await;
    assert!(is_offered(&keeper, &member, &nar).await);
    keeper.remove(&path).await;
    assert!(!is_offered(&keeper, &member, &nar).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_nar_is_read_only_for_the_readers_of_its_cache() {
    let first = TestKeeper::start_founder(MemoryBucket::new()).await;
    let secret = first.create_private_cache().await;
    first
        .until_durable_in("vault", StorePathHash::from_bytes([9; 20]))
        .await;
    let (keeper, _) = first.lose_all_nodes().rebuild().await;
    let reader = TestMember::start().await;
    let outsider = TestMember::start().await;
    keeper.member.admit(&reader, "*", &[]).await;
    keeper.member.admit(&outsider, "main", &["den"]).await;
    let den = outsider.create_public_cache("den", &[&keeper.member]).await;
    let forged = outsider.forge("den", 7, &secret).await;
    keeper.member.until_known(den, &forged).await;

    assert!(is_offered(&keeper, &reader, &secret).await);
    for cache in [secret.cache, keeper.cache(), den] {
        let announced = AnnouncedNar {
            cache,
            ..secret.clone()
        };
        assert!(!is_offered(&keeper, &outsider, &announced).await);
        assert!(outsider.is_refused(&keeper.member, &announced).await);
    }
}
