//! OIDC tokens from a build service are exchanged for rights based on their claims.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use attic_node_core::api::token::{TokenCreateReply, TokenView};
use attic_node_core::testing::TestResponse;
use hyper::{Method, StatusCode};
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode, get_current_timestamp};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::harness::{TestNode, until};

struct FakeOidcProvider {
    url: String,
    keys: Arc<Mutex<Vec<Jwk>>>,
    request_count: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl FakeOidcProvider {
    async fn start() -> FakeOidcProvider {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let keys = Arc::new(Mutex::new(Vec::new()));
        let published = Arc::clone(&keys);
        let own = url.clone();
        let request_count = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&request_count);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::Relaxed);
                respond(client, &own, &published).await;
            }
        });
        FakeOidcProvider {
            url,
            keys,
            request_count,
            task,
        }
    }

    /// Publishes these keys alone.
    fn publish(&self, seeds: &[u8]) {
        let key = |seed: &u8| {
            let mut key = Jwk::from_encoding_key(&signing_key(*seed), Algorithm::ES256).unwrap();
            key.common.key_id = Some(seed.to_string());
            key
        };
        *self.keys.lock().unwrap() = seeds.iter().map(key).collect();
    }

    /// A token as a build service has it, with some claims changed.
    fn token(&self, seed: u8, change: Value) -> String {
        let mut claims = json!({
            "iss": self.url, "aud": "our-cache", "sub": "repo:acme/app", "exp": 4_000_000_000_u64,
            "iat": get_current_timestamp(), "repository": "acme/app", "ref": "refs/heads/main",
        });
        let changes = change.as_object().unwrap().clone();
        claims.as_object_mut().unwrap().extend(changes);
        let header = Header {
            kid: Some(seed.to_string()),
            ..Header::new(Algorithm::ES256)
        };
        encode(&header, &claims, &signing_key(seed)).unwrap()
    }
}

