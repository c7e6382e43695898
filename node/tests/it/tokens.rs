//! Scoped tokens, and unauthorized requests to attic's API.

use attic_node_core::api::PushPlanReply;
use attic_node_core::api::token::{TokenCreateReply, TokenView};
use attic_node_core::api::wire::{ChunkProof, encode_proofs, parse_bitmap};
use attic_node_core::testing::TestResponse;
use attic_store::ChunkId;
use data_encoding::HEXLOWER;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use crate::harness::{SamplePath, TIMEOUT, TestNode, nar, store_path};
use crate::push::plan_of;

impl TestNode {
    pub(crate) async fn issue(&self, caches: Value) -> TokenCreateReply {
        let create = json!({"subject": "ci", "validity_seconds": 600, "caches": caches});
        self.post("tokens", &create).await
    }

    async fn with_token(&self, method: Method, target: &str, token: &str) -> TestResponse {
        self.request(method, target).token(token).send().await
    }

    /// Sends a push plan for one path.
    async fn plan(&self, bearer: &str, cache: &str, sample: &SamplePath) -> TestResponse {
        let plan = plan_of(cache, &[sample]);
        let call = self.request(Method::POST, "/_node/v1/push");
        let call = call.header("authorization", bearer).json(&plan);
        call.send().await
    }
}

#[tokio::test]
async fn a_token_grants_its_rights_until_it_is_revoked() {
    let sample = SamplePath::file("sample", b"contents");
    let mut node = TestNode::start().await;
    for cache in ["one", "two"] {
        node.create_cache(cache, false).await;
        node.publish(cache, &sample).await;
    }
    let created = node.issue(json!({"one": {"r": 1}, "w*": {"w": 1}})).await;
    let token = created.token.as_str();
    let narinfo = |cache: &str| format!("/{cache}/{}", sample.narinfo_name());
    let read = async |node: &TestNode, cache| {
        let reply = node.with_token(Method::GET, &narinfo(cache), token).await;
        reply.status.as_u16()
    };
    assert_eq!(read(&node, "one").await, 200);
    assert_eq!(read(&node, "two").await, 404);
    // Authorization precedes lookup.
    for cache in ["one", "two", "absent"] {
        let put = node.with_token(Method::PUT, &narinfo(cache), token).await;
        assert_eq!(put.status, StatusCode::FORBIDDEN, "{cache}");
        assert_eq!(put.text(), "the token does not allow this\n");
    }
    let admin = node
        .with_token(Method::GET, "/_node/v1/tokens", token)
        .await;
    assert_eq!(admin.status, StatusCode::FORBIDDEN);

    let revoke = json!({ "id": created.view.id });
    let call = node.api(Method::POST, "tokens/revoke").json(&revoke);
    assert_eq!(call.send().await.status, StatusCode::NO_CONTENT);
    assert_eq!(read(&node, "one").await, 404);
    node.restart().await;
    assert_eq!(read(&node, "one").await, 404, "for good");
    let tokens: Vec<TokenView> = node.api(Method::GET, "tokens").ok().await;
    assert!(tokens[0].revoked_at.is_some(), "{tokens:?}");
}

#[tokio::test]
async fn a_token_allows_pushes_only_to_its_cache() {
    let node = TestNode::start().await;
    node.create_cache("one", false).await;
    let created = node.issue(json!({"one": {"w": 1}})).await;
    let bearer = format!("Bearer {}", created.token);
    let sample = SamplePath::file("sample", b"contents");
    let planned = node.plan(&bearer, "one", &sample).await;
    let session: PushPlanReply = planned.json();
    for cache in ["main", "absent"] {
        let refused = node.plan(&bearer, cache, &sample).await;
        assert_eq!(refused.status, StatusCode::FORBIDDEN);
    }
    let id = session.session.unwrap().id;
    let close = format!("/_node/v1/push/{id}");
    let other = node.issue(json!({"main": {"w": 1}})).await;
    let refused = node.with_token(Method::DELETE, &close, &other.token).await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);
    let closed = node
        .with_token(Method::DELETE, &close, &created.token)
        .await;
    assert_eq!(closed.status, StatusCode::NO_CONTENT);
}

