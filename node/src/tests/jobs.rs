//! The node of a CI job takes no disk for the paths that the cluster has.

use std::sync::Arc;

use attic_store::{NarHash, StorePathHash};
use http_body_util::BodyExt;
use serde_json::json;

use crate::api::PushSession;
use crate::download::spec::Purpose;
use crate::exchange::announced::AnnouncedNar;
use crate::metrics::Origin;
use crate::tests::member::Member;
use crate::tests::world::{noise, until};

/// A member with one path in `main`, and the node of a job that knows of it.
struct Site {
    office: Member,
    job: Member,
    hash: StorePathHash,
    wanted: AnnouncedNar,
}

impl Site {
    async fn new() -> Site {
        let office = Member::start().await;
        office.post("/cluster/init", json!({})).await;
        let (hash, wanted) = office.publish("main", 1, noise("tool", 1 << 20)).await;
        let terms = json!({
            "role": "member", "read": ["*"], "write": ["main"], "expires_seconds": 600, "uses": 1,
        });
        let invite = office.post("/cluster/invites", terms).await;
        let job = Member::start().await;
        let join = json!({ "ticket": invite["ticket"], "temporary": true });
        job.post("/cluster/join", join).await;
        job.until_known(wanted.cache, &hash).await;
        until("the holder and the job know each other", || {
            !job.cluster().finder.holders(&wanted.nar).is_empty()
                && office.cluster().view.is_temporary(job.id())
        })
        .await;
        Site {
            office,
            job,
            hash,
            wanted,
        }
    }
}

/// Whether a push to this node would send the path.
async fn is_missing(node: &Member, hash: StorePathHash, nar_hash: NarHash) -> bool {
    let plan = json!({ "cache": "main", "paths": [{ "hash": hash, "nar_hash": nar_hash }] });
    let reply: PushSession = serde_json::from_value(node.post("/push", plan).await).unwrap();
    reply.missing == [hash]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_keeps_no_copy_of_what_it_serves() {
    let site = Site::new().await;
    let response = site.job.get_nar("main", &site.wanted).await;
    let body = response.into_body().collect().await;
    let body = body.map_err(|error| error.to_string()).unwrap().to_bytes();
    assert_eq!(body.len() as u64, site.wanted.file.1);

    let services = &site.job.services;
    services.store_downloads().await;
    let downloads = &services.resolver.downloads;
    until("the download has ended", || {
        downloads.stats(Origin::Peer).running == 0
    })
    .await;
    assert_eq!(services.local.store.nar(&site.wanted.nar).unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_stores_a_nar_on_request_although_a_client_began_its_download() {
    let site = Site::new().await;
    let cluster = site.job.cluster();
    let paths = cluster.paths();
    let record = Arc::new(cluster.view.path(site.wanted.cache, &site.hash).unwrap());
    let nar = paths.nar(&site.job.cache("main"), Arc::clone(&record));
    let client = paths.downloads.start_spooled(nar, Purpose::Client).unwrap();
    client.verified().await.unwrap();

    assert!(paths.copy(record).await);
    assert!(site.job.row("main", &site.hash).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_pushes_only_the_builds_that_it_could_not_fetch() {
    let Site {
        office,
        job,
        hash,
        wanted,
    } = Site::new().await;
    assert!(!is_missing(&job, hash, wanted.nar).await);
    assert!(is_missing(&job, hash, NarHash::of(b"another build")).await);
    assert!(is_missing(&job, StorePathHash::from_bytes([2; 20]), wanted.nar).await);

    office.stop().await;
    until("the holder is gone", || {
        job.cluster().context.connected().is_empty()
    })
    .await;
    assert!(is_missing(&job, hash, wanted.nar).await);
}
