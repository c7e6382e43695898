//! Tests that the node of a CI job uses no disk space for paths that the cluster already has.

use std::sync::Arc;

use attic_p2p::copies::KeepReply;
use attic_store::{NarHash, StorePathHash};
use http_body_util::BodyExt;
use hyper::Method;
use serde_json::json;

use crate::api::PushPlanReply;
use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::paths::sole_copies::SoleCopyFinder;
use crate::fetch::download::spec::DownloadPurpose;
use crate::jobs::copies::pulled::evict_pulled;
use crate::metrics::Origin;
use crate::service::status::overview::cluster_summary;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

/// A member with one path in `main`, and the node of a job that knows of it.
struct CiJobFixture {
    office: TestMember,
    job: TestMember,
    hash: StorePathHash,
    announced: AnnouncedNar,
}

impl CiJobFixture {
    async fn new() -> Self {
        let office = TestMember::start().await;
        office.post("/cluster/init", json!({})).await;
        office
            .post(
                "/caches",
                json!({ "name": "pr", "settings": { "public": true } }),
            )
            .await;
        let (hash, announced) = office.publish("main", 1, noise("tool", 1 << 20)).await;
        let terms = json!({
            "role": "member", "read": ["*"], "write": ["*"], "expires_seconds": 600, "uses": 1,
        });
        let invite = office.post("/cluster/invites", terms).await;
        let job = TestMember::start().await;
        let join = json!({ "ticket": invite["ticket"], "temporary": true });
        job.post("/cluster/join", join).await;
        job.until_known(announced.cache, &hash).await;
        until("the holder and the job know each other", || {
            !job.cluster()
                .member
                .finder
                .holders(&announced.nar)
                .is_empty()
                && office.cluster().context.view.is_temporary(job.id())
        })
        .await;
        Self {
            office,
            job,
            hash,
            announced,
        }
    }
}

