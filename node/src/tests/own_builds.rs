//! Tests how `status` reports whether a member's builds are safely copied: safe without the machine that pushed.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::record::CopyPolicy;
use attic_store::{PathInfo, StorePath, StorePathHash};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::api::inspect::Severity;
use crate::api::own_builds::{OnlyHereReason, ServerCopyState, UnreplicatedBuilds};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::publish::PathArrival;
use crate::service::Services;
use crate::service::push::own_builds;
use crate::service::status::overview;
use crate::service::status::probes::ProbeFreshness;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

fn own_builds_status(member: &TestMember) -> Option<UnreplicatedBuilds> {
    own_builds::find_all(&member.services, &BTreeMap::new()).map(|findings| findings.builds)
}

async fn until_reason(member: &TestMember, reason: OnlyHereReason) -> UnreplicatedBuilds {
    until("the reason", || {
        own_builds_status(member).is_some_and(|builds| builds.count(&[reason]) > 0)
    })
    .await;
    own_builds_status(member).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn many_paths_are_estimated_until_each_is_with_the_team() {
    let laptop = TestMember::with(&[("mesh.replicas", "2")]).await;
    let server = TestMember::with(&[("mesh.replicas", "2")]).await;
    laptop.admit(&server, "*", &[]).await;
    assert_eq!(own_builds_status(&laptop), None, "it has pushed nothing");
    let server = server.stop().await;
    for number in 0..100 {
        laptop
            .publish("main", number, noise(&number.to_string(), 1000))
            .await;
        assert!(own_builds_status(&laptop).unwrap().only_here_paths > 0);
    }
    let builds = until_reason(&laptop, OnlyHereReason::NobodyOn).await;
    assert!(builds.is_estimate);
    assert_eq!(builds.only_here_paths, 100);
    assert!((100_000..120_000).contains(&builds.only_here_bytes));

    let server = TestMember::boot(server).await;
    until("all to be safely copied", || {
        own_builds_status(&laptop) == Some(UnreplicatedBuilds::default())
    })
    .await;
    let totals = server
        .services
        .local
        .store
        .totals(&server.cache("main").name);
    assert_eq!(totals.unwrap().paths, 100);
    assert_eq!(
        own_builds_status(&server),
        None,
        "its copies are no builds of its own"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_wants_no_copies_has_no_line_and_refuses_to_wait() {
    let laptop = TestMember::with(&[("mesh.replicas", "1")]).await;
    let refusal = async || {
        let query = json!({ "cache": "main", "paths": [] });
        laptop.try_post("/push/copies", query).await.unwrap_err()
    };
    laptop.publish("main", 1, noise("one", 1000)).await;
    assert!(refusal().await.contains("in no cluster"));
    let other = TestMember::with(&[("mesh.replicas", "1")]).await;
    laptop.admit(&other, "*", &[]).await;
    assert!(refusal().await.contains("no other member takes"));
    assert_eq!(own_builds_status(&laptop), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_waits_for_copies_does_not_make_them_yield() {
    let laptop = TestMember::with(&[TWO_COPIES]).await;
    let other = TestMember::with(&[TWO_COPIES]).await;
    laptop.admit(&other, "*", &[]).await;
    let metrics = &laptop.services.local.metrics;
    let before = metrics.client_requests();
    let query = json!({ "cache": "main", "paths": [] });
    // The query is refused until the other member counts as one that takes copies.
    let _ = laptop.try_post("/push/copies", query).await;
    assert_eq!(metrics.client_requests(), before);
}

/// A laptop that has admitted a colleague and the server "nas", which gets these settings.
async fn office(settings: &[(&'static str, &str)]) -> [TestMember; 3] {
    let laptop = TestMember::with(&[TWO_COPIES]).await;
    let colleague = TestMember::with(&[TWO_COPIES]).await;
    let keeps_all = [TWO_COPIES, ("mesh.copies", "all"), ("mesh.name", "nas")];
    let server = TestMember::with(&[&keeps_all[..], settings].concat()).await;
    laptop.admit(&colleague, "*", &["*"]).await;
    laptop.admit(&server, "*", &[]).await;
    let cluster = laptop.cluster();
    until("the server to be known", || {
        // A connection reports the name at once, but only the saved label outlasts the server.
        let saved = cluster.member.names.label(&server.id(), None);
        cluster.context.view.copy_policy(server.id()) == CopyPolicy::All
            && saved.name.as_deref() == Some("nas")
    })
    .await;
    [laptop, colleague, server]
}

/// Waits until a wait for `hash` is told that "nas" lacks one path, and none is only here.
async fn until_server_is(
    state: ServerCopyState,
    laptop: &TestMember,
    hash: StorePathHash,
) -> UnreplicatedBuilds {
    let expected = UnreplicatedBuilds {
        not_on_server_paths: 1,
        servers: [("nas".to_owned(), state)].into(),
        ..UnreplicatedBuilds::default()
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let query = json!({ "cache": "main", "paths": [hash] });
        let found: UnreplicatedBuilds =
            serde_json::from_value(laptop.post("/push/copies", query).await).unwrap();
        if found == expected {
            return found;
        }
        assert!(Instant::now() < deadline, "not {state:?}: {found:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_colleagues_copy_does_not_end_the_wait_for_a_server_that_is_copying() {
    let [laptop, colleague, server] = office(&[]).await;
    let busy = server.block_copies().await;
    colleague.until_signer(laptop.cache_id("main")).await;
    colleague.publish("main", 1, noise("app", 1000)).await;
    let (app, _) = laptop.publish("main", 1, noise("app", 1000)).await;
    let found = until_server_is(ServerCopyState::Copying, &laptop, app).await;
    assert!(found.is_worth_waiting());
    until("the line to count it", || {
        own_builds_status(&laptop).is_some_and(|builds| builds.not_on_server_paths == 1)
    })
    .await;

    drop(busy);
    until("it to be safely copied", || {
        own_builds_status(&laptop) == Some(UnreplicatedBuilds::default())
    })
    .await;
    assert!(server.row("main", &app).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_is_not_with_the_team_while_a_full_or_paused_server_is_missing_a_reference() {
    let [laptop, _colleague, server] = office(&SMALL).await;
    let (library, _) = laptop.publish("main", 1, noise("library", 3 << 20)).await;
    let needs_library = move |services: &Services, cache: &Cache, mut info: PathInfo| {
        info.references
            .insert(StorePath::new(library, "file").unwrap());
        let push = services.own_push(&Caller::Admin);
        let publisher = &services.local.publisher;
        let outcomes = publisher.publish(cache, vec![info], PathArrival::Put, Some(&push));
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    };
    let (app, _) = laptop
        .publish_by("main", 2, noise("app", 1000), needs_library)
        .await;
    until("the server to have the small path", || {
        server.row("main", &app).is_some()
    })
    .await;
    let found = until_server_is(ServerCopyState::Full, &laptop, app).await;
    assert!(!found.is_worth_waiting());
    let of_app = own_builds::find_for_path(&laptop.services, &laptop.cache("main"), app);
    assert_eq!(of_app.unwrap().builds.not_on_server_paths, 1);

    let pause = json!({ "pause": { "seconds": null } });
    server.post("/nix-store", pause).await;
    until_server_is(ServerCopyState::Off, &laptop, app).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_paths_with_all_their_copies_are_estimated_until_the_server_is_back() {
    let [laptop, _colleague, server] = office(&[]).await;
    let server = server.stop().await;
    for number in 0..100 {
        let contents = noise(&number.to_string(), 1000);
        laptop.publish("main", number, contents).await;
    }
    let expected = UnreplicatedBuilds {
        not_on_server_paths: 100,
        is_estimate: true,
        servers: [("nas".to_owned(), ServerCopyState::Off)].into(),
        ..UnreplicatedBuilds::default()
    };
    until("the colleague to have all", || {
        own_builds_status(&laptop).as_ref() == Some(&expected)
    })
    .await;

    let server = TestMember::boot(server).await;
    until("all to be safely copied", || {
        own_builds_status(&laptop) == Some(UnreplicatedBuilds::default())
    })
    .await;
    let store = &server.services.local.store;
    assert_eq!(store.totals(&server.cache("main").name).unwrap().paths, 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_laptops_are_no_cause_for_a_warning_while_the_server_has_the_paths() {
    let server = TestMember::with(&[TWO_COPIES, ("mesh.copies", "all")]).await;
    let laptop = TestMember::with(&SMALL).await;
    server.admit(&laptop, "*", &[]).await;
    server.publish("main", 1, noise("large", 3 << 20)).await;
    until_reason(&server, OnlyHereReason::NoRoom).await;
    let status = overview::node_status(&server.services, ProbeFreshness::Current).await;
    let mut problems = status.problems.iter();
    let problem = problems
        .find(|problem| problem.title.starts_with("Paths"))
        .unwrap();
    assert_eq!(problem.severity, Severity::Notice, "{problem:?}");
    assert!(problem.title.contains("keeps all copies"), "{problem:?}");
}

const TWO_COPIES: (&str, &str) = ("mesh.replicas", "2");
const SMALL: [(&str, &str); 2] = [("store.size-cap", "2 MiB"), ("store.pack-size", "1 MiB")];
