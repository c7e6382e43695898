//! Paths missing from the cluster are fetched from upstreams.

use attic_node_core::api::PathPage;

pub(crate) mod server;

use std::time::Duration;

use attic_node_core::api::NodeStatus;
use attic_store::narinfo::Compression;
use attic_store::{FileHash, NarInfo, StoreDir};
use futures::future::join_all;
use hyper::Method;
use serde_json::json;
use tokio::time::timeout;

use self::server::{FakeUpstream, ResponseBehaviour, compress};
use crate::build_traces::{is_signed_by_cache, trace_name};
use crate::harness::{SamplePath, TestNode, store_path, until};

/// Long enough for an answer of a process on a busy machine, short enough to wait for.
const DEADLINE: &str = "[pull-through]\ndeadline = \"4s\"\n";

async fn node_behind(upstreams: &[&FakeUpstream]) -> TestNode {
    let tables = upstreams.iter().zip(1..);
    let tables = tables.map(|(upstream, rank)| upstream.config(&format!("priority = {rank}")));
    let file: String = tables.collect();
    TestNode::with_file(&format!("{DEADLINE}{file}"), &[]).await
}

/// An upstream with one path of `len` bytes.
async fn upstream_with(len: usize, compression: Compression) -> (FakeUpstream, SamplePath) {
    let server = FakeUpstream::start("up-1").await;
    let sample = SamplePath::noise("a", len);
    server.add(&sample, compression);
    (server, sample)
}

/// Whether the download of an offered NAR is refused or breaks off.
async fn download_fails(node: &TestNode, sample: &SamplePath) -> bool {
    node.narinfo("main", sample).await;
    let nar = node.get(&sample.nar_target("")).await;
    nar.status == 404 || nar.status == 200 && !nar.complete
}

/// The narinfo of a path that was served. Listing the paths has the node store it first.
async fn stored_narinfo(node: &TestNode, sample: &SamplePath) -> NarInfo {
    stored_narinfo_in(node, "main", sample).await
}

async fn stored_narinfo_in(node: &TestNode, cache: &str, sample: &SamplePath) -> NarInfo {
    let paths = format!("caches/{cache}/paths");
    let is_listed = |page: PathPage| {
        page.paths
            .iter()
            .any(|listed| listed.info.path == sample.path)
    };
    while !is_listed(node.api(Method::GET, &paths).ok().await) {}
    let narinfo = node.narinfo(cache, sample).await;
    assert_eq!(narinfo.compression, Compression::Zstd);
    narinfo
}

/// Verified, passed through, streamed, kept; in every compression that Nix knows.
#[tokio::test]
async fn a_path_of_an_upstream_is_served_and_kept_in_every_compression() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = node_behind(&[&upstream]).await;
    for compression in Compression::ALL {
        let other = SamplePath::file("other", b"x");
        let mut sample = SamplePath::noise(&format!("a-{compression}"), 3 << 20);
        sample = sample.referring_to(&[&other]);
        sample.deriver = Some(store_path("a.drv"));
        upstream.add(&sample, compression);
        let narinfo = node.narinfo("main", &sample).await;
        let sent = upstream.narinfo(&sample, b"", compression);
        assert_eq!(
            narinfo.info, sent.info,
            "unchanged, and signed by nobody else"
        );
        assert_eq!(narinfo.compression, Compression::None);
        let url = format!("{}?hash={}", sample.nar_target(""), sample.path.hash());
        assert_eq!(format!("/main/{}", narinfo.url), url);
        assert_eq!(narinfo.file_size, Some(sample.nar.len() as u64));
        let head = node.head(&sample.nar_target("")).await;
        assert_eq!(head.header("content-length"), sample.nar.len().to_string());
        let nar = node.get(&sample.nar_target("")).await;
        assert!(nar.complete && nar.body == sample.nar, "{compression}");
        assert_eq!(nar.header("accept-ranges"), "bytes");

        // From now on it is a path like any other.
        let narinfo = stored_narinfo(&node, &sample).await;
        assert_eq!(
            narinfo.info.signatures.len(),
            2,
            "the upstream's and the cache's"
        );
        assert!(narinfo.info.signatures.contains(&sent.info.signatures[0]));
        assert_eq!(narinfo.info.references, sample.references);
        assert_eq!(narinfo.info.deriver, sample.deriver);
        node.assert_serves(&sample).await;
        let name = sample.hash().to_string();
        assert_eq!(upstream.requests(&name).len(), 2, "a narinfo and a NAR");
    }
    assert!(node.metric("sent_bytes_total{source=\"upstream\"}").await > 0.0);
    let hits = "narinfo_hits_total{source=\"upstream\"}";
    assert_eq!(node.metric(hits).await, 6.0);
    let status: NodeStatus = node.api(Method::GET, "status").ok().await;
    let seen = &status.upstreams[0];
    assert!(seen.healthy && seen.latency_ms.is_some(), "{seen:?}");
    assert_eq!((seen.priority, seen.narinfo_hits, seen.errors), (1, 6, 0));
}