/// Regression: one token could take all push sessions and lock out even the admin.
#[tokio::test]
async fn one_token_cannot_take_all_push_sessions() {
    let node = TestNode::with(&[("push.sessions-max", "8")]).await;
    let sample = SamplePath::file("sample", b"contents");
    let mut opened = 0;
    for _ in 0..10 {
        let created = node.issue(json!({"main": {"w": 1}})).await;
        let bearer = format!("Bearer {}", created.token);
        let planned = node.plan(&bearer, "main", &sample).await;
        opened += u32::from(planned.status == StatusCode::OK);
    }
    assert_eq!(opened, 5);
    let planned = node.plan(&node.bearer(), "main", &sample).await;
    assert_eq!(planned.status, StatusCode::OK, "{}", planned.text());
}

/// Regression: wrong proofs took time only for stored chunks, so repeating them in one request
/// revealed whether a chunk existed.
#[tokio::test]
async fn a_request_checks_each_chunk_once() {
    let sample = SamplePath::file("sample", b"contents");
    let node = TestNode::with_path(&sample).await;
    let created = node.issue(json!({"main": {"w": 1}})).await;
    let bearer = format!("Bearer {}", created.token);
    let twin = sample.with_same_nar();
    let planned = node.plan(&bearer, "main", &twin).await;
    let session: PushPlanReply = planned.json();
    let grant = session.session.unwrap();
    let challenge = HEXLOWER.decode(grant.challenge.as_bytes()).unwrap();
    let challenge: [u8; 32] = challenge.try_into().unwrap();
    // This NAR fits in one chunk.
    let id = ChunkId::of(&sample.nar);
    let proof = |plain: &[u8]| ChunkProof::new(&challenge, id, plain);
    let right = proof(&sample.nar);
    let wrong = proof(b"a guess");
    let target = format!("/_node/v1/push/{}/missing", grant.id);
    for (proofs, missing) in [([wrong, right], true), ([right, wrong], false)] {
        let call = node.request(Method::POST, &target);
        let call = call.header("authorization", &bearer);
        let reply = call.body(encode_proofs(&proofs)).send().await;
        assert_eq!(reply.status, StatusCode::OK, "{}", reply.text());
        assert_eq!(parse_bitmap(&reply.body, 2).unwrap(), [missing; 2]);
    }
}

/// In attic's wire format, an uploaded path is stored and reported as present.
#[tokio::test]
async fn a_path_is_uploaded_as_attic_does() {
    let node = TestNode::start().await;
    let created = node.issue(json!({"main": {"r": 1, "w": 1}})).await;
    let bearer = format!("Bearer {}", created.token);
    let path = store_path("attic");
    let nar = nar(b"from attic");
    let info = |nar_hash: &str| {
        json!({
            "cache": "main", "store_path_hash": path.hash(), "references": [path.to_string()],
            "store_path": format!("/nix/store/{path}"), "system": null, "deriver": null, "sigs": [],
            "ca": null, "nar_hash": nar_hash, "nar_size": nar.len(),
        })
        .to_string()
    };
    let upload = |info: &str, nar: &[u8]| {
        let call = node.request(Method::PUT, "/_api/v1/upload-path");
        let call = call.header("authorization", &bearer);
        call.header("x-attic-nar-info", info).body(nar.to_vec())
    };
    let missing = async || -> Value {
        let body = json!({"cache": "main", "store_path_hashes": [path.hash()]});
        let call = node.request(Method::POST, "/_api/v1/get-missing-paths");
        call.header("authorization", &bearer).json(&body).ok().await
    };
    assert_eq!(missing().await, json!({"missing_paths": [path.hash()]}));

    let other = crate::harness::nar(b"other contents");
    let zeros = info(&format!("sha256:{}", "0".repeat(64)));
    let wrong = upload(&zeros, &other).send().await;
    assert_eq!(wrong.status, StatusCode::BAD_REQUEST, "{}", wrong.text());
    let narinfo = format!("/main/{}.narinfo", path.hash());
    let reply = node.get(&narinfo).await;
    assert_eq!(reply.status, 404, "nothing of it is visible");

    let hash = attic_store::NarHash::of(&nar);
    let good = info(&format!("sha256:{}", hash.hex()));
    let reply: Value = upload(&good, &nar).ok().await;
    assert_eq!(reply["kind"], "Uploaded");
    assert_eq!(missing().await, json!({"missing_paths": []}));
    node.get(&narinfo).await.expect(200);

    // Metadata too long for a header is sent as a body preamble.
    let call = node.request(Method::PUT, "/_api/v1/upload-path");
    let call = call.header("authorization", &bearer);
    let call = call.header("x-attic-nar-info-preamble-size", &good.len().to_string());
    let reply: Value = call.body([good.as_bytes(), &nar].concat()).ok().await;
    assert_eq!(reply["kind"], "Deduplicated");
}

