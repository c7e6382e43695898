//! Node startup and shutdown.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use attic_node_core::node::offline::OfflineStore;
use attic_node_core::node::{Node, StartError};
use attic_node_core::sys::file::FileError;
use attic_node_core::testing::send_over;
use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use crate::harness::{SamplePath, TIMEOUT, TestNode, read_until_closed};

/// A first start makes everything a user needs.
#[tokio::test]
async fn a_first_start_makes_everything_once() {
    let mut node = TestNode::start().await;
    let first = node.running().first_start().cloned().unwrap();
    assert_eq!(first.cache.as_str(), "main");
    assert!(first.public_key.starts_with("main-"), "{first:?}");
    let data = node.data_dir();
    for (file, mode) in [
        ("", 0o700),
        ("admin-token", 0o600),
        ("identity.key", 0o600),
        ("keys/main.key", 0o600),
    ] {
        let metadata = fs::metadata(data.join(file)).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, mode, "{file}");
    }
    let address = fs::read_to_string(data.join("address")).unwrap();
    assert_eq!(address, format!("{}\n", node.address()));
    let secrets = || ["admin-token", "identity.key"].map(|file| fs::read(data.join(file)).unwrap());
    let before = secrets();
    node.stop().await;
    assert!(!data.join("address").exists() && !data.join("node.sock").exists());
    node.boot().await;
    assert!(node.running().first_start().is_none());
    assert_eq!(secrets(), before);
}

#[tokio::test]
async fn a_second_node_in_the_same_directory_is_refused() {
    let node = TestNode::start().await;
    let second = Node::start(node.config()).await;
    let Err(StartError::File(error @ FileError::Locked(_))) = second else {
        panic!("it starts")
    };
    assert!(
        error.to_string().ends_with("is in use by another process"),
        "{error}"
    );
    assert!(matches!(
        OfflineStore::open(&node.config()),
        Err(StartError::File(FileError::Locked(_)))
    ));
    node.get("/healthz").await.expect(200);
}

#[tokio::test]
async fn a_taken_port_is_named() {
    let node = TestNode::start().await;
    let address = node.address().to_string();
    let other = TestNode::start().await;
    let mut config = other.config();
    config.http.listen = node.address();
    drop(other);
    let error = Node::start(config).await.err().unwrap();
    assert_eq!(error.to_string(), format!("listen on {address}"));
}

/// Regression test: a start that failed to bind had created the cache, so no later start reported
/// it.
#[tokio::test]
async fn a_start_that_never_served_is_not_the_first() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut config = TestNode::start().await.config();
    config.data_dir = dir.path().join("data");
    config.http.listen = taken.local_addr().unwrap();
    let failed = Node::start(config.clone()).await.err().unwrap();
    assert!(matches!(failed, StartError::Listen(_)), "{failed}");
    drop(taken);
    for is_first in [true, false] {
        let node = Node::start(config.clone()).await.unwrap();
        let shown = node.first_start().map(|first| first.cache.as_str());
        assert_eq!(shown, is_first.then_some("main"));
        node.shutdown().await.unwrap();
    }
}

/// Nothing that was accepted is cut off by a stop.
#[tokio::test]
async fn a_shutdown_finishes_downloads_and_closes_idle_connections() {
    let sample = SamplePath::noise("sample", 30_000_000);
    let mut node = TestNode::with_path(&sample).await;
    let mut idle = node.begin_get("/healthz", 12).await;
    let mut download = node.begin_get(&sample.nar_target(""), 12).await;
    let address = node.address();
    let stopping = tokio::spawn(async move { node.stop().await });
    let mut rest = Vec::new();
    download.read_to_end(&mut rest).await.unwrap();
    assert!(rest.ends_with(&sample.nar), "the download is whole");
    stopping.await.unwrap();
    let _ = idle.read_to_end(&mut Vec::new()).await;
    assert!(
        TcpStream::connect(address).await.is_err(),
        "nothing listens any more"
    );
}

