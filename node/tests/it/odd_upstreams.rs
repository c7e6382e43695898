//! Upstreams that encode their files, refuse requests or return invalid narinfos.

use std::io::Read;
use std::time::{Duration, Instant};

use attic_node_core::api::NodeStatus;
use attic_node_core::sys::tls::client_config;
use attic_node_core::sys::web::WebClient;
use attic_store::StoreDir;
use attic_store::narinfo::Compression;
use hyper::Method;
use tokio::task::spawn_blocking;

use crate::harness::{SamplePath, TestNode, until};
use crate::upstream::server::{FakeUpstream, ResponseBehaviour, compress};

#[tokio::test]
async fn narinfos_with_a_content_encoding_are_read() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let codings = [
        ("none", Compression::None),
        ("gzip", Compression::Gzip),
        ("br", Compression::Br),
        ("zstd", Compression::Zstd),
        ("xz", Compression::Xz),
    ];
    for (coding, compression) in codings {
        let sample = SamplePath::file(coding, b"x");
        upstream.add(&sample, Compression::Xz);
        let narinfo = upstream.narinfo(&sample, b"", Compression::Xz);
        let text = narinfo.print(&StoreDir::default());
        let encoded = compress(text.as_bytes(), compression);
        upstream.put_encoded(&sample.narinfo_name(), encoded, coding);
        assert_eq!(node.narinfo("main", &sample).await.info, narinfo.info);
    }
}

#[tokio::test]
async fn an_upstream_serving_html_is_unhealthy() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = TestNode::with_file(&upstream.config("priority = 1"), &[]).await;
    let sample = SamplePath::file("sample", b"x");
    let good = SamplePath::file("good", b"x");
    let page = b"<!doctype html>\n<title>Log in</title>\n".to_vec();
    upstream.put(&sample.narinfo_name(), page);
    upstream.add(&good, Compression::Xz);
    let seen = async || {
        let status: NodeStatus = node.api(Method::GET, "status").ok().await;
        status.upstreams.into_iter().next().unwrap()
    };
    assert!(seen().await.healthy);
    node.get(&sample.narinfo_target()).await.expect(404);
    let status = seen().await;
    assert!(!status.healthy && status.failing_since.is_some());
    assert!(status.last_error.unwrap().contains("is not a narinfo"));
    assert_eq!(node.narinfo("main", &good).await.info.path, good.path);
    assert!(seen().await.healthy, "it answers as it should again");
}

/// A server that encodes on the fly would take a range for one of the plain file.
#[tokio::test]
async fn nars_with_a_content_encoding_are_read_from_the_start_after_a_break() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    for (coding, outer, inner) in [
        ("gzip", Compression::Gzip, Compression::None),
        ("br", Compression::Br, Compression::Xz),
        ("zstd", Compression::Zstd, Compression::Zstd),
    ] {
        let sample = SamplePath::noise(coding, 1 << 20);
        upstream.add(&sample, inner);
        let file = compress(&compress(&sample.nar, inner), outer);
        upstream.put_encoded(&format!("nar/{}.file", sample.hash()), file, coding);
        upstream.behaviour(
            "nar/",
            &[
                ResponseBehaviour::CutAfter(300_000),
                ResponseBehaviour::Serve,
            ],
        );
        assert!(node.download(&sample).await == sample.nar, "{coding}");
        let requests = upstream.requests(&format!("nar/{}", sample.hash()));
        let ranges: Vec<_> = requests
            .iter()
            .map(|request| request.range.as_deref())
            .collect();
        assert_eq!(ranges, [None, None], "{coding}");
    }
}

/// The pause that the upstream asks for is longer than the deadline of a lookup.
#[tokio::test]
async fn requests_that_an_upstream_refuses_for_now_are_repeated() {
    let upstream = FakeUpstream::start("up-1").await;
    let sample = SamplePath::file("a", b"x");
    upstream.add(&sample, Compression::Xz);
    let busy = ResponseBehaviour::Status(503);
    let serve = ResponseBehaviour::Serve;
    upstream.behaviour("narinfo", &[busy, ResponseBehaviour::Throttle(3), serve]);
    upstream.behaviour("nar/", &[ResponseBehaviour::Throttle(1), busy, serve]);
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let begun = Instant::now();
    assert_eq!(node.download(&sample).await, sample.nar);
    assert!(begun.elapsed() >= Duration::from_secs(4), "as it asked");
    assert_eq!(upstream.requests(&sample.hash().to_string()).len(), 6);
}

#[tokio::test]
async fn an_upstream_that_keeps_refusing_is_retried_for_one_path_only() {
    let upstream = FakeUpstream::start("up-1").await;
    upstream.behaviour("narinfo", &[ResponseBehaviour::Status(503)]);
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let [first, second] = ["a", "b"].map(|name| SamplePath::file(name, b"x"));
    assert!(!node.has(&first).await && !node.has(&second).await);
    assert!(upstream.requests(&first.hash().to_string()).len() > 1);
    assert_eq!(upstream.requests(&second.hash().to_string()).len(), 1);
}

/// An object store answers 403 for a missing file, but not for `nix-cache-info`.
#[tokio::test]
async fn an_upstream_that_forbids_everything_is_unhealthy() {
    let private = FakeUpstream::start("up-1").await;
    let store = FakeUpstream::start("up-2").await;
    private.behaviour("", &[ResponseBehaviour::Status(403)]);
    store.behaviour("narinfo", &[ResponseBehaviour::Status(403)]);
    store.put("nix-cache-info", b"StoreDir: /nix/store\n".to_vec());
    let file = private.config("priority = 1") + &store.config("priority = 1");
    let node = TestNode::with_file(&file, &[]).await;
    for name in ["a", "b", "c"] {
        assert!(!node.has(&SamplePath::file(name, b"x")).await);
    }
    let status: NodeStatus = node.api(Method::GET, "status").ok().await;
    assert!(!status.upstreams[0].healthy && status.upstreams[1].healthy);
    let mut problems = status.problems.iter();
    assert!(problems.any(|problem| {
        problem.detail.contains("403") && problem.remedy.contains("credentials")
    }));
    assert_eq!(store.requests("nix-cache-info").len(), 1);

    let node = TestNode::with_file(&private.config(""), &[]).await;
    until("it shows without a lookup", async || {
        let status: NodeStatus = node.api(Method::GET, "status").ok().await;
        !status.upstreams[0].healthy
    })
    .await;
}

#[tokio::test]
async fn an_import_undoes_content_encodings_and_outlasts_refusals() {
    let server = FakeUpstream::start("up-1").await;
    let plain = SamplePath::noise("a", 1 << 20).nar;
    server.put_encoded("file", compress(&plain, Compression::Gzip), "gzip");
    let behaviour = [
        ResponseBehaviour::Status(429),
        ResponseBehaviour::CutAfter(9),
        ResponseBehaviour::Serve,
    ];
    server.behaviour("file", &behaviour);
    let web = WebClient::new(client_config(Vec::new()), Default::default());
    let file = web.open(&(server.url() + "file").parse().unwrap());
    let read = spawn_blocking(move || {
        let mut file = file;
        let mut read = Vec::new();
        file.read_to_end(&mut read).map(|_| read)
    });
    assert!(read.await.unwrap().unwrap() == plain);
}
