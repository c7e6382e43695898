//! The push API, with honest and dishonest clients.

use attic_node_core::api::wire::{
    ChunkHeader, PossessionHasher, encode_commit, encode_ids, parse_bitmap,
};
use attic_node_core::api::{
    ChunksReply, CommitOutcome, CommitPath, CommitReply, CommitRequest, GcReply, PLAN_PATHS_MAX,
    PlanPath, PlanRequest, PushPlanReply, SessionGrant,
};
use attic_node_core::testing::TestResponse;
use attic_store::chunker::Chunker;
use attic_store::frame::FrameEncoder;
use attic_store::{ChunkId, FileHash, NarHash, StorePathHash};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures::future::join_all;
use hyper::Method;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{SamplePath, TestNode, until};

/// The chunks of a NAR, in order.
fn chunks(nar: &[u8]) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let mut chunker = Chunker::default();
    chunker.push(nar, &mut |chunk: &[u8]| chunks.push(chunk.to_vec()));
    chunker.finish(&mut |chunk: &[u8]| chunks.push(chunk.to_vec()));
    chunks
}

fn ids(chunks: &[Vec<u8>]) -> Vec<ChunkId> {
    chunks.iter().map(|chunk| ChunkId::of(chunk)).collect()
}

fn records(chunks: &[Vec<u8>]) -> Vec<u8> {
    let mut encoder = FrameEncoder::new();
    let mut body = Vec::new();
    for chunk in chunks {
        let frame = encoder.encode(chunk).unwrap();
        let raw_len = chunk.len() as u32;
        let frame_len = frame.len() as u32;
        let header = ChunkHeader {
            id: ChunkId::of(chunk),
            raw_len,
            frame_len,
        };
        body.extend_from_slice(&header.to_bytes());
        body.extend_from_slice(&frame);
    }
    body
}

fn proof(grant: &SessionGrant, chunks: &[Vec<u8>]) -> String {
    let challenge = HEXLOWER.decode(grant.challenge.as_bytes()).unwrap();
    let mut possession = PossessionHasher::new(challenge.as_slice().try_into().unwrap());
    for chunk in chunks {
        possession.update(chunk);
    }
    possession.finish()
}

/// A path with its chunks and the proof for those that were not sent.
type PathCommit<'a> = (&'a SamplePath, &'a [Vec<u8>], Option<String>);

/// One client's push into `main`.
struct PushClient<'a> {
    node: &'a TestNode,
    grant: SessionGrant,
}

