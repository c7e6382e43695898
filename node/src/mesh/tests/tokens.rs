//! Tokens that one node issued, on the others.

use std::sync::Arc;

use attic_store::{NarHash, PathInfo, StorePath, StorePathHash};
use hyper::header::{AUTHORIZATION, HeaderMap};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::api::token::TokenRevoke;
use crate::app::App;
use crate::auth::Caller;
use crate::auth::rights::Rights;
use crate::http::caller;
use crate::mesh::tests::private::{Member, parted};
use crate::mesh::tests::world::until;
use crate::sys::clock::unix_now;

impl Member {
    /// A token for all caches, to do anything.
    async fn issue(&self, subject: &str) -> String {
        let all = json!({"r": 1, "w": 1, "d": 1, "cc": 1, "cr": 1, "cq": 1, "cd": 1});
        let create = json!({"subject": subject, "validity_seconds": 600, "caches": {"*": all}});
        let created: Value = self.post("/tokens", create).await;
        created["token"].as_str().unwrap().to_owned()
    }

    async fn revoke(&self, subject: &str) {
        let (app, what) = (
            Arc::clone(&self.app),
            TokenRevoke::Subject(subject.to_owned()),
        );
        let revoke = move || {
            app.tokens.revoke(&what, unix_now()).unwrap();
            let mesh = app.mesh.get().unwrap();
            mesh.announcer.say_revoked_tokens(&app.tokens);
        };
        spawn_blocking(revoke).await.unwrap();
    }
}

/// Who shows this token to a node.
fn holder(app: &App, token: &str) -> Caller {
    let bearer = format!("Bearer {token}").parse().unwrap();
    caller(app, &HeaderMap::from_iter([(AUTHORIZATION, bearer)]))
}

fn rights(app: &App, token: &str, cache: &str) -> Rights {
    app.rights(&holder(app, token), cache)
}

#[tokio::test(flavor = "multi_thread")]
async fn c12_a_token_counts_on_all_nodes_for_what_its_issuer_may_until_it_is_revoked() {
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
        rights(&writer.app, &of_writer, "main"),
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
        rights(&owner.app, &of_writer, "main") == writes
            && rights(&owner.app, &of_reader, "main") == reads
            && rights(&reader.app, &of_writer, "main") == writes
    })
    .await;
    assert!(!rights(&owner.app, &of_writer, "absent").is_any());
    assert_eq!(rights(&reader.app, &of_reader, "absent"), Rights::ALL);

    // A reader's word does not keep others' writers out.
    reader.revoke("ci").await;
    owner.revoke("laptop").await;
    until("a revocation is heard of", || {
        !rights(&writer.app, &of_reader, "main").is_any()
            && !rights(&reader.app, &of_reader, "absent").is_any()
    })
    .await;
    assert_eq!(rights(&owner.app, &of_writer, "main"), writes);
    assert!(
        !rights(&reader.app, &of_writer, "main").is_any(),
        "there it counts"
    );
    writer.revoke("ci").await;
    until("its issuer's word counts", || {
        !rights(&owner.app, &of_writer, "main").is_any()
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

/// What a node issued counts elsewhere as long as it is a member.
#[tokio::test(flavor = "multi_thread")]
async fn c12_tokens_of_a_node_that_left_count_no_more() {
    let (owner, leaver) = (Member::start().await, Member::start().await);
    owner.admit(&leaver, "*", &["main"]).await;
    let token = leaver.issue("ci").await;
    until("who issued it is known", || {
        rights(&owner.app, &token, "main").push
    })
    .await;
    leaver.post("/cluster/leave", json!({})).await;
    until("it has left", || {
        !rights(&owner.app, &token, "main").is_any()
    })
    .await;
    let stranger = holder(&owner.app, &token);
    assert!(matches!(stranger, Caller::Stranger(_)), "{stranger:?}");
    assert_eq!(rights(&leaver.app, &token, "main"), Rights::ALL, "at home");
}

/// A member that may not read the cache has nothing to tell of it, and was said not to tell.
#[tokio::test(flavor = "multi_thread")]
async fn c12_those_that_may_read_a_cache_tell_who_pushed_what_to_it() {
    let ([founder, reader, _outsider], _) = parted().await;
    let token = founder.issue("ci").await;
    // More than one answer has.
    let count: u32 = 40_000;
    let app = Arc::clone(&reader.app);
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
        let caller = app.doorkeeper.know(token.as_bytes());
        let vault = app.caches.find("vault").unwrap();
        let noted = app.note_pusher(&caller, &vault, &infos.collect::<Vec<_>>());
        noted.unwrap();
    };
    spawn_blocking(note).await.unwrap();
    let by = json!({"subject": "ci"});
    let told = founder.post("/caches/vault/pushed-by", by).await;
    assert_eq!(told["silent"], json!([]));
    assert_eq!(told["cut"], json!([]));
    assert_eq!(told["paths"].as_array().unwrap().len(), count as usize);
}