/// A path not signed by a configured key counts as missing.
#[tokio::test]
async fn an_untrusted_signature_falls_back_to_the_next_upstream() {
    let first = FakeUpstream::start("up-1").await;
    let second = FakeUpstream::start("up-2").await;
    let stranger = FakeUpstream::start("up-1x").await;
    let sample = SamplePath::noise("a", 1 << 20);
    let forged = SamplePath::file("b", b"b");
    let only = SamplePath::file("c", b"c");
    // Sign both paths with an untrusted key.
    for path in [&sample, &forged] {
        let narinfo = stranger.narinfo(path, &path.nar, Compression::None);
        let text = narinfo.print(&StoreDir::default());
        first.put(&path.narinfo_name(), text.into_bytes());
    }
    first.add(&only, Compression::None);
    let text = first.narinfo(&only, &only.nar, Compression::None);
    let renamed = text.print(&StoreDir::default());
    first.put(&forged.narinfo_name(), renamed.into_bytes());
    second.add(&sample, Compression::Xz);
    let node = node_behind(&[&first, &second]).await;
    assert_eq!(node.download(&sample).await, sample.nar);
    assert!(!node.has(&forged).await);
    node.get(&forged.nar_target("")).await.expect(404);
    assert_eq!(first.requests("nar/"), []);
    let status: NodeStatus = node.api(Method::GET, "status").ok().await;
    assert_eq!(status.upstreams[0].errors, 2);
    assert_eq!(status.upstreams[0].narinfo_hits, 0);
}

/// Clients share one streamed download, even if some disconnect.
#[tokio::test]
async fn a_shared_download_survives_a_client_disconnect() {
    let (upstream, sample) = upstream_with(6 << 20, Compression::None).await;
    upstream.behaviour("nar/", &[ResponseBehaviour::DripAfter(3 << 20)]);
    let node = node_behind(&[&upstream]).await;
    let narinfos = join_all((0..8).map(|_| node.narinfo("main", &sample))).await;
    assert!(narinfos.iter().all(|narinfo| narinfo == &narinfos[0]));
    assert_eq!(upstream.requests("narinfo").len(), 1);

    let nar = sample.nar_target("");
    // The client receives data while the upstream is only halfway.
    drop(node.begin_get(&nar, 1 << 20).await);
    let opening = async {
        // A client has joined the download once it receives the response head.
        let joined = join_all((0..4).map(|_| node.begin_get(&nar, 1024))).await;
        upstream.open();
        joined
    };
    let complete = join_all((0..4).map(|_| node.get(&nar)));
    let (joined, complete) = tokio::join!(opening, complete);
    assert!(
        complete
            .iter()
            .all(|reply| reply.complete && reply.body == sample.nar)
    );
    drop(joined);
    assert_eq!(upstream.requests("nar/").len(), 1);
    stored_narinfo(&node, &sample).await;
}