/// Whether a push to this node would send the path.
async fn is_missing(node: &TestMember, hash: StorePathHash, nar_hash: NarHash) -> bool {
    let plan = json!({ "cache": "main", "paths": [{ "hash": hash, "nar_hash": nar_hash }] });
    let reply: PushPlanReply = serde_json::from_value(node.post("/push", plan).await).unwrap();
    reply.missing == [hash]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_no_member_and_its_builds_are_not_a_members_own() {
    let CiJobFixture {
        office, job, hash, ..
    } = CiJobFixture::new().await;
    let main = office.cache_id("main");
    let summary = cluster_summary(&office.services).unwrap();
    assert_eq!((summary.members, summary.connected), (1, 0));

    job.until_signer(main).await;
    until("the job to know that it is one", || {
        job.cluster().context.view.is_temporary(job.id())
    })
    .await;
    let (of_job, _) = job.publish("main", 2, noise("app", 1000)).await;
    assert_eq!(
        office.final_keep_reply(&job, main, of_job).await,
        KeepReply::Promised
    );
    job.post("/cluster/leave", json!({})).await;
    let cluster = office.cluster();
    let cache = office.services.local.caches.find_shared(&main).unwrap();
    let copies = SoleCopyFinder::for_own_builds(&cluster.context, cache);
    until("the job's copy to be gone", || copies.is_only_here(of_job)).await;
    let own = copies.sample_only_here(&[hash, of_job]).paths;
    let own: Vec<_> = own.iter().map(|(version, _)| version.hash).collect();
    assert_eq!(own, [hash]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_keeps_no_copy_of_what_it_serves() {
    let site = CiJobFixture::new().await;
    let response = site.job.get_nar("main", &site.announced).await;
    let body = response.into_body().collect().await;
    let body = body.map_err(|error| error.to_string()).unwrap().to_bytes();
    assert_eq!(body.len() as u64, site.announced.file.1);

    let services = &site.job.services;
    services.store_downloads().await;
    let downloads = &services.resolver.downloads;
    until("the download has ended", || {
        downloads.stats(Origin::Peer).running == 0
    })
    .await;
    assert_eq!(services.local.store.nar(&site.announced.nar).unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_stores_a_nar_on_request_although_a_client_began_its_download() {
    let site = CiJobFixture::new().await;
    let cluster = site.job.cluster();
    let paths = &cluster.sources.paths;
    let record = Arc::new(
        cluster
            .context
            .view
            .path(site.announced.cache, &site.hash)
            .unwrap(),
    );
    let nar = paths.nar_for_copy(&site.job.cache("main"), Arc::clone(&record));
    let downloads = &site.job.services.resolver.downloads;
    let client = downloads
        .start_spooled(nar, DownloadPurpose::Client)
        .unwrap();
    client.until_verified().await.unwrap();

    assert!(paths.copy(record).await);
    assert!(site.job.row("main", &site.hash).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_pushes_only_the_builds_that_it_could_not_fetch() {
    let CiJobFixture {
        office,
        job,
        hash,
        announced,
    } = CiJobFixture::new().await;
    assert!(!is_missing(&job, hash, announced.nar).await);
    assert!(is_missing(&job, hash, NarHash::of(b"another build")).await);
    assert!(is_missing(&job, StorePathHash::from_bytes([2; 20]), announced.nar).await);

    office.stop().await;
    until("the holder is gone", || {
        job.cluster().context.connected().is_empty()
    })
    .await;
    assert!(is_missing(&job, hash, announced.nar).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_pushes_a_path_that_is_on_a_laptop_but_not_on_the_server() {
    let site = CiJobFixture::new().await;
    let (large, announced) = site
        .office
        .publish("main", 2, noise("large", 9 << 20))
        .await;
    let server = TestMember::with(&[("mesh.copies", "all"), ("store.size-cap", "8MiB")]).await;
    site.office.admit(&server, "*", &["main"]).await;
    let cluster = site.job.cluster();
    until("the job knows the server and the holder", || {
        let members = cluster.context.cache_members(announced.cache);
        members.servers() == [server.id()]
            && members.is_available(server.id())
            && !cluster.member.finder.holders(&announced.nar).is_empty()
    })
    .await;
    assert!(is_missing(&site.job, large, announced.nar).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_frees_a_path_of_another_cache_once_a_member_keeps_it() {
    let CiJobFixture { office, job, .. } = CiJobFixture::new().await;
    let pr = office.cache_id("pr");
    job.until_signer(pr).await;
    let contents = noise("library", 5 << 20);
    office.publish("main", 2, contents.clone()).await;
    let (own, _) = job.publish("pr", 3, noise("app", 1000)).await;
    let (pulled, _) = job.publish("pr", 2, contents).await;
    for hash in [own, pulled] {
        assert_eq!(
            office.final_keep_reply(&job, pr, hash).await,
            KeepReply::Promised
        );
    }
    let store = &job.services.local.store;
    until("the disk is free", || store.usage().pack_bytes < 1 << 20).await;
    assert!(job.row("pr", &own).is_some());
}

/// Regression test: the job collected once a second until its end.
#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_path_of_another_cache_is_no_garbage_of_a_job() {
    let CiJobFixture { office, job, .. } = CiJobFixture::new().await;
    let pr = office.cache_id("pr");
    job.until_signer(pr).await;
    let (hash, _) = job.publish("pr", 2, noise("library", 1000)).await;
    assert_eq!(
        office.final_keep_reply(&job, pr, hash).await,
        KeepReply::Promised
    );
    let pin = json!({ "path": job.row("pr", &hash).unwrap().info.path });
    office
        .node
        .call(Method::PUT, "caches/pr/pins/library", &pin)
        .await
        .expect(200);
    office.publish("main", 2, noise("library", 1000)).await;
    job.until_known(office.cache_id("main"), &hash).await;
    let cluster = job.cluster();
    until("the pin has arrived", || {
        !cluster.context.view.directory().pins(pr).is_empty()
    })
    .await;

    let evicted_bytes = cluster.member.blocking(evict_pulled).await;
    assert_eq!(evicted_bytes.unwrap(), 0);
    assert!(job.row("pr", &hash).is_some());
}

/// Regression test: a laptop closed during the server's copy. A job built the path too, and was refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_takes_a_path_from_a_job_just_after_another_holder_has_failed() {
    let CiJobFixture { office, job, .. } = CiJobFixture::new().await;
    let main = office.cache_id("main");
    let laptop = TestMember::start().await;
    office.admit(&laptop, "*", &["main"]).await;
    laptop.until_signer(main).await;
    let (hash, announced) = laptop.publish("main", 2, noise("app", 1000)).await;
    office.until_known(main, &hash).await;
    laptop.stop().await;
    assert_eq!(
        office.final_keep_reply(&job, main, hash).await,
        KeepReply::Declined
    );

    job.until_signer(main).await;
    job.publish("main", 2, noise("app", 1000)).await;
    until("the job is a holder", || {
        office.cluster().member.finder.holders(&announced.nar) == [job.id()]
    })
    .await;
    assert_eq!(
        office.final_keep_reply(&job, main, hash).await,
        KeepReply::Promised
    );
}
