//! Upstreams that return compressed or invalid narinfos.

use attic_node_core::api::Status;
use attic_store::StoreDir;
use attic_store::narinfo::Compression;
use hyper::Method;

use crate::harness::{Sample, TestNode};
use crate::upstream::server::{Server, compress};

#[tokio::test]
async fn narinfos_with_a_content_encoding_are_read() {
    let upstream = Server::start("up-1").await;
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let codings = [
        ("none", Compression::None),
        ("gzip", Compression::Gzip),
        ("br", Compression::Br),
        ("zstd", Compression::Zstd),
        ("xz", Compression::Xz),
    ];
    for (coding, compression) in codings {
        let sample = Sample::file(coding, b"x");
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
    let upstream = Server::start("up-1").await;
    let node = TestNode::with_file(&upstream.config("priority = 1"), &[]).await;
    let (sample, good) = (Sample::file("sample", b"x"), Sample::file("good", b"x"));
    let page = b"<!doctype html>\n<title>Log in</title>\n".to_vec();
    upstream.put(&sample.narinfo_name(), page);
    upstream.add(&good, Compression::Xz);
    let seen = async || {
        let status: Status = node.api(Method::GET, "status").ok().await;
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