/// Even a single chunk from a slow upstream is forwarded.
#[tokio::test]
async fn the_first_chunk_of_a_slow_download_is_not_delayed() {
    let (upstream, sample) = upstream_with(4 << 20, Compression::None).await;
    // A chunk is half a MiB at most.
    upstream.behaviour("nar/", &[ResponseBehaviour::DripAfter(600 << 10)]);
    let node = node_behind(&[&upstream]).await;
    node.narinfo("main", &sample).await;
    let nar = sample.nar_target("");
    let waited = timeout(Duration::from_secs(60), node.begin_get(&nar, 16 << 10)).await;
    waited.expect("it does not wait for the rest");
    upstream.open();
}

/// A client that was cut off goes on where it was, in the same download.
#[tokio::test]
async fn a_range_is_read_from_a_download_under_way() {
    let (upstream, sample) = upstream_with(4 << 20, Compression::Zstd).await;
    upstream.behaviour("nar/", &[ResponseBehaviour::DripAfter(2 << 20)]);
    let node = node_behind(&[&upstream]).await;
    node.narinfo("main", &sample).await;
    let nar = sample.nar_target("");
    let open = async { upstream.open() };
    let first = node.get_with(&nar, "range", "bytes=0-99999").await;
    assert_eq!(first.expect(206).body, sample.nar[..100_000]);
    let (rest, ()) = tokio::join!(node.get_with(&nar, "range", "bytes=3000001-"), open);
    assert_eq!(rest.header("accept-ranges"), "bytes");
    assert_eq!(rest.expect(206).body, sample.nar[3_000_001..]);
    assert_eq!(upstream.requests("nar/").len(), 1);
}

/// A cut is not seen by the client.
#[tokio::test]
async fn a_download_that_is_cut_is_resumed_where_it_was() {
    for compression in [Compression::None, Compression::Xz] {
        let (upstream, sample) = upstream_with(4 << 20, compression).await;
        let cuts = [
            ResponseBehaviour::CutAfter(1 << 20),
            ResponseBehaviour::CutAfter(1),
            ResponseBehaviour::Status(503),
            ResponseBehaviour::Serve,
        ];
        upstream.behaviour("nar/", &cuts);
        let node = node_behind(&[&upstream]).await;
        assert_eq!(node.download(&sample).await, sample.nar);
        let ranges: Vec<_> = upstream
            .requests("nar/")
            .into_iter()
            .map(|request| request.range)
            .collect();
        let from = |offset: u32| Some(format!("bytes={}-", (1 << 20) + offset));
        assert_eq!(ranges, [None, from(0), from(1), from(1)]);
    }
}

/// The client also sees no interruption when the download cannot be resumed by range.
#[tokio::test]
async fn a_server_without_ranges_and_another_upstream_can_finish_a_download() {
    let first = FakeUpstream::start("up-1").await;
    let second = FakeUpstream::start("up-2").await;
    let sample = SamplePath::noise("a", 4 << 20);
    first.add(&sample, Compression::Xz);
    second.add(&sample, Compression::Gzip);
    first.behaviour(
        "nar/",
        &[
            ResponseBehaviour::CutAfter(2 << 20),
            ResponseBehaviour::IgnoreRange,
        ],
    );
    let node = node_behind(&[&first, &second]).await;
    assert_eq!(node.download(&sample).await, sample.nar);
    assert_eq!(first.requests("nar/").len(), 2);
    assert_eq!(second.requests("nar/").len(), 0);

    let sample = SamplePath::noise("b", 4 << 20);
    first.add(&sample, Compression::Xz);
    second.add(&sample, Compression::Gzip);
    first.behaviour(
        "nar/",
        &[
            ResponseBehaviour::CutAfter(2 << 20),
            ResponseBehaviour::Status(404),
        ],
    );
    let node = node_behind(&[&first, &second]).await;
    assert_eq!(node.download(&sample).await, sample.nar);
    assert_eq!(second.requests("nar/").len(), 1);
    stored_narinfo(&node, &sample).await;
}

