//! Tests that a writer's signed manifest is enough to serve a NAR to a client, but never to store it unverified.

use attic_p2p::ids::ManifestId;
use attic_p2p::record::PathRecord;
use attic_store::{NarHash, StorePathHash};
use http_body_util::BodyExt;
use serde_json::json;

use crate::auth::Caller;
use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::publish::PathArrival;
use crate::caches::samples::nar_of_file;
use crate::metrics::Origin;
use crate::tests::frames::store_odd_frame;
use crate::tests::lifetimes::pair;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, path_info, until};

async fn record(member: &TestMember, hash: StorePathHash) -> PathRecord {
    let id = member.cache_id("main");
    member.until_known(id, &hash).await;
    member.cluster().context.view.path(id, &hash).unwrap()
}

fn is_vouched_for(member: &TestMember, record: &PathRecord) -> bool {
    member.cluster().member.provenance.is_vouched_for(record)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writers_wrong_manifest_reaches_the_client_and_not_the_store() {
    let (member, writer, _) = pair().await;
    let right = nar_of_file(&noise("right", 200_000));
    let nar = NarHash::of(&right);
    store_odd_frame(&writer, &noise("wrong", 200_000), nar).await;
    let hash = StorePathHash::from_bytes([1; 20]);
    let info = path_info(hash, nar, right.len() as u64);
    let cache = writer.cache("main");
    let published = writer.run_blocking(move |services| {
        let push = services.own_push(&Caller::Admin);
        let publisher = &services.local.publisher;
        publisher.publish(&cache, vec![info], PathArrival::Put, Some(&push))
    });
    published.await.remove(0).unwrap();

    let record = record(&member, hash).await;
    let response = member.get_nar("main", &AnnouncedNar::of(&record)).await;
    let body = response.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(body.len() as u64, record.file_size);
    let downloads = &member.services.resolver.downloads;
    until("the download is over", || {
        downloads.stats(Origin::Peer).running == 0
    })
    .await;
    assert!(!member.cluster().sources.paths.copy(record.into()).await);
    assert!(member.services.local.store.nar(&nar).unwrap().is_none());
    assert!(member.row("main", &hash).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_hand_manifest_of_a_current_writer_is_vouched_for() {
    let (admin, writer, _) = pair().await;
    let (hash, nar) = writer.publish("main", 1, noise("pushed", 1000)).await;
    let pushed = record(&admin, hash).await;
    assert!(is_vouched_for(&admin, &pushed));

    let from_query = PathRecord {
        manifest: ManifestId::of(b"another"),
        ..pushed.clone()
    };
    assert!(!is_vouched_for(&admin, &from_query));
    let second_hand = record(&admin, writer.forge("main", 2, &nar).await).await;
    assert!(!is_vouched_for(&admin, &second_hand));

    admin
        .post(&format!("/peers/{}/revoke", writer.id()), json!({}))
        .await;
    until("the revocation counts", || {
        admin.cluster().context.view.is_revoked(writer.id())
    })
    .await;
    assert!(!is_vouched_for(&admin, &pushed));
}