impl<'a> PushClient<'a> {
    async fn begin(node: &'a TestNode, samples: &[&SamplePath]) -> PushClient<'a> {
        PushClient::of(node, plan(node, "main", samples).await)
    }

    fn of(node: &'a TestNode, planned: PushPlanReply) -> PushClient<'a> {
        let grant = planned.session.unwrap();
        PushClient { node, grant }
    }

    async fn call(&self, method: Method, route: &str, body: impl Into<Bytes>) -> TestResponse {
        let route = format!("push/{}{route}", self.grant.id);
        self.node.api(method, &route).body(body).send().await
    }

    async fn missing(&self, chunks: &[Vec<u8>]) -> Vec<bool> {
        let reply = self.call(Method::POST, "/missing", encode_ids(&ids(chunks)));
        parse_bitmap(&reply.await.expect(200).body, chunks.len()).unwrap()
    }

    async fn send(&self, chunks: &[Vec<u8>]) -> TestResponse {
        self.call(Method::PUT, "/chunks", records(chunks)).await
    }

    /// Sends all chunks of a path, and returns them.
    async fn send_all(&self, sample: &SamplePath) -> Vec<Vec<u8>> {
        let cut = chunks(&sample.nar);
        self.send(&cut).await.expect(200);
        cut
    }

    async fn commit(&self, paths: &[PathCommit<'_>]) -> Vec<CommitOutcome> {
        self.commit_raw(body_of(paths, 0)).await
    }

    async fn list(&self, sample: &SamplePath, from: usize, ids: &[ChunkId]) {
        let part = format!("/list/{}?from={from}", sample.hash());
        let reply = self.call(Method::PUT, &part, encode_ids(ids));
        reply.await.expect(204);
    }

    /// Commits a path all of whose chunks were listed and sent.
    async fn commit_listed(&self, sample: &SamplePath, listed: usize) -> CommitOutcome {
        let body = body_of(&[(sample, &[], None)], listed);
        self.commit_raw(body).await.remove(0)
    }

    async fn commit_raw(&self, body: Vec<u8>) -> Vec<CommitOutcome> {
        let reply = self.call(Method::POST, "/commit", body).await.expect(200);
        let results = reply.json::<CommitReply>().results;
        results.into_iter().map(|result| result.outcome).collect()
    }
}

fn body_of(paths: &[PathCommit], listed: usize) -> Vec<u8> {
    let ids: Vec<_> = paths
        .iter()
        .flat_map(|(_, chunks, _)| ids(chunks))
        .collect();
    let path = |(sample, chunks, proof): &PathCommit| CommitPath {
        listed: listed as u32,
        info: sample.info(),
        chunks: chunks.len() as u32,
        proof: proof.clone(),
        build_seconds: None,
    };
    let paths = paths.iter().map(path).collect();
    encode_commit(&CommitRequest { paths }, &ids).unwrap()
}

pub(crate) fn plan_of(cache: &str, samples: &[&SamplePath]) -> PlanRequest {
    let paths = samples.iter().map(|sample| PlanPath {
        hash: sample.hash(),
        nar_hash: sample.nar_hash(),
        nar_size: None,
    });
    PlanRequest::new(cache.parse().unwrap(), paths.collect())
}

async fn plan(node: &TestNode, cache: &str, samples: &[&SamplePath]) -> PushPlanReply {
    node.post("push", &plan_of(cache, samples)).await
}

#[track_caller]
fn assert_ok(result: &CommitOutcome) {
    assert!(matches!(*result, CommitOutcome::Ok { .. }), "{result:?}");
}

fn is_rejected(outcome: &CommitOutcome, because: &str) -> bool {
    matches!(outcome, CommitOutcome::Rejected { message, .. } if message.contains(because))
}

/// Only missing chunks are sent, paths are readable once the commit returns, and a repeat
/// push takes one request.
#[tokio::test]
async fn only_missing_chunks_are_sent_and_paths_are_readable_at_once() {
    let node = TestNode::start().await;
    let first = SamplePath::noise("first", 3_000_000);
    let cut = chunks(&first.nar);
    let push = PushClient::begin(&node, &[&first]).await;
    assert!(push.missing(&cut).await.iter().all(|missing| *missing));
    push.send(&cut).await.expect(200);
    assert!(!node.has(&first).await, "not before the commit");
    let outcome = &push.commit(&[(&first, &cut, None)]).await[0];
    let file_size = node.assert_serves(&first).await.len() as u64;
    let expected = CommitOutcome::Ok {
        file_size,
        new_bytes: file_size,
        untold: false,
    };
    assert_eq!(*outcome, expected);

    let again = plan(&node, "main", &[&first]).await;
    assert!(again.session.is_none() && again.missing.is_empty());

    let mut contents = crate::harness::noise("first", 3_000_000);
    contents[1_500_000] ^= 1;
    let changed = SamplePath::file("changed", &contents);
    let cut = chunks(&changed.nar);
    let push = PushClient::begin(&node, &[&changed]).await;
    let mut missing = push.missing(&cut).await.into_iter();
    let (new, old): (Vec<_>, Vec<_>) = cut.iter().cloned().partition(|_| missing.next().unwrap());
    assert!(new.len() <= 2 && !old.is_empty(), "{} are new", new.len());
    push.send(&new).await.expect(200);
    let proof = proof(&push.grant, &old);
    assert!(matches!(
        push.commit(&[(&changed, &cut, Some(proof))]).await[0],
        CommitOutcome::Ok { .. }
    ));
    node.assert_serves(&changed).await;
}

/// Chunk ids and a NAR hash do not prove possession.
#[tokio::test]
async fn chunks_that_were_not_sent_need_a_proof() {
    let sample = SamplePath::noise("secret", 1_000_000);
    let node = TestNode::with_path(&sample).await;
    let twin = sample.with_same_nar();
    let cut = chunks(&sample.nar);
    let push = PushClient::begin(&node, &[&twin]).await;
    assert!(push.missing(&cut).await.iter().all(|missing| !missing));
    let other = PushClient::begin(&node, &[&twin]).await;
    let rows = [
        None,
        Some("0".repeat(64)),
        Some("nonsense".to_owned()),
        Some(proof(&push.grant, &cut[1..])),
        Some(proof(&other.grant, &cut)),
    ];
    for wrong in rows {
        let outcome = &push.commit(&[(&twin, &cut, wrong.clone())]).await[0];
        assert!(is_rejected(outcome, "possession"), "{wrong:?}: {outcome:?}");
        assert!(!node.has(&twin).await);
    }
    let right = proof(&push.grant, &cut);
    assert!(matches!(
        push.commit(&[(&twin, &cut, Some(right))]).await[0],
        CommitOutcome::Ok { new_bytes: 0, .. }
    ));
    assert!(node.has(&twin).await);
}

/// A new session reuses uploaded chunks, and requests are idempotent.
#[tokio::test]
async fn an_interrupted_push_resumes() {
    let node = TestNode::start().await;
    let sample = SamplePath::noise("sample", 2_000_000);
    let cut = chunks(&sample.nar);
    let first = PushClient::begin(&node, &[&sample]).await;
    let half = cut.len() / 2;
    for _ in 0..2 {
        let reply: ChunksReply = first.send(&cut[..half]).await.json();
        assert_eq!(reply.chunks as usize, half);
    }
    let second = PushClient::begin(&node, &[&sample]).await;
    let missing = second.missing(&cut).await;
    let second_half: Vec<_> = (0..cut.len()).map(|at| at >= half).collect();
    assert_eq!(missing, second_half);
    let outcome = &second.commit(&[(&sample, &cut, None)]).await[0];
    let expected: Vec<u32> = (half as u32..cut.len() as u32).collect();
    assert_eq!(outcome, &CommitOutcome::MissingChunks { missing: expected });
    second.send(&cut[half..]).await.expect(200);
    for _ in 0..2 {
        let proof = proof(&second.grant, &cut[..half]);
        assert_ok(&second.commit(&[(&sample, &cut, Some(proof))]).await[0]);
    }
    second.call(Method::DELETE, "", "").await.expect(204);
    second.call(Method::DELETE, "", "").await.expect(404);
    second.send(&cut).await.expect(404);
}

/// A proxy loses the answer to a commit whose chunks were listed ahead, and the client asks again.
#[tokio::test]
async fn a_commit_can_be_repeated() {
    let node = TestNode::start().await;
    let sample = SamplePath::noise("sample", 1_000_000);
    let cut = chunks(&sample.nar);
    let ids: Vec<_> = cut.iter().map(|chunk| ChunkId::of(chunk)).collect();
    let push = PushClient::begin(&node, &[&sample]).await;
    push.send(&cut).await.expect(200);
    push.list(&sample, 0, &ids).await;
    let commits = join_all((0..2).map(|_| push.commit_listed(&sample, ids.len()))).await;
    assert!(matches!(
        commits[0],
        CommitOutcome::Ok { new_bytes: 1.., .. }
    ));
    assert_eq!(commits[0], commits[1]);
    assert_eq!(push.commit_listed(&sample, ids.len()).await, commits[0]);
    assert!(node.has(&sample).await);
}

/// No body beyond the limit is taken.
#[tokio::test]
async fn bodies_are_bounded() {
    let node = TestNode::with(&[("push.body-max", "1 MiB")]).await;
    let sample = SamplePath::noise("sample", 2_000_000);
    let session = plan(&node, "main", &[&sample]).await;
    assert_eq!(session.body_max, 1 << 20);
    let push = PushClient::of(&node, session);
    push.send(&chunks(&sample.nar)).await.expect(413);
    let too_many = vec![0; 32 * 4097];
    let reply = push.call(Method::POST, "/missing", too_many).await;
    assert_eq!(reply.status, 413);
}

/// The limit of a body limits neither the closure nor the NAR that is pushed.
#[tokio::test]
async fn large_closures_and_chunk_lists_travel_in_parts() {
    let node = TestNode::with(&[("push.body-max", "1 MiB")]).await;
    let sample = SamplePath::noise("sample", 300_000);
    let hash = |n: u32| FileHash::of(&n.to_le_bytes());
    let paths: Vec<_> = (0..12_000)
        .map(|n| PlanPath {
            hash: StorePathHash::from_bytes(*hash(n).as_bytes().first_chunk().unwrap()),
            nar_hash: NarHash::from_bytes(*hash(n).as_bytes()),
            nar_size: None,
        })
        .collect();
    let mut opened: Option<SessionGrant> = None;
    for part in paths.chunks(PLAN_PATHS_MAX) {
        let mut plan = PlanRequest::new("main".parse().unwrap(), part.to_vec());
        plan.session = opened.as_ref().map(|grant| grant.id.clone());
        let reply: PushPlanReply = node.post("push", &plan).await;
        assert_eq!(reply.missing.len(), part.len());
        let grant = reply.session.unwrap();
        assert!(opened.is_none_or(|opened| opened == grant));
        opened = Some(grant);
    }
    assert_eq!(node.metric("push_sessions").await, 1.0);
    let push = PushClient {
        node: &node,
        grant: opened.unwrap(),
    };

    // More chunks than fit into a body, none of which the node has.
    let ids: Vec<_> = (0..40_000u32)
        .map(|n| ChunkId::of(&n.to_le_bytes()))
        .collect();
    for _ in 0..2 {
        push.list(&sample, 0, &ids[..30_000]).await;
        push.list(&sample, 30_000, &ids[30_000..]).await;
    }
    let outcome = push.commit_listed(&sample, 40_000).await;
    let all: Vec<u32> = (0..40_000).collect();
    assert_eq!(outcome, CommitOutcome::MissingChunks { missing: all });

    let cut = push.send_all(&sample).await;
    let ids: Vec<_> = cut.iter().map(|chunk| ChunkId::of(chunk)).collect();
    push.list(&sample, 0, &ids).await;
    let short = push.commit_listed(&sample, ids.len() + 1).await;
    assert!(is_rejected(&short, "listed"), "{short:?}");
    let outcome = push.commit_listed(&sample, ids.len()).await;
    assert_ok(&outcome);
    assert!(node.has(&sample).await);
    let again = push.commit_listed(&sample, ids.len()).await;
    assert_eq!(again, outcome, "its answer may have been lost");
    let gap = format!("/list/{}?from=1", sample.hash());
    let reply = push.call(Method::PUT, &gap, encode_ids(&ids)).await;
    reply.expect(409);
}

/// A push with `recheck` detects and repairs silent corruption.
#[tokio::test]
async fn recheck_repairs_undetected_corruption() {
    let sample = SamplePath::noise("sample", 600_000);
    let mut node = TestNode::with_path(&sample).await;
    node.damage_pack().await;
    let unchecked = plan(&node, "main", &[&sample]).await;
    assert!(unchecked.missing.is_empty(), "no chunk is read for this");
    let mut plan = plan_of("main", &[&sample]);
    plan.recheck = true;
    let session: PushPlanReply = node.post("push", &plan).await;
    assert_eq!(session.missing, [sample.hash()]);
    assert!(!node.has(&sample).await);
    let push = PushClient::of(&node, session);
    let cut = chunks(&sample.nar);
    let proof = proof(&push.grant, &cut);
    let outcome = push.commit(&[(&sample, &cut, Some(proof))]).await.remove(0);
    let CommitOutcome::MissingChunks { missing } = outcome else {
        panic!("{outcome:?}")
    };
    let (sent, kept): (Vec<_>, Vec<_>) = (0..cut.len() as u32).partition(|at| missing.contains(at));
    let pick =
        |at: &Vec<u32>| -> Vec<Vec<u8>> { at.iter().map(|at| cut[*at as usize].clone()).collect() };
    push.send(&pick(&sent)).await.expect(200);
    let proof = crate::push::proof(&push.grant, &pick(&kept));
    assert_ok(&push.commit(&[(&sample, &cut, Some(proof))]).await[0]);
    node.assert_serves(&sample).await;
    let session: PushPlanReply = node.post("push", &plan).await;
    assert!(session.missing.is_empty());
}

/// Uploads every chunk of a path. Returns the target and body of the pending commit.
pub(crate) async fn ready_to_commit(node: &TestNode, sample: &SamplePath) -> (String, Vec<u8>) {
    let push = PushClient::begin(node, &[sample]).await;
    let body = body_of(&[(sample, &push.send_all(sample).await, None)], 0);
    (format!("/_node/v1/push/{}/commit", push.grant.id), body)
}

/// Five hundred pushes at once, each in a session of its own, and none fails.
#[tokio::test]
async fn five_hundred_concurrent_pushes() {
    let node = TestNode::start().await;
    let samples: Vec<_> = (0..500)
        .map(|n| SamplePath::noise(&format!("sample-{n}"), 2000))
        .collect();
    let begin = async |sample| (PushClient::begin(&node, &[sample]).await, sample);
    let pushes = join_all(samples.iter().map(begin)).await;
    let cuts = join_all(pushes.iter().map(|(push, sample)| push.send_all(sample))).await;
    let commits = pushes
        .iter()
        .zip(&cuts)
        .map(|((push, sample), cut)| push.commit_raw(body_of(&[(sample, cut, None)], 0)));
    for outcomes in &join_all(commits).await {
        assert_ok(&outcomes[0]);
    }
    for sample in &samples {
        assert!(node.has(sample).await);
    }
}

/// Active sessions are never evicted. New clients must retry later.
#[tokio::test]
async fn the_session_limit_returns_503_with_retry_after() {
    let node = TestNode::with(&[("push.sessions-max", "2")]).await;
    let samples = [1, 2, 3].map(|n| SamplePath::noise(&format!("s{n}"), 100_000));
    let first = PushClient::begin(&node, &[&samples[0]]).await;
    let second = PushClient::begin(&node, &[&samples[1]]).await;
    let third = plan_of("main", &[&samples[2]]);
    let reply = node.call(Method::POST, "push", &third).await.expect(503);
    assert_ne!(reply.header("retry-after"), "");
    for (push, sample) in [(&first, &samples[0]), (&second, &samples[1])] {
        let cut = push.send_all(sample).await;
        assert_ok(&push.commit(&[(sample, &cut, None)]).await[0]);
    }
    first.call(Method::DELETE, "", "").await.expect(204);
    PushClient::begin(&node, &[&samples[2]]).await;
}

/// Unpublished data becomes garbage when its session ends.
#[tokio::test]
async fn nothing_leaks_after_the_lease() {
    let node =
        TestNode::with(&[("push.session-idle", "200ms"), ("store.upload-grace", "0s")]).await;
    let kept = SamplePath::noise("kept", 300_000);
    node.publish("main", &kept).await;
    let before = collected_bytes(&node).await;

    // Never committed.
    let abandoned = SamplePath::noise("abandoned", 2_000_000);
    let cut = chunks(&abandoned.nar);
    let push = PushClient::begin(&node, &[&abandoned]).await;
    push.send(&cut).await.expect(200);
    // Committed, and refused.
    let lying = SamplePath::noise("lying", 2_000_000);
    let other = chunks(&SamplePath::noise("x", 2_000_000).nar);
    let push = PushClient::begin(&node, &[&lying]).await;
    push.send(&other).await.expect(200);
    let outcome = push.commit(&[(&lying, &other, None)]).await.remove(0);
    assert!(is_rejected(&outcome, "NarHash"), "{outcome:?}");
    // A NAR whose narinfo never comes.
    let orphan = SamplePath::noise("orphan", 2_000_000);
    node.put_nar(&orphan).await.expect(201);
    // An upload whose client goes away.
    let cut = SamplePath::noise("cut", 2_000_000);
    let mut stream = node.begin_upload(&cut, 1_500_000).await;
    stream.shutdown().await.unwrap();
    let _ = stream.read_to_end(&mut Vec::new()).await;

    let have_ended = async || node.metric("push_sessions").await == 0.0;
    until("the sessions end", have_ended).await;
    let after = collected_bytes(&node).await;
    assert!(after < before + (64 << 10), "{before} bytes, then {after}");
    assert!(node.has(&kept).await);
}

/// Bytes of packs after a full collection.
async fn collected_bytes(node: &TestNode) -> u64 {
    let full = json!({ "full": true });
    let gc: GcReply = node.post("gc", &full).await;
    gc.bytes_after
}

/// No body beyond its limit is taken, on any route, and the response names the cause.
#[tokio::test]
async fn oversized_bodies_are_refused() {
    let node = TestNode::with(&[("push.body-max", "1 MiB"), ("store.nar-size-max", "1 MiB")]).await;
    let sample = SamplePath::noise("sample", 300_000);
    let push = PushClient::begin(&node, &[&sample]).await;
    let large = SamplePath::noise("large", 3_000_000);
    let absent = crate::harness::store_path("a.drv");
    let mib2 = 2 << 20;
    let over_64_mib = (64 << 20) + 1;
    node.put_nar(&large).await.expect(413);
    node.get(&large.nar_target("")).await.expect(404);
    let puts = [
        (format!("/main/log/{absent}"), over_64_mib),
        (format!("/main/{}.ls", sample.hash()), over_64_mib),
        (format!("/main/debuginfo/{}", "0f".repeat(20)), mib2),
        (format!("/main/build-trace-v2/{absent}/out.doi"), mib2),
        (sample.narinfo_target(), mib2),
    ];
    for (target, len) in puts {
        let reply = node.put(&target, vec![b' '; len]).await;
        assert_eq!(reply.status, 413, "{target}: {}", reply.text());
        assert_eq!(node.get(&target).await.status, 404, "{target}");
    }
    let session = format!("push/{}", push.grant.id);
    let hash = sample.hash();
    for (method, route) in [
        (Method::POST, "push".to_owned()),
        (Method::POST, format!("{session}/commit")),
        (Method::PUT, format!("{session}/list/{hash}?from=0")),
        (Method::PUT, format!("{session}/chunks")),
        (Method::POST, format!("{session}/missing")),
        (Method::POST, "gc".to_owned()),
    ] {
        let reply = node.api(method, &route).body(vec![b' '; mib2]).send().await;
        assert!(matches!(reply.status.as_u16(), 400 | 413), "{reply:?}");
        assert!(reply.text().contains("error"), "{}", reply.text());
    }
    node.get("/healthz").await.expect(200);
}

#[tokio::test]
async fn a_path_waits_for_a_reference_with_missing_chunks() {
    let node = TestNode::start().await;
    let library = SamplePath::noise("library", 300_000);
    let app = SamplePath::noise("app", 300_000).referring_to(&[&library]);
    let push = PushClient::begin(&node, &[&library, &app]).await;
    let library_cut = chunks(&library.nar);
    let app_cut = push.send_all(&app).await;
    let both: [PathCommit; 2] = [(&library, &library_cut, None), (&app, &app_cut, None)];

    let outcomes = push.commit(&both).await;
    let missing = Vec::new();
    assert_eq!(outcomes[1], CommitOutcome::MissingChunks { missing });
    assert!(!node.has(&app).await);

    push.send(&library_cut).await.expect(200);
    for outcome in push.commit(&both).await {
        assert_ok(&outcome);
    }
}

/// Each path has its own outcome.
#[tokio::test]
async fn one_bad_path_does_not_spoil_the_others() {
    let node = TestNode::start().await;
    let good = SamplePath::noise("good", 300_000);
    let lying = SamplePath::noise("lying", 300_000);
    let absent = SamplePath::noise("absent", 300_000);
    let push = PushClient::begin(&node, &[&good, &lying, &absent]).await;
    let good_cut = push.send_all(&good).await;
    let other_cut = push.send_all(&SamplePath::noise("x", 300_000)).await;
    let absent_cut = chunks(&absent.nar);
    let outcomes = push
        .commit(&[
            (&lying, &other_cut, None),
            (&good, &good_cut, None),
            (&absent, &absent_cut, None),
            (&good, &good_cut, None),
            (&lying, &good_cut[..1], None),
            (&lying, &[], None),
        ])
        .await;
    assert!(is_rejected(&outcomes[0], "NarHash"), "{outcomes:?}");
    assert_ok(&outcomes[1]);
    assert!(
        matches!(outcomes[2], CommitOutcome::MissingChunks { .. }),
        "{outcomes:?}"
    );
    assert!(is_rejected(&outcomes[3], "twice"), "{outcomes:?}");
    assert!(is_rejected(&outcomes[4], "NAR"), "{outcomes:?}");
    assert!(is_rejected(&outcomes[5], "NAR"), "{outcomes:?}");
    assert!(node.has(&good).await);
    assert!(!node.has(&lying).await && !node.has(&absent).await);
}

/// No path becomes visible whose reference the same commit refuses.
#[tokio::test]
async fn referrers_of_a_refused_path_are_refused() {
    let node = TestNode::start().await;
    let lying = SamplePath::noise("lying", 300_000);
    let referrer = SamplePath::file("referrer", b"1").referring_to(&[&lying]);
    let root = SamplePath::file("root", b"2").referring_to(&[&referrer]);
    let other = SamplePath::file("other", b"3");
    let samples = [&lying, &referrer, &root, &other];
    let push = PushClient::begin(&node, &samples).await;
    let mut cuts = samples.map(|sample| chunks(&sample.nar));
    cuts[0] = chunks(&SamplePath::noise("x", 300_000).nar);
    let mut paths = Vec::new();
    for (sample, cut) in samples.into_iter().zip(&cuts) {
        push.send(cut).await.expect(200);
        paths.push((sample, cut.as_slice(), None));
    }
    let outcomes = push.commit(&paths).await;
    assert!(is_rejected(&outcomes[0], "NarHash"), "{outcomes:?}");
    for (outcome, reference) in outcomes[1..3].iter().zip([&lying, &referrer]) {
        let cause = format!("refers to {}, which", reference.path);
        assert!(is_rejected(outcome, &cause), "{outcomes:?}");
    }
    for (sample, is_visible) in samples.into_iter().zip([false, false, false, true]) {
        assert_eq!(node.has(sample).await, is_visible, "{}", sample.path);
    }
}

/// The plan reports the remaining quota and the commit enforces it. Replacing a path frees its
/// old size.
#[tokio::test]
async fn a_push_beyond_the_quota_is_predicted_and_refused() {
    let node = TestNode::start().await;
    let old = SamplePath::noise("sample", 300_000);
    let more = SamplePath::noise("more", 100_000);
    let size = old.nar.len() as u64;
    node.configure(&json!({ "quota": size + 50_000 })).await;
    assert_eq!(
        plan(&node, "main", &[&old]).await.quota_left,
        Some(size + 50_000)
    );
    node.publish("main", &old).await;

    let new = SamplePath::file("sample", &crate::harness::noise("other", 300_000));
    assert_eq!(plan(&node, "main", &[&more]).await.quota_left, Some(50_000));
    let planned = plan(&node, "main", &[&new, &more]).await;
    assert_eq!(planned.quota_left, Some(size + 50_000));
    let push = PushClient::begin(&node, &[&new, &more]).await;
    let cuts = [push.send_all(&new).await, push.send_all(&more).await];
    // Together they exceed the quota, so both are rejected.
    let both = push
        .commit(&[(&new, &cuts[0], None), (&more, &cuts[1], None)])
        .await;
    for outcome in &both {
        assert!(is_rejected(outcome, "below the quota"), "{outcome:?}");
    }
    let served = node.narinfo("main", &old).await;
    assert_eq!(served.info.nar_hash, old.nar_hash());
    assert_ok(&push.commit(&[(&new, &cuts[0], None)]).await[0]);
}

/// Chunks sent before the size cap was reached can still be committed.
#[tokio::test]
async fn a_session_without_space_commits_what_it_has() {
    let node = TestNode::with(&[("store.size-cap", "16 MiB")]).await;
    let small = SamplePath::noise("small", 300_000);
    let large = SamplePath::noise("large", 30_000_000);
    let push = PushClient::begin(&node, &[&small, &large]).await;
    let small_cut = push.send_all(&small).await;
    let mut refusal = None;
    for part in chunks(&large.nar).chunks(8) {
        let reply = push.send(part).await;
        if reply.status != 200 {
            refusal = Some(reply);
            break;
        }
    }
    let refusal = refusal.expect("30 MB do not fit");
    refusal.expect_text(507, "CapReached");
    assert_ok(&push.commit(&[(&small, &small_cut, None)]).await[0]);
    assert!(node.has(&small).await);
    push.call(Method::DELETE, "", "").await.expect(204);
}

#[tokio::test]
async fn lying_records_are_refused() {
    let node = TestNode::start().await;
    let sample = SamplePath::noise("sample", 300_000);
    let cut = chunks(&sample.nar);
    let push = PushClient::begin(&node, &[&sample]).await;
    let good = records(&cut);
    let mut wrong_id = good.clone();
    wrong_id[0] ^= 1;
    let mut wrong_len = good.clone();
    wrong_len[32] ^= 1;
    let mut huge = good.clone();
    huge[36..40].copy_from_slice(&u32::MAX.to_le_bytes());
    let rows = [
        ("wrong id", wrong_id),
        ("wrong length", wrong_len),
        ("huge frame", huge),
        ("truncated", good[..good.len() - 1].to_vec()),
        ("half a header", good[..20].to_vec()),
    ];
    for (what, body) in rows {
        let reply = push.call(Method::PUT, "/chunks", body).await;
        assert_eq!(reply.status, 400, "{what}: {}", reply.text());
    }
    assert!(push.missing(&cut[..1]).await[0]);
    for (what, body) in [
        ("missing", &b"short"[..]),
        ("commit", &[255; 8]),
        ("commit", b""),
    ] {
        let reply = push.call(Method::POST, &format!("/{what}"), body).await;
        assert_eq!(reply.status, 400, "{what}");
    }
}

#[tokio::test]
async fn sessions_expire() {
    let node = TestNode::with(&[("push.session-idle", "200ms")]).await;
    let sample = SamplePath::noise("sample", 300_000);
    let push = PushClient::begin(&node, &[&sample]).await;
    let has_ended = async || node.metric("push_sessions_expired_total").await >= 1.0;
    until("the session ends", has_ended).await;
    push.send(&chunks(&sample.nar)).await.expect(404);
}

/// Pushing different contents replaces the path.
#[tokio::test]
async fn a_push_of_other_contents_never_changes_the_bytes_at_the_old_url() {
    let old = SamplePath::noise("sample", 300_000);
    let node = TestNode::with_path(&old).await;
    let old_url = node.narinfo("main", &old).await.url;
    let new = SamplePath::file("sample", &crate::harness::noise("other", 300_000));
    let cut = chunks(&new.nar);
    let push = PushClient::begin(&node, &[&new]).await;
    push.send(&cut).await;
    assert!(matches!(
        push.commit(&[(&new, &cut, None)]).await[0],
        CommitOutcome::Ok { .. }
    ));
    let served = node.narinfo("main", &new).await;
    assert_eq!(served.info.nar_hash, new.nar_hash());
    let reply = node.get(&format!("/main/{old_url}")).await;
    if reply.status == 200 {
        assert_eq!(zstd::decode_all(&reply.body[..]).unwrap(), old.nar);
    } else {
        assert_eq!(reply.status, 404);
    }
}

/// The policy comes with the plan, so that the client can explain what it leaves out.
#[tokio::test]
async fn the_plan_carries_the_policy() {
    let node = TestNode::start().await;
    let sample = SamplePath::file("sample", b"x");
    let session = plan(&node, "main", &[&sample]).await;
    assert!(session.skip_signed_by[0].starts_with("cache.nixos.org-1:"));
    assert!(!session.cache_everything);
    let patch = json!({ "cache_everything": true, "skip_signed_by": [] });
    node.configure(&patch).await;
    let session = plan(&node, "main", &[&sample]).await;
    assert!(session.cache_everything && session.skip_signed_by.is_empty());
    let unknown = PlanRequest::new("absent".parse().unwrap(), Vec::new());
    node.call(Method::POST, "push", &unknown).await.expect(404);
}