/// Wrong bytes never form a complete response, and the NAR is not refetched from that upstream.
#[tokio::test]
async fn a_wrong_nar_is_aborted_and_another_upstream_can_serve_it() {
    let first = FakeUpstream::start("up-1").await;
    let second = FakeUpstream::start("up-2").await;
    let sample = SamplePath::noise("a", 4 << 20);
    let mut wrong = sample.nar.clone();
    let middle = wrong.len() / 2;
    wrong[middle] ^= 1;
    first.add_as(&sample, &wrong, Compression::None);
    let node = node_behind(&[&first, &second]).await;
    assert!(download_fails(&node, &sample).await);
    assert!(!node.has(&sample).await);
    node.get(&sample.nar_target("")).await.expect(404);
    assert_eq!(first.requests("nar/").len(), 1);

    second.add(&sample, Compression::Br);
    assert_eq!(node.download(&sample).await, sample.nar);
    let status: NodeStatus = node.api(Method::GET, "status").ok().await;
    assert!(status.upstreams[0].last_error.is_some(), "{status:?}");
}

/// If two upstreams each supplied part of a corrupt NAR, the correct upstream stays usable.
#[tokio::test]
async fn an_upstream_that_went_on_after_wrong_bytes_is_not_blamed_for_them() {
    let first = FakeUpstream::start("up-1").await;
    let second = FakeUpstream::start("up-2").await;
    let sample = SamplePath::noise("a", 4 << 20);
    let mut wrong = sample.nar.clone();
    wrong[1 << 20] ^= 1;
    first.add_as(&sample, &wrong, Compression::None);
    first.behaviour(
        "nar/",
        &[
            ResponseBehaviour::CutAfter(2 << 20),
            ResponseBehaviour::Status(404),
        ],
    );
    second.add(&sample, Compression::Xz);
    let node = node_behind(&[&first, &second]).await;
    node.narinfo("main", &sample).await;
    let nar = node.get(&sample.nar_target("")).await;
    assert!(nar.status == 404 || nar.body == sample.nar || !nar.complete);
    assert_eq!(node.download(&sample).await, sample.nar);
    assert_eq!(first.requests("nar/").len(), 2);
    assert_eq!(second.requests("nar/").len(), 2);
}

/// Undecodable, short, long, wrong or empty files count as missing.
#[tokio::test]
async fn broken_files_count_as_missing() {
    let good = SamplePath::noise("good", 2 << 20);
    let packed = compress(&good.nar, Compression::Zstd);
    let long = [&good.nar[..], b"more"].concat();
    let rows: [(&str, &[u8], Compression); 6] = [
        ("short", &packed[..packed.len() - 5], Compression::Zstd),
        ("garbage", &[7; 5000], Compression::Xz),
        ("plain", &good.nar, Compression::Bzip2),
        ("half", &good.nar[..good.nar.len() / 2], Compression::None),
        ("long", &long, Compression::None),
        ("nothing", &[], Compression::Gzip),
    ];
    for (name, file, compression) in rows {
        let upstream = FakeUpstream::start("up-1").await;
        let sample = good.clone();
        upstream.add(&sample, compression);
        upstream.put(&format!("nar/{}.file", sample.hash()), file.to_vec());
        let node = node_behind(&[&upstream]).await;
        assert!(download_fails(&node, &sample).await, "{name}");
        assert!(!node.has(&sample).await, "{name}");
    }
}

