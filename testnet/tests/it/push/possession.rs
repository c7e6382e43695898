//! Tests that a push must prove possession of its chunks: knowing their hashes grants no access.

use attic_node_core::api::token::TokenCreateReply;
use attic_node_core::api::wire::{
    ChunkProof, PossessionHasher, encode_commit, encode_ids, encode_proofs, parse_bitmap,
};
use attic_node_core::api::{
    CommitOutcome, CommitPath, CommitReply, CommitRequest, PlanPath, PlanRequest, PushPlanReply,
    SessionGrant,
};
use attic_store::hash::ChunkId;
use data_encoding::HEXLOWER;
use testnet::http::{Request, Response};
use testnet::native::{chunks, info};
use testnet::node::TestNode;
use testnet::program;
use testnet::proxy::FaultProxy;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::upload::SyntheticUpload;

use super::directory;
use crate::support::assert_serves;

/// A client that speaks the push API by hand.
struct RawPushClient<'a> {
    node: &'a TestNode,
    token: String,
}

impl RawPushClient<'_> {
    fn admin(node: &TestNode) -> RawPushClient<'_> {
        let token = node.token();
        RawPushClient { node, token }
    }

    fn post(&self, route: &str, body: Vec<u8>) -> Response {
        let request = Request::post(&format!("/_node/v1/{route}"), body);
        self.node.send(request.token(&self.token))
    }

    /// Opens a push of `upload` to `cache`.
    fn plan(&self, upload: &SyntheticUpload, cache: &str) -> SessionGrant {
        let info = info(upload);
        let path = PlanPath {
            hash: *info.path.hash(),
            nar_hash: info.nar_hash,
            nar_size: None,
        };
        let plan = PlanRequest::new(cache.parse().expect("a name"), vec![path]);
        let response = self.post("push", serde_json::to_vec(&plan).expect("JSON"));
        response.assert_accepted();
        let session: PushPlanReply = serde_json::from_slice(&response.body).expect("a session");
        assert_eq!(session.missing, [*info.path.hash()]);
        session.session.expect("something is missing")
    }

    fn commit(
        &self,
        grant: &SessionGrant,
        upload: &SyntheticUpload,
        ids: &[ChunkId],
        proof: Option<String>,
    ) -> CommitOutcome {
        let chunks = u32::try_from(ids.len()).expect("few chunks");
        let path = CommitPath {
            listed: 0,
            info: info(upload),
            chunks,
            proof,
            build_seconds: None,
        };
        let body = encode_commit(&CommitRequest { paths: vec![path] }, ids).expect("a body");
        let response = self.post(&format!("push/{}/commit", grant.id), body);
        assert_eq!(response.status, 200, "{}", response.text());
        let mut reply: CommitReply = serde_json::from_slice(&response.body).expect("a reply");
        reply.results.remove(0).outcome
    }
}

/// A token that allows to push to the cache `main`, and nothing else.
fn push_token(node: &TestNode) -> String {
    let create = r#"{"subject":"ci","validity_seconds":600,"caches":{"main":{"w":1}}}"#;
    let response = node.api("tokens", Some(create));
    let created: TokenCreateReply = serde_json::from_slice(&response.body).expect("a token");
    created.token
}

fn key(grant: &SessionGrant) -> [u8; 32] {
    let key = HEXLOWER.decode(grant.challenge.as_bytes());
    let key = key.expect("hexadecimal digits").try_into();
    key.expect("32 bytes")
}

/// The proof of possession of `chunks` in a session.
fn prove(grant: &SessionGrant, chunks: &[Vec<u8>]) -> String {
    let mut possession = PossessionHasher::new(&key(grant));
    for chunk in chunks {
        possession.update(chunk);
    }
    possession.finish()
}

/// A client with all hashes of a private path, but not its bytes, cannot add it to another cache.
#[test]
fn knowing_every_hash_is_not_possession() {
    let node = &TestNode::start();
    node.run_ok(&["cache", "create", "private", "--private"]);
    let pusher = RawPushClient::admin(node);
    let mut seed = TestRng::for_test("secrecy");
    let upload = SyntheticUpload::random(&mut seed, "secret", 2_000_000);
    node.publish("private", &upload);
    let chunks = chunks(&upload.nar);
    let ids: Vec<ChunkId> = chunks.iter().map(|chunk| ChunkId::of(chunk)).collect();

    let grant = pusher.plan(&upload, "main");
    let missing = pusher.post(&format!("push/{}/missing", grant.id), encode_ids(&ids));
    let missing = parse_bitmap(&missing.body, ids.len()).expect("a bitmap");
    assert!(
        missing.iter().all(|missing| !missing),
        "the chunks are there already"
    );

    let earlier = pusher.plan(&upload, "main");
    let rows = [
        ("no proof", None),
        ("an empty proof", Some(String::new())),
        ("a random proof", Some(HEXLOWER.encode(&seed.bytes(32)))),
        (
            "a proof without the last chunk",
            Some(prove(&grant, &chunks[1..])),
        ),
        ("a proof over nothing", Some(prove(&grant, &[]))),
        (
            "a proof for another session",
            Some(prove(&earlier, &chunks)),
        ),
    ];
    for (what, proof) in rows {
        let outcome = pusher.commit(&grant, &upload, &ids, proof);
        assert!(
            matches!(outcome, CommitOutcome::Rejected { .. }),
            "{what}: {outcome:?}"
        );
        assert_eq!(node.read(&upload.path()), NarReadResult::Absent, "{what}");
    }
    let proof = prove(&grant, &chunks);
    let outcome = pusher.commit(&grant, &upload, &ids, Some(proof));
    assert!(
        matches!(outcome, CommitOutcome::Ok { new_bytes: 0, .. }),
        "{outcome:?}"
    );
    assert_serves(node, &upload);
}