impl Drop for FakeOidcProvider {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A key on the curve P-256 that follows from a seed: PKCS #8 without the public half.
fn signing_key(seed: u8) -> EncodingKey {
    const HEAD: &[u8] = &[
        0x30, 0x41, 2, 1, 0, 0x30, 0x13, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a,
        0x86, 0x48, 0xce, 0x3d, 3, 1, 7, 4, 0x27, 0x30, 0x25, 2, 1, 1, 4, 0x20,
    ];
    EncodingKey::from_ec_der(&[HEAD, &[seed; 32]].concat())
}

async fn respond(mut client: TcpStream, url: &str, keys: &Mutex<Vec<Jwk>>) {
    let (reader, mut writer) = client.split();
    let mut lines = BufReader::new(reader.take(8192)).lines();
    let target = lines.next_line().await.unwrap().unwrap_or_default();
    while let Some(line) = lines.next_line().await.unwrap()
        && !line.is_empty()
    {}
    let body = if target.contains("/.well-known/openid-configuration") {
        json!({"issuer": url, "jwks_uri": format!("{url}/keys")}).to_string()
    } else {
        let keys = keys.lock().unwrap().clone();
        serde_json::to_string(&JwkSet { keys }).unwrap()
    };
    let len = body.len();
    let response =
        format!("HTTP/1.1 200 OK\r\ncontent-length: {len}\r\nconnection: close\r\n\r\n{body}");
    writer.write_all(response.as_bytes()).await.unwrap();
}

async fn exchange(node: &TestNode, token: &str) -> TestResponse {
    let call = node.request(Method::POST, "/_node/v1/tokens/exchange");
    call.json(&json!({ "token": token })).send().await
}

#[tokio::test]
async fn oidc_claims_are_exchanged_for_rights() {
    let issuer = FakeOidcProvider::start().await;
    issuer.publish(&[1]);
    let file = format!(
        "[[oidc]]\nissuer = \"{}\"\naudience = \"our-cache\"\n\
         claims = [\"repository=acme/*\", \"ref=refs/heads/main\"]\npush = [\"main\"]\n",
        issuer.url
    );
    let node = TestNode::with_file(&file, &[]).await;
    let good = exchange(&node, &issuer.token(1, json!({}))).await;
    assert_eq!(good.status, 200, "{}", good.text());
    let created: TokenCreateReply = good.json();
    assert_eq!(created.view.subject, "repo:acme/app");
    assert!(created.view.expires_at <= get_current_timestamp() + 3600);
    let rights = created.view.caches.for_cache(&"main".parse().unwrap());
    assert!(rights.push && !rights.delete);

    let wrong = [
        json!({"repository": "evil/acme/app"}),
        json!({"ref": "refs/heads/main2"}),
        json!({"ref": null}),
        json!({"aud": "another"}),
        json!({"exp": 1000}),
        json!({"iss": "https://example.org"}),
    ];
    for change in wrong {
        let reply = exchange(&node, &issuer.token(1, change.clone())).await;
        assert_eq!(reply.status, StatusCode::UNAUTHORIZED, "{change}");
        // The specific cause is only logged.
        assert!(
            reply.text().contains("grants no rights on this node"),
            "{reply:?}"
        );
    }
    let forged = issuer.token(2, json!({}));
    assert_eq!(exchange(&node, &forged).await.status, 401, "an unknown key");
}

/// A new key is fetched on the first token it signed.
#[tokio::test]
async fn keys_of_a_provider_may_change() {
    let issuer = FakeOidcProvider::start().await;
    issuer.publish(&[2, 3]);
    let file = format!(
        "[[oidc]]\nissuer = \"{}\"\naudience = \"our-cache\"\nclaims = \"sub=*\"\npull = \"*\"\n",
        issuer.url
    );
    let node = TestNode::with_file(&file, &[]).await;
    for seed in [2, 3] {
        let reply = exchange(&node, &issuer.token(seed, json!({}))).await;
        assert_eq!(reply.status, 200);
    }
    issuer.publish(&[3, 4]);
    let next = issuer.token(4, json!({}));
    let begun = Instant::now();
    let is_accepted = async || exchange(&node, &next).await.status == 200;
    until("the new key is fetched", is_accepted).await;
    // Key refreshes are rate-limited. Each takes two requests.
    let times = 2 + begun.elapsed().as_secs() / 10;
    let request_count = issuer.request_count.load(Ordering::Relaxed);
    assert!(request_count <= 2 * times, "{request_count} requests");
}

/// Regression: repeated exchanges filled the token list and left no room for the admin's tokens.
#[tokio::test]
async fn exchanged_tokens_are_not_stored() {
    let issuer = FakeOidcProvider::start().await;
    issuer.publish(&[1]);
    let node = TestNode::with_file(&push_to_main(&issuer), &[]).await;
    let id_token = issuer.token(1, json!({}));
    for _ in 0..3 {
        exchange(&node, &id_token).await.expect(200);
    }
    let tokens: Vec<TokenView> = node.api(Method::GET, "tokens").ok().await;
    assert!(tokens.is_empty(), "{tokens:?}");
}

/// Regression: any member could revoke any OIDC subject cluster-wide. As for other tokens, this
/// needs write access to the cache.
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_cannot_revoke_oidc_subjects_on_other_nodes() {
    let issuer = FakeOidcProvider::start().await;
    issuer.publish(&[1]);
    let cluster = [("mesh.listen", "127.0.0.1:0"), ("mesh.mdns", "false")];
    let owner = TestNode::with_file(&push_to_main(&issuer), &cluster).await;
    let reader = TestNode::with(&cluster).await;
    let terms = json!({
        "role": "member", "read": ["*"], "write": [], "expires_seconds": 600, "uses": 1,
    });
    let ticket: Value = owner.post("cluster/invites", &terms).await;
    let _: Value = reader.post("cluster/join", &ticket).await;

    let id_token = issuer.token(1, json!({}));
    let exchanged = async || {
        let reply = exchange(&owner, &id_token).await.expect(200);
        let created: TokenCreateReply = reply.json();
        created.token
    };
    let subject = json!({"subject": "repo:acme/app"});
    let revoke = async |node: &TestNode, status: StatusCode| {
        let call = node.api(Method::POST, "tokens/revoke").json(&subject);
        assert_eq!(call.send().await.status, status);
    };
    // A token issued by the reader shows when its revocation has arrived.
    let create = json!({
        "subject": "repo:acme/app", "validity_seconds": 600, "caches": {"main": {"r": 1}},
    });
    let of_reader: TokenCreateReply = reader.post("tokens", &create).await;
    until_status(&owner, &of_reader.token, 403).await;
    // The reply has a caveat: the reader cannot revoke the tokens of other nodes.
    revoke(&reader, StatusCode::OK).await;
    until_status(&owner, &of_reader.token, 401).await;

    let token = exchanged().await;
    assert_eq!(missing_paths_status(&owner, &token).await, 200);
    revoke(&owner, StatusCode::NO_CONTENT).await;
    for token in [token, exchanged().await] {
        assert_eq!(missing_paths_status(&owner, &token).await, 401);
    }
}

/// A configuration that lets every subject of `issuer` push to `main`.
fn push_to_main(issuer: &FakeOidcProvider) -> String {
    let url = &issuer.url;
    format!(
        "[[oidc]]\nissuer = \"{url}\"\naudience = \"our-cache\"\nclaims = \"sub=*\"\npush = \"main\"\n"
    )
}

/// The status of `get-missing-paths` for `main`: 200 if the token may push, 403 if it has only
/// other rights.
async fn missing_paths_status(node: &TestNode, token: &str) -> u16 {
    let call = node.request(Method::POST, "/_api/v1/get-missing-paths");
    let body = json!({"cache": "main", "store_path_hashes": []});
    call.token(token).json(&body).send().await.status.as_u16()
}

async fn until_status(node: &TestNode, token: &str, status: u16) {
    let has_status = async || missing_paths_status(node, token).await == status;
    until(&format!("the status is {status}"), has_status).await;
}