/// Whatever an upstream does instead of answering, the answer is 404 and nothing else.
#[tokio::test]
async fn an_upstream_that_fails_is_a_404() {
    let rows = [
        ResponseBehaviour::Status(500),
        ResponseBehaviour::Status(401),
        ResponseBehaviour::Status(429),
        ResponseBehaviour::Status(302),
        ResponseBehaviour::Hang,
        ResponseBehaviour::CutAfter(10),
    ];
    let check = async |behaviour| {
        let (upstream, sample) = upstream_with(1 << 20, Compression::None).await;
        upstream.behaviour("narinfo", &[behaviour]);
        let node = node_behind(&[&upstream]).await;
        assert!(!node.has(&sample).await, "{behaviour:?}");
        // The same fault on the NAR, with a node that has not seen the upstream fail.
        upstream.behaviour("narinfo", &[ResponseBehaviour::Serve]);
        upstream.behaviour("nar/", &[behaviour]);
        let other = SamplePath::noise("b", 1 << 20);
        upstream.add(&other, Compression::None);
        let node = node_behind(&[&upstream]).await;
        assert!(download_fails(&node, &other).await, "{behaviour:?}");
    };
    join_all(rows.map(check)).await;
}

/// An upstream changes its mind between narinfo and NAR.
#[tokio::test]
async fn a_nar_that_goes_or_changes_after_its_narinfo_is_a_404() {
    let upstream = FakeUpstream::start("up-1").await;
    let gone = SamplePath::file("a", b"a");
    let changed = SamplePath::file("b", b"b");
    upstream.add(&gone, Compression::None);
    upstream.add(&changed, Compression::None);
    let node = node_behind(&[&upstream]).await;
    node.narinfo("main", &gone).await;
    node.narinfo("main", &changed).await;
    upstream.behaviour(
        "nar/",
        &[ResponseBehaviour::Status(404), ResponseBehaviour::Serve],
    );
    node.get(&gone.nar_target("")).await.expect(404);
    let other = SamplePath::file("b", b"other contents, signed as well");
    upstream.add(&other, Compression::None);
    node.get(&changed.nar_target("")).await.expect(404);
    assert_eq!(node.download(&other).await, other.nar);
}

/// A dead upstream costs one timeout, and not the paths of the others.
#[tokio::test]
async fn a_dead_upstream_is_queried_once_and_the_next_one_responds() {
    let dead = FakeUpstream::start("up-1").await;
    let second = FakeUpstream::start("up-2").await;
    dead.behaviour("", &[ResponseBehaviour::Hang]);
    let node = node_behind(&[&dead, &second]).await;
    for index in 0..5 {
        let sample = SamplePath::file(&format!("a-{index}"), b"x");
        second.add(&sample, Compression::None);
        let reply = node.get(&sample.narinfo_target()).await;
        assert_eq!(reply.status, 200, "{index}");
        // The first request runs to completion in the background.
        while node.metric(&series(&dead, "errors_total")).await == 0.0 {}
    }
    assert_eq!(dead.requests("").len(), 1);
    assert_eq!(node.metric(&series(&dead, "unavailable")).await, 1.0);
    assert_eq!(node.metric(&series(&second, "unavailable")).await, 0.0);
    let status: NodeStatus = node.api(Method::GET, "status").ok().await;
    assert!(!status.upstreams[0].healthy && status.upstreams[1].healthy);
    assert!(status.upstreams[0].failing_since.is_some());
    let missing = SamplePath::file("missing", b"x");
    assert!(!node.has(&missing).await);
    assert_eq!(dead.requests("").len(), 1);
}

/// The client gets 404 at the deadline, and a late upstream response serves the next request.
#[tokio::test]
async fn a_late_response_serves_the_next_request() {
    let (upstream, sample) = upstream_with(1 << 20, Compression::Xz).await;
    upstream.behaviour("narinfo", &[ResponseBehaviour::DripAfter(0)]);
    let file = "[pull-through]\ndeadline = \"300ms\"\n".to_owned() + &upstream.config("");
    let node = TestNode::with_file(&file, &[]).await;
    assert!(!node.has(&sample).await);
    upstream.open();
    until("the late response is served", async || {
        node.has(&sample).await
    })
    .await;
    assert_eq!(node.download(&sample).await, sample.nar);
    assert_eq!(upstream.requests("narinfo").len(), 1);
}

