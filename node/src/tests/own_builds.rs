//! `status` says whether a member's builds are with the team.

use std::collections::BTreeMap;

use serde_json::json;

use crate::api::own_builds::{OnlyHere, OwnBuilds};
use crate::service::push::own_builds;
use crate::tests::member::Member;
use crate::tests::world::{noise, until};

fn line(member: &Member) -> Option<OwnBuilds> {
    own_builds::all(&member.services, &BTreeMap::new())
}

async fn until_reason(member: &Member, reason: OnlyHere) -> OwnBuilds {
    until("the reason", || {
        line(member).is_some_and(|builds| builds.count(&[reason]) > 0)
    })
    .await;
    line(member).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn many_paths_are_estimated_until_each_is_with_the_team() {
    let laptop = Member::with(&[("mesh.replicas", "2")]).await;
    let server = Member::with(&[("mesh.replicas", "2")]).await;
    laptop.admit(&server, "*", &[]).await;
    assert_eq!(line(&laptop), None, "it has pushed nothing");
    let server = server.stop().await;
    for number in 0..100 {
        laptop
            .publish("main", number, noise(&number.to_string(), 1000))
            .await;
        assert!(line(&laptop).unwrap().only_here_paths > 0);
    }
    let builds = until_reason(&laptop, OnlyHere::NobodyOn).await;
    assert!(builds.is_estimate);
    assert_eq!(builds.only_here_paths, 100);
    assert!((100_000..120_000).contains(&builds.only_here_bytes));

    let server = Member::boot(server).await;
    until("all to be with the team", || {
        line(&laptop) == Some(OwnBuilds::default())
    })
    .await;
    let totals = server
        .services
        .local
        .store
        .totals(&server.cache("main").name);
    assert_eq!(totals.unwrap().paths, 100);
    assert_eq!(line(&server), None, "its copies are no builds of its own");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_wants_no_copies_has_no_line_and_refuses_to_wait() {
    let laptop = Member::with(&[("mesh.replicas", "1")]).await;
    let refusal = async || {
        let query = json!({ "cache": "main", "paths": [] });
        laptop.try_post("/push/copies", query).await.unwrap_err()
    };
    laptop.publish("main", 1, noise("one", 1000)).await;
    assert!(refusal().await.contains("in no cluster"));
    let other = Member::with(&[("mesh.replicas", "1")]).await;
    laptop.admit(&other, "*", &[]).await;
    assert!(refusal().await.contains("no other member takes"));
    assert_eq!(line(&laptop), None);
}