/// An upload in flight at shutdown completes and survives the restart.
#[tokio::test]
async fn a_shutdown_finishes_an_upload() {
    let mut node = TestNode::start().await;
    let sample = SamplePath::noise("sample", 3_000_000);
    let target = sample.nar_target("");
    let response = across_a_shutdown(&mut node, &format!("PUT {target}"), &sample.nar).await;
    assert!(response.starts_with("HTTP/1.1 201 "), "{response}");
    node.head(&target).await.expect(200);
    node.put_narinfo(&sample).await.expect(201);
}

/// The chunks are uploaded beforehand. Only the commit is in flight.
#[tokio::test]
async fn a_shutdown_finishes_a_commit() {
    let mut node = TestNode::start().await;
    let sample = SamplePath::noise("sample", 3_000_000);
    let (target, body) = crate::push::ready_to_commit(&node, &sample).await;
    let response = across_a_shutdown(&mut node, &format!("POST {target}"), &body).await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    assert!(response.contains("\"status\":\"ok\""), "{response}");
    node.assert_serves(&sample).await;
}

/// Sends half of a body before a shutdown and the rest during it, then starts the node again.
async fn across_a_shutdown(node: &mut TestNode, request: &str, body: &[u8]) -> String {
    let head = format!("{request} HTTP/1.1\r\nExpect: 100-continue");
    let mut stream = node.begin(&head, body.len()).await;
    // Sent when the body is first asked for.
    let mut interim = [0; 25];
    stream.read_exact(&mut interim).await.unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(&body[..body.len() / 2]).await.unwrap();
    let address = node.address();
    let finish = async move {
        while TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
        stream.write_all(&body[body.len() / 2..]).await.unwrap();
        read_until_closed(&mut stream).await
    };
    let ((), response) = tokio::join!(node.stop(), finish);
    node.boot().await;
    response
}

/// A client that never finishes cannot keep the node from stopping.
#[tokio::test]
async fn a_shutdown_is_bounded() {
    let mut node = TestNode::with(&[("http.shutdown-timeout", "200ms")]).await;
    let sample = SamplePath::noise("sample", 30_000_000);
    node.publish("main", &sample).await;
    let _stalled = node.begin_get(&sample.nar_target(""), 12).await;
    timeout(TIMEOUT, node.stop()).await.unwrap();
}

#[tokio::test]
async fn the_unix_socket_serves_without_a_host() {
    let sample = SamplePath::file("sample", b"contents");
    let node = TestNode::with_path(&sample).await;
    let stream = UnixStream::connect(node.data_dir().join("node.sock"))
        .await
        .unwrap();
    let request = Request::get(sample.narinfo_target()).header("host", "anything");
    let reply = send_over(stream, request.body(Full::<Bytes>::default()).unwrap()).await;
    assert_eq!(reply.status, 200);
}

/// A socket left by a killed node does not block the next start.
#[tokio::test]
async fn a_stale_socket_is_replaced() {
    let mut node = TestNode::start().await;
    node.stop().await;
    let path = node.data_dir().join("node.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists());
    node.boot().await;
    UnixStream::connect(path).await.unwrap();
}

#[tokio::test]
async fn the_store_can_be_worked_on_while_no_node_runs() {
    let sample = SamplePath::noise("sample", 300_000);
    let mut node = TestNode::with_path(&sample).await;
    node.stop().await;
    let config = node.config();
    let report = tokio::task::spawn_blocking(move || {
        let offline = OfflineStore::rebuild_index(&config).unwrap();
        offline.gc(true, true).unwrap();
        let report = offline.verify(false, &mut |_| {}).unwrap();
        offline.close().unwrap();
        report
    });
    assert_eq!(report.await.unwrap().damaged_records, 0);
    node.boot().await;
    node.narinfo("main", &sample).await;
}