fn series(upstream: &FakeUpstream, name: &str) -> String {
    let url = upstream.url();
    format!("upstream_{name}{{url=\"{url}\"}}")
}

/// A miss on all upstreams is cached until the path is pushed. Errors are not cached.
#[tokio::test]
async fn a_miss_is_cached_until_the_path_is_pushed() {
    let first = FakeUpstream::start("up-1").await;
    let second = FakeUpstream::start("up-2").await;
    let node = node_behind(&[&first, &second]).await;
    let sample = SamplePath::noise("a", 1 << 20);
    for _ in 0..3 {
        assert!(!node.has(&sample).await);
    }
    assert_eq!(first.requests("narinfo").len(), 1);
    assert_eq!(second.requests("narinfo").len(), 1);
    node.publish("main", &sample).await;
    assert!(node.has(&sample).await);

    let unsure = SamplePath::noise("b", 1 << 20);
    first.behaviour("narinfo", &[ResponseBehaviour::Status(400)]);
    for _ in 0..2 {
        assert!(!node.has(&unsure).await);
    }
    assert_eq!(first.requests(&unsure.hash().to_string()).len(), 2);
}

/// Upstreams of equal priority are asked at once, others only when these do not have it.
#[tokio::test]
async fn a_lower_priority_is_queried_first_and_equal_ones_race() {
    let servers = join_all(["up-1", "up-2", "up-3"].map(FakeUpstream::start)).await;
    let sample = SamplePath::file("a", b"x");
    for server in &servers {
        server.add(&sample, Compression::None);
    }
    servers[1].behaviour("narinfo", &[ResponseBehaviour::Hang]);
    servers[2].put(
        "nix-cache-info",
        b"StoreDir: /nix/store\nPriority: 7\n".to_vec(),
    );
    let ranks = ["priority = 7", "priority = 7", ""];
    let tables = servers.iter().zip(ranks);
    let file: String = tables.map(|(server, rank)| server.config(rank)).collect();
    let node = TestNode::with_file(&format!("{DEADLINE}{file}"), &[]).await;
    loop {
        let status: NodeStatus = node.api(Method::GET, "status").ok().await;
        if status.upstreams[2].priority == 7 {
            break;
        }
        assert_eq!(status.upstreams[2].priority, 40, "until it is fetched");
    }
    assert!(node.has(&sample).await);
    // The slower upstreams were queried too.
    let are_queried = async || {
        servers
            .iter()
            .all(|server| server.requests("narinfo").len() == 1)
    };
    until("all upstreams are queried", are_queried).await;

    let preferred = FakeUpstream::start("up-1").await;
    let other = FakeUpstream::start("up-2").await;
    preferred.add(&sample, Compression::None);
    other.add(&sample, Compression::None);
    let node = node_behind(&[&preferred, &other]).await;
    assert!(node.has(&sample).await);
    assert_eq!(other.requests("narinfo"), []);
}

/// The file hash is checked, but only the signed NAR hash is decisive.
#[tokio::test]
async fn a_wrong_file_hash_is_noted_and_the_right_nar_taken() {
    let (upstream, sample) = upstream_with(1 << 20, Compression::Zstd).await;
    let file = compress(&sample.nar, Compression::Zstd);
    let mut narinfo = upstream.narinfo(&sample, &file, Compression::Zstd);
    narinfo.file_hash = Some(FileHash::of(b"something else"));
    let text = narinfo.print(&StoreDir::default());
    upstream.put(&sample.narinfo_name(), text.into_bytes());
    let node = node_behind(&[&upstream]).await;
    assert_eq!(node.download(&sample).await, sample.nar);
    stored_narinfo(&node, &sample).await;
    assert_eq!(node.metric(&series(&upstream, "errors_total")).await, 1.0);
}