/// A private path's chunks are reported as missing to a client with a token for another cache,
/// until it proves possession.
#[test]
fn a_token_reveals_no_chunk_that_its_user_does_not_have() {
    let node = &TestNode::start();
    node.run_ok(&["cache", "create", "private", "--private"]);
    let upload =
        SyntheticUpload::random(&mut TestRng::for_test("secrecy_token"), "secret", 2_000_000);
    node.publish("private", &upload);
    let chunks = chunks(&upload.nar);
    let ids: Vec<ChunkId> = chunks.iter().map(|chunk| ChunkId::of(chunk)).collect();
    let all: Vec<u32> = (0..).zip(&ids).map(|(at, _)| at).collect();

    let token = push_token(node);
    let pusher = RawPushClient { node, token };
    let earlier = key(&pusher.plan(&upload, "main"));
    let grant = pusher.plan(&upload, "main");
    assert!(grant.prove_chunks);
    let missing = |challenge: &[u8; 32], plain: &dyn Fn(usize) -> Vec<u8>| {
        let proof = |(at, id): (usize, &ChunkId)| ChunkProof::new(challenge, *id, &plain(at));
        let proofs: Vec<_> = ids.iter().enumerate().map(proof).collect();
        let route = format!("push/{}/missing", grant.id);
        let response = pusher.post(&route, encode_proofs(&proofs));
        assert_eq!(response.status, 200, "{}", response.text());
        parse_bitmap(&response.body, ids.len()).expect("a bitmap")
    };
    let challenge = key(&grant);
    let guesses = [
        ("no bytes", missing(&challenge, &|_| Vec::new())),
        (
            "the id",
            missing(&challenge, &|at| ids[at].as_bytes().to_vec()),
        ),
        (
            "another session",
            missing(&earlier, &|at| chunks[at].clone()),
        ),
    ];
    for (what, missing) in guesses {
        assert!(
            missing.iter().all(|missing| *missing),
            "{what}: {missing:?}"
        );
    }
    let outcome = pusher.commit(&grant, &upload, &ids, None);
    let as_if_absent = CommitOutcome::MissingChunks { missing: all };
    assert_eq!(outcome, as_if_absent, "a commit reveals nothing");

    let missing = missing(&challenge, &|at| chunks[at].clone());
    assert!(!missing.contains(&true), "its own chunks: {missing:?}");
    let outcome = pusher.commit(&grant, &upload, &ids, Some(prove(&grant, &chunks)));
    assert!(
        matches!(outcome, CommitOutcome::Ok { new_bytes: 0, .. }),
        "{outcome:?}"
    );
    assert_serves(node, &upload);
}

/// Possession proofs do not defeat deduplication.
#[test]
fn a_push_with_a_token_sends_only_what_is_missing() {
    let node = TestNode::start();
    let before = directory("secrecy-before", 16, 1 << 20, false);
    let after = directory("secrecy-after", 16, 1 << 20, true);
    node.push(&[&before]).succeeds();
    let proxy = FaultProxy::clean(node.address());
    let mut push = node.cli_through(&proxy).push_command(&[&after]);
    program::run(push.env("ATTIC_NODE_TOKEN", push_token(&node))).succeeds();
    let sent = proxy.request_bytes();
    assert!(sent < 4 << 20, "{sent} bytes: {:?}", proxy.summary());
    node.read_complete(&after);
}

/// The chunks must add up to the announced NAR.
#[test]
fn a_commit_that_lies_about_its_nar_is_rejected() {
    let node = &TestNode::start();
    let pusher = RawPushClient::admin(node);
    let mut seed = TestRng::for_test("lying_commit");
    let upload = SyntheticUpload::random(&mut seed, "announced", 900_000);
    let other = SyntheticUpload::random(&mut seed, "other", 900_000);
    node.publish("main", &other);
    let chunks = chunks(&other.nar);
    let ids: Vec<ChunkId> = chunks.iter().map(|chunk| ChunkId::of(chunk)).collect();
    let grant = pusher.plan(&upload, "main");
    let outcome = pusher.commit(&grant, &upload, &ids, Some(prove(&grant, &chunks)));
    assert!(
        matches!(outcome, CommitOutcome::Rejected { .. }),
        "{outcome:?}"
    );
    assert_eq!(node.read(&upload.path()), NarReadResult::Absent);

    let unknown = [ChunkId::of(b"nobody has this")];
    let outcome = pusher.commit(&grant, &upload, &unknown, None);
    assert!(
        matches!(outcome, CommitOutcome::MissingChunks { .. }),
        "{outcome:?}"
    );
}

/// A session is of no use without the token, and an unknown one is not found.
#[test]
fn the_push_api_needs_the_token() {
    let node = &TestNode::start();
    let upload = SyntheticUpload::file(&mut TestRng::for_test("push_token"), "x", "x");
    let pusher = RawPushClient::admin(node);
    let grant = pusher.plan(&upload, "main");
    for route in ["missing", "commit"] {
        for token in ["", "wrong"] {
            let target = format!("/_node/v1/push/{}/{route}", grant.id);
            let request = Request::post(&target, vec![0; 32]).token(token);
            let response = node.send(request);
            let status = response.status;
            assert!(
                matches!(status, 401 | 403),
                "{route} with {token:?}: {status}"
            );
        }
        let unknown = pusher.post(&format!("push/{}/{route}", "0".repeat(32)), vec![0; 32]);
        assert!(
            matches!(unknown.status, 404 | 410),
            "{route}: {}",
            unknown.status
        );
    }
}
