//! Tokens issued by one node and used on others.

use std::sync::Arc;

use attic_store::NarHash;
use hyper::header::{AUTHORIZATION, HeaderMap};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::api::rights::Rights;
use crate::api::token::TokenRevoke;
use crate::auth::Caller;
use crate::http::request::authenticate;
use crate::http::state::HttpServer;
use crate::service::Services;
use crate::sys::clock::unix_now;
use crate::tests::member::{TestMember, founder_reader_outsider};
use crate::tests::world::{numbered_hash, path_info, until};

impl TestMember {
    /// A token for all caches, to do anything.
    async fn issue(&self, subject: &str) -> String {
        let all = json!({"r": 1, "w": 1, "d": 1, "cc": 1, "cr": 1, "cq": 1, "cd": 1, "pin": 1});
        let create = json!({"subject": subject, "validity_seconds": 600, "caches": {"*": all}});
        let created: Value = self.post("/tokens", create).await;
        created["token"].as_str().unwrap().to_owned()
    }

    async fn revoke(&self, subject: &str) {
        let subject = TokenRevoke::Subject(subject.to_owned());
        let revoke = move |services: &Services| {
            services.tokens.revoke(&subject, unix_now()).unwrap();
            let cluster = services.cluster.get().unwrap();
            cluster
                .member
                .records
                .announce_revoked_tokens(&services.tokens)
                .detach();
        };
        self.run_blocking(revoke).await;
    }
}

/// Authenticates `token` on a node.
fn holder(at: &TestMember, token: &str) -> Caller {
    let bearer = format!("Bearer {token}").parse().unwrap();
    let headers = HeaderMap::from_iter([(AUTHORIZATION, bearer)]);
    authenticate(&HttpServer::new(&at.services), &headers)
}

fn rights(at: &TestMember, token: &str, cache: &str) -> Rights {
    at.services.rights(&holder(at, token), cache)
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_work_everywhere_within_issuer_rights_until_revoked() {
    let issuer = TestMember::start().await;
    let writer = TestMember::start().await;
    let reader = TestMember::start().await;
    issuer.admit(&writer, "*", &["main"]).await;
    issuer.admit(&reader, "*", &[]).await;
    let of_writer = writer.issue("ci").await;
    let of_reader = reader.issue("laptop").await;
    assert_eq!(rights(&writer, &of_writer, "main"), Rights::ALL, "at home");

    let reads = Rights {
        pull: true,
        ..Rights::default()
    };
    let writes = Rights {
        push: true,
        delete: true,
        pin: true,
        ..reads
    };
    until("the issuers are known", || {
        rights(&issuer, &of_writer, "main") == writes
            && rights(&issuer, &of_reader, "main") == reads
            && rights(&reader, &of_writer, "main") == writes
    })
    .await;
    assert!(!rights(&issuer, &of_writer, "absent").has_any());
    assert_eq!(rights(&reader, &of_reader, "absent"), Rights::ALL);

    // A reader cannot revoke other nodes' write tokens cluster-wide.
    reader.revoke("ci").await;
    issuer.revoke("laptop").await;
    until("the revocation arrives", || {
        !rights(&writer, &of_reader, "main").has_any()
            && !rights(&reader, &of_reader, "absent").has_any()
    })
    .await;
    assert_eq!(rights(&issuer, &of_writer, "main"), writes);
    assert!(
        !rights(&reader, &of_writer, "main").has_any(),
        "there it counts"
    );
    writer.revoke("ci").await;
    until("its issuer's word counts", || {
        !rights(&issuer, &of_writer, "main").has_any()
    })
    .await;
    let report = issuer
        .post("/tokens/inspect", json!({ "token": of_writer }))
        .await;
    assert_eq!(
        report["refused_because"],
        "it was revoked by the node that issued it"
    );
}

/// Tokens are valid on other nodes only while their issuer is a member.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_a_node_that_left_count_no_more() {
    let issuer = TestMember::start().await;
    let leaver = TestMember::start().await;
    issuer.admit(&leaver, "*", &["main"]).await;
    let token = leaver.issue("ci").await;
    until("the issuer is known", || {
        rights(&issuer, &token, "main").push
    })
    .await;
    leaver.post("/cluster/leave", json!({})).await;
    until("it has left", || !rights(&issuer, &token, "main").has_any()).await;
    let stranger = holder(&issuer, &token);
    assert!(matches!(stranger, Caller::Invalid(_)), "{stranger:?}");
    assert_eq!(rights(&leaver, &token, "main"), Rights::ALL, "at home");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_stay_valid_at_home_when_a_node_returns_under_a_new_id() {
    let founder = TestMember::start().await;
    let member = TestMember::start().await;
    founder.admit(&member, "*", &["main"]).await;
    let token = member.issue("ci").await;
    let old_id = member.id();
    member.post("/cluster/leave", json!({})).await;
    founder.admit(&member, "*", &["main"]).await;
    assert_ne!(member.id(), old_id);
    let member = member.restart().await;
    assert_eq!(rights(&member, &token, "main"), Rights::ALL);
}

/// Regression: a member without read access was listed as not responding.
#[tokio::test(flavor = "multi_thread")]
async fn pushed_by_queries_the_readers_of_a_cache() {
    let ([founder, reader, _outsider], _) = founder_reader_outsider().await;
    let token = founder.issue("ci").await;
    // More than fit in one reply.
    let count: u32 = 40_000;
    let services = Arc::clone(&reader.services);
    let note = move || {
        let nar = NarHash::from_bytes([1; 32]);
        let infos = (0..count).map(|number| path_info(numbered_hash(number), nar, 1));
        let caller = services.authenticator.identify(token.as_bytes());
        let vault = services.local.caches.find("vault").unwrap();
        let noted = services.record_pusher(&caller, &vault, &infos.collect::<Vec<_>>());
        noted.unwrap();
    };
    spawn_blocking(note).await.unwrap();
    let by = json!({"subject": "ci"});
    let reply = founder.post("/caches/vault/pushed-by", by).await;
    assert_eq!(reply["silent"], json!([]));
    assert_eq!(reply["cut"], json!([]));
    assert_eq!(reply["paths"].as_array().unwrap().len(), count as usize);
}