/// A NAR that is here is not fetched for another cache: its path is published there.
#[tokio::test]
async fn a_nar_that_another_cache_has_is_not_fetched_again() {
    let (upstream, sample) = upstream_with(1 << 20, Compression::Xz).await;
    let node = node_behind(&[&upstream]).await;
    node.create_cache("second", true).await;
    assert_eq!(node.download(&sample).await, sample.nar);
    stored_narinfo(&node, &sample).await;
    let narinfo = node.narinfo("second", &sample).await;
    let nar = node.get(&format!("/second/{}", narinfo.url)).await;
    assert_eq!(nar.body, sample.nar);
    assert_eq!(upstream.requests("nar/").len(), 1);
    stored_narinfo_in(&node, "second", &sample).await;
}

#[tokio::test]
async fn redirects_are_followed_and_bounded() {
    let (upstream, sample) = upstream_with(1 << 20, Compression::Xz).await;
    upstream.behaviour(
        "narinfo",
        &[ResponseBehaviour::Redirect, ResponseBehaviour::Serve],
    );
    upstream.behaviour(
        "nar/",
        &[
            ResponseBehaviour::Redirect,
            ResponseBehaviour::Redirect,
            ResponseBehaviour::Serve,
        ],
    );
    let node = node_behind(&[&upstream]).await;
    assert_eq!(node.download(&sample).await, sample.nar);
    let other = SamplePath::noise("b", 1 << 20);
    upstream.add(&other, Compression::Xz);
    upstream.behaviour("narinfo", &[ResponseBehaviour::Redirect]);
    assert!(!node.has(&other).await);
    assert_eq!(upstream.requests(&other.hash().to_string()).len(), 6);
}

/// Lookups in a private cache go upstream only if configured explicitly.
#[tokio::test]
async fn an_upstream_is_queried_for_a_private_cache_only_if_it_names_that_cache() {
    let public = FakeUpstream::start("up-1").await;
    let named = FakeUpstream::start("up-2").await;
    let sample = SamplePath::file("a", b"x");
    public.add(&sample, Compression::None);
    let file = public.config("");
    let node = TestNode::with_file(&file, &[]).await;
    node.create_cache("secret", false).await;
    let target = format!("/secret/{}", sample.narinfo_name());
    let reply = node.request(Method::GET, &target).admin().send().await;
    assert_eq!(reply.status, 404);
    assert_eq!(public.requests("narinfo"), []);

    named.add(&sample, Compression::None);
    let file = named.config("caches = [\"secret\"]");
    let node = TestNode::with_file(&file, &[]).await;
    node.create_cache("secret", false).await;
    let reply = node.request(Method::GET, &target).admin().send().await;
    assert_eq!(reply.status, 200);
    assert_eq!(node.get(&target).await.status, 404, "not without the token");
    assert!(!node.has(&sample).await, "not through another cache");
    let nar = format!("/secret/nar/{}.nar", sample.nar_hash().nix32());
    node.get(&sample.nar_target("")).await.expect(404);
    let reply = node.request(Method::GET, &nar).admin().send().await;
    assert_eq!(reply.body, sample.nar);
}

/// A NAR that does not fit is passed through. A NAR over `store.nar-size-max` is a 404.
#[tokio::test]
async fn a_nar_that_does_not_fit_is_passed_through() {
    let (upstream, sample) = upstream_with(3 << 20, Compression::None).await;
    let file = upstream.config("");
    let small = [("store.size-cap", "2 MiB"), ("store.pack-size", "1 MiB")];
    let node = TestNode::with_file(&file, &small).await;
    assert!(node.has(&sample).await);
    assert!(node.get(&sample.nar_target("")).await.body == sample.nar);
    let request = node.request(Method::GET, &sample.nar_target(""));
    let rest = request.header("Range", "bytes=1000000-").send().await;
    assert!(rest.status == 206 && rest.body == sample.nar[1_000_000..]);
    assert!(upstream.requests("nar/").len() > 1, "nothing is stored");
    let large = [("store.nar-size-max", "2 MiB")];
    let node = TestNode::with_file(&file, &large).await;
    assert!(!node.has(&sample).await);
}