/// Anyone can generate a node key and issue tokens. These are refused before the body is read.
#[tokio::test]
async fn tokens_from_non_members_are_refused() {
    let node = TestNode::start().await;
    let other = TestNode::start().await;
    let token = other.issue(json!({"*": {"r": 1, "w": 1}})).await.token;
    let rows = [
        ("PUT /_api/v1/upload-path", 401),
        ("POST /_api/v1/get-missing-paths", 401),
        ("POST /_node/v1/push", 403),
    ];
    for (request, status) in rows {
        let head = format!(
            "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Authorization: Bearer {token}\r\nContent-Length: 1000\r\n\
             x-attic-nar-info-preamble-size: 500\r\n\r\n"
        );
        let response = node.send_raw(&head).await;
        let expected = format!("HTTP/1.1 {status} ");
        assert!(response.starts_with(&expected), "{request}: {response}");
    }
}

/// Regression: a client stalled in the preamble held an upload permit.
#[tokio::test]
async fn a_slow_preamble_does_not_block_other_uploads() {
    let node = TestNode::with(&[("push.uploads-max", "1")]).await;
    let token = node.issue(json!({"main": {"w": 1}})).await.token;
    let head = format!(
        "PUT /_api/v1/upload-path HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n\
         Authorization: Bearer {token}\r\nContent-Length: 1000\r\n\
         x-attic-nar-info-preamble-size: 500\r\n\r\n"
    );
    let mut slow = node.connect(&head).await;
    let mut response = [0; 12];
    slow.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 100", "its body is being read");
    let sample = SamplePath::file("sample", b"contents");
    let published = timeout(TIMEOUT, node.publish("main", &sample)).await;
    published.expect("the other one is not waited for");
}

/// An unauthorized caller cannot detect whether a cache exists.
#[tokio::test]
async fn attics_api_hides_private_caches() {
    let node = TestNode::start().await;
    node.create_cache("private", false).await;
    let created = node.issue(json!({"other": {"r": 1}})).await;
    for method in [Method::GET, Method::POST, Method::PATCH, Method::DELETE] {
        for token in ["", "wrong", &created.token] {
            let request = async |cache: &str| {
                let target = format!("/_api/v1/cache-config/{cache}");
                let reply = match token {
                    "" => node.request(method.clone(), &target).send().await,
                    token => node.with_token(method.clone(), &target, token).await,
                };
                reply.without_date()
            };
            let expected = request("absent").await.expect(401);
            assert_eq!(request("private").await, expected);
        }
    }
    let open = node.get("/_api/v1/cache-config/main").await;
    let config: Value = open.json();
    assert_eq!(config["is_public"], true);
    assert_eq!(
        config["upstream_cache_key_names"],
        json!(["cache.nixos.org-1"])
    );
    let alias = node.get("/main/attic-cache-info").await;
    assert_eq!(alias.text(), open.text());
    node.get("/private/attic-cache-info").await.expect(401);
}
