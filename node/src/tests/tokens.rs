//! Tokens issued by one node and used on others.

use std::sync::Arc;

use attic_store::{NarHash, PathInfo, StorePath, StorePathHash};
use hyper::header::{AUTHORIZATION, HeaderMap};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::api::rights::Rights;
use crate::api::token::TokenRevoke;
use crate::auth::Caller;
use crate::http::request::caller;
use crate::http::state::Server;
use crate::service::Services;
use crate::sys::clock::unix_now;
use crate::tests::private::{Member, parted};
use crate::tests::world::until;

impl Member {
    /// A token for all caches, to do anything.
    async fn issue(&self, subject: &str) -> String {
        let all = json!({"r": 1, "w": 1, "d": 1, "cc": 1, "cr": 1, "cq": 1, "cd": 1});
        let create = json!({"subject": subject, "validity_seconds": 600, "caches": {"*": all}});
        let created: Value = self.post("/tokens", create).await;
        created["token"].as_str().unwrap().to_owned()
    }

    async fn revoke(&self, subject: &str) {
        let (services, what) = (
            Arc::clone(&self.services),
            TokenRevoke::Subject(subject.to_owned()),
        );
        let revoke = move || {
            services.tokens.revoke(&what, unix_now()).unwrap();
            let mesh = services.mesh.get().unwrap();
            mesh.announcer.announce_revoked_tokens(&services.tokens);
        };
        spawn_blocking(revoke).await.unwrap();
    }
}

/// Authenticates `token` on a node.
fn holder(services: &Arc<Services>, token: &str) -> Caller {
    let bearer = format!("Bearer {token}").parse().unwrap();
    caller(
        &Server::new(services),
        &HeaderMap::from_iter([(AUTHORIZATION, bearer)]),
    )
}

fn rights(services: &Arc<Services>, token: &str, cache: &str) -> Rights {
    services.rights(&holder(services, token), cache)
}

#[tokio::test(flavor = "multi_thread")]
async fn c12_tokens_work_everywhere_within_issuer_rights_until_revoked() {
    let (owner, writer, reader) = (
        Member::start().await,
        Member::start().await,
        Member::start().await,
    );
    owner.admit(&writer, "*", &["main"]).await;
    owner.admit(&reader, "*", &[]).await;
    let of_writer = writer.issue("ci").await;
    let of_reader = reader.issue("laptop").await;
    assert_eq!(
        rights(&writer.services, &of_writer, "main"),
        Rights::ALL,
        "at home"
    );

    let reads = Rights {
        pull: true,
        ..Rights::default()
    };
    let writes = Rights {
        push: true,
        delete: true,
        ..reads
    };
    until("who issued them is known", || {
        rights(&owner.services, &of_writer, "main") == writes
            && rights(&owner.services, &of_reader, "main") == reads
            && rights(&reader.services, &of_writer, "main") == writes
    })
    .await;
    assert!(!rights(&owner.services, &of_writer, "absent").is_any());
    assert_eq!(rights(&reader.services, &of_reader, "absent"), Rights::ALL);

    // A reader cannot revoke other nodes' write tokens cluster-wide.
    reader.revoke("ci").await;
    owner.revoke("laptop").await;
    until("a revocation is heard of", || {
        !rights(&writer.services, &of_reader, "main").is_any()
            && !rights(&reader.services, &of_reader, "absent").is_any()
    })
    .await;
    assert_eq!(rights(&owner.services, &of_writer, "main"), writes);
    assert!(
        !rights(&reader.services, &of_writer, "main").is_any(),
        "there it counts"
    );
    writer.revoke("ci").await;
    until("its issuer's word counts", || {
        !rights(&owner.services, &of_writer, "main").is_any()
    })
    .await;
    let report = owner
        .post("/tokens/inspect", json!({ "token": of_writer }))
        .await;
    assert_eq!(
        report["refused_because"],
        "it was revoked by the node that issued it"
    );
}

/// Tokens are valid on other nodes only while their issuer is a member.
#[tokio::test(flavor = "multi_thread")]
async fn c12_tokens_of_a_node_that_left_count_no_more() {
    let (owner, leaver) = (Member::start().await, Member::start().await);
    owner.admit(&leaver, "*", &["main"]).await;
    let token = leaver.issue("ci").await;
    until("who issued it is known", || {
        rights(&owner.services, &token, "main").push
    })
    .await;
    leaver.post("/cluster/leave", json!({})).await;
    until("it has left", || {
        !rights(&owner.services, &token, "main").is_any()
    })
    .await;
    let stranger = holder(&owner.services, &token);
    assert!(matches!(stranger, Caller::Stranger(_)), "{stranger:?}");
    assert_eq!(
        rights(&leaver.services, &token, "main"),
        Rights::ALL,
        "at home"
    );
}

/// Regression: a member without read access was listed as not responding.
#[tokio::test(flavor = "multi_thread")]
async fn c12_pushed_by_queries_the_readers_of_a_cache() {
    let ([founder, reader, _outsider], _) = parted().await;
    let token = founder.issue("ci").await;
    // More than fit in one reply.
    let count: u32 = 40_000;
    let services = Arc::clone(&reader.services);
    let note = move || {
        let infos = (0..count).map(|number| {
            let mut hash = [0; 20];
            hash[..4].copy_from_slice(&number.to_le_bytes());
            PathInfo {
                path: StorePath::new(StorePathHash::from_bytes(hash), "x").unwrap(),
                nar_hash: NarHash::from_bytes([1; 32]),
                nar_size: 1,
                references: Default::default(),
                deriver: None,
                ca: None,
                signatures: Vec::new(),
                other_lines: Default::default(),
            }
        });
        let caller = services.doorkeeper.know(token.as_bytes());
        let vault = services.local.caches.find("vault").unwrap();
        let noted = services.note_pusher(&caller, &vault, &infos.collect::<Vec<_>>());
        noted.unwrap();
    };
    spawn_blocking(note).await.unwrap();
    let by = json!({"subject": "ci"});
    let told = founder.post("/caches/vault/pushed-by", by).await;
    assert_eq!(told["silent"], json!([]));
    assert_eq!(told["cut"], json!([]));
    assert_eq!(told["paths"].as_array().unwrap().len(), count as usize);
}