#[tokio::test]
async fn a_stop_ends_downloads() {
    let (upstream, sample) = upstream_with(4 << 20, Compression::None).await;
    upstream.behaviour("nar/", &[ResponseBehaviour::DripAfter(2 << 20)]);
    let flags = [("http.shutdown-timeout", "0s")];
    let mut node = TestNode::with_file(&upstream.config(""), &flags).await;
    node.narinfo("main", &sample).await;
    let _client = node.begin_get(&sample.nar_target(""), 1024).await;
    node.restart().await;
    upstream.open();
    assert_eq!(node.download(&sample).await, sample.nar);
}

#[tokio::test]
async fn an_upstream_that_only_names_a_private_nar_does_not_get_it_served() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = node_behind(&[&upstream]).await;
    let secret = SamplePath::noise("secret", 100_000);
    node.create_cache("vault", false).await;
    node.publish("vault", &secret).await;
    let twin = secret.with_same_nar();
    let narinfo = upstream.narinfo(&twin, &twin.nar, Compression::None);
    let text = narinfo.print(&StoreDir::default());
    upstream.put(&twin.narinfo_name(), text.into_bytes());
    assert!(download_fails(&node, &twin).await);
    assert!(!upstream.requests("nar/").is_empty());
}

#[tokio::test]
async fn build_logs_and_realisations_pass_through() {
    let first = FakeUpstream::start("up-1").await;
    let second = FakeUpstream::start("up-2").await;
    let node = node_behind(&[&first, &second]).await;
    let log = format!("log/{}", store_path("a.drv"));
    second.put(&log, b"built".to_vec());
    assert_eq!(node.get(&format!("/main/{log}")).await.text(), "built");
    first.put(&log, b"built first".to_vec());
    assert_eq!(
        node.get(&format!("/main/{log}")).await.text(),
        "built first"
    );
    // `nix copy` must still upload it.
    node.head(&format!("/main/{log}")).await.expect(404);
    node.create_cache("vault", false).await;
    let private = node.request(Method::GET, &format!("/vault/{log}"));
    private.admin().send().await.expect(404);

    let id = format!("sha256:{}!out", "0".repeat(64));
    let name = format!("realisations/{id}.doi");
    first.put(&name, b"<html>".to_vec());
    node.get(&format!("/main/{name}")).await.expect(404);
    let realisation = json!({ "id": id, "outPath": store_path("a") }).to_string();
    first.put(&name, realisation.clone().into_bytes());
    assert_eq!(node.get(&format!("/main/{name}")).await.text(), realisation);
}

#[tokio::test]
async fn the_build_trace_of_an_upstream_is_not_signed() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = node_behind(&[&upstream]).await;
    let output = SamplePath::file("app", b"contents");
    node.publish("main", &output).await;
    let trace = json!({ "outPath": output.path }).to_string();
    upstream.put(&trace_name(), trace.into_bytes());
    assert!(!is_signed_by_cache(&node, &output).await);
}

#[tokio::test]
async fn the_metrics_name_an_upstream_only_while_it_serves_a_public_cache() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = TestNode::with_file(&upstream.config("caches = [\"main\"]"), &[]).await;
    for is_public in [true, false, true] {
        node.configure(&json!({ "public": is_public })).await;
        let metrics = node.get("/metrics").await.text();
        assert_eq!(metrics.contains(&upstream.url()), is_public);
        assert_eq!(metrics.contains("url=\"private-1\""), !is_public);
    }
}
