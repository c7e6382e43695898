//! Tests how a node treats a member whose heartbeat is from a version before 0.9.0. Uses full nodes on loopback.

use attic_p2p::record::{MemberAbilities, MemberPresence, Record};
use serde_json::json;

use crate::api::inspect::{Problem, Severity};
use crate::service::status::overview::node_status;
use crate::service::status::probes::ProbeFreshness;
use crate::tests::lifetimes::pair;
use crate::tests::member::TestMember;
use crate::tests::world::until;

/// Makes `member` write an outdated heartbeat, and waits until the gate of `admin` knows.
async fn make_outdated(member: &TestMember, admin: &TestMember) {
    let cluster = admin.cluster();
    let last = || cluster.context.view.directory().presence(member.id());
    until("the first heartbeat has arrived", || last().is_some()).await;
    let outdated = MemberPresence {
        abilities: MemberAbilities::default(),
        ..last().unwrap()
    };
    member.append(vec![Record::Presence(outdated)]).await;
    until("the member is outdated", || {
        cluster
            .context
            .members
            .view()
            .outdated
            .contains(&member.id())
    })
    .await;
}

async fn upgrade_problem(member: &TestMember) -> Option<Problem> {
    let status = node_status(&member.services, ProbeFreshness::CachedOnly).await;
    let mut problems = status.problems.into_iter();
    problems.find(|problem| problem.title.contains("before 0.9.0"))
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_an_outdated_member() {
    let (admin, member, _) = pair().await;
    assert!(upgrade_problem(&admin).await.is_none());
    make_outdated(&member, &admin).await;
    let problem = upgrade_problem(&admin).await.unwrap();
    assert_eq!(problem.severity, Severity::Error);
    assert_eq!(problem.detail, admin.cluster().member.name_of(member.id()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyless_ticket_is_refused_while_a_member_is_outdated() {
    let (admin, member, _) = pair().await;
    let terms = json!({
        "role": "member", "read": ["main"], "write": ["main"], "no_key": true, "expires_seconds": 600, "uses": 1,
    });
    admin.post("/cluster/invites", terms.clone()).await;
    make_outdated(&member, &admin).await;
    let refusal = admin.try_post("/cluster/invites", terms).await.unwrap_err();
    assert!(refusal.contains("before 0.9.0"), "{refusal}");
}
