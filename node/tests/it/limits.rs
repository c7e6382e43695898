//! Tests the HTTP server's limits with clients that are slow, greedy or broken.

use std::time::Duration;

use futures::future::select_all;
use hyper::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{SamplePath, TIMEOUT, TestNode, read_until_closed, store_path, until};

#[tokio::test]
async fn a_slowly_sent_request_head_times_out() {
    let node = TestNode::with(&[("http.header-timeout", "200ms")]).await;
    let mut silent = TcpStream::connect(node.address()).await.unwrap();
    let mut dripping = TcpStream::connect(node.address()).await.unwrap();
    let drip = async {
        let head = b"GET /main/nix-cache-info HTTP/1.1\r\nHost: localhost\r\nX: ";
        for byte in head.iter().cycle() {
            if dripping.write_all(&[*byte]).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, drip).await.expect("the node closes");
    assert_eq!(read_until_closed(&mut silent).await, "");
    node.get("/main/nix-cache-info").await.expect(200);
}

#[tokio::test]
async fn an_idle_connection_is_closed_and_a_kept_one_is_not() {
    let node = TestNode::with(&[("http.idle-timeout", "300ms")]).await;
    let mut stream = TcpStream::connect(node.address()).await.unwrap();
    let request = b"GET /main/nix-cache-info HTTP/1.1\r\nHost: localhost\r\n\r\n";
    for _ in 0..3 {
        stream.write_all(request).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"Priority: 30\n") {
            let read = stream.read_buf(&mut response).await.unwrap();
            assert_ne!(read, 0, "the node closed a connection that is in use");
        }
    }
    read_until_closed(&mut stream).await;
}

#[tokio::test]
async fn a_stalled_body_returns_408() {
    let node = TestNode::with(&[("http.body-idle-timeout", "200ms")]).await;
    let sample = SamplePath::noise("sample", 1_000_000);
    let mut stalled = Vec::new();
    for _ in 0..50 {
        stalled.push(node.begin_upload(&sample, 1000).await);
    }
    node.get("/main/nix-cache-info").await.expect(200);
    for mut stream in stalled {
        assert!(
            read_until_closed(&mut stream)
                .await
                .starts_with("HTTP/1.1 408 ")
        );
    }
    node.head(&sample.nar_target("")).await.expect(404);
}

/// A client that stops reading is dropped and its response is released.
#[tokio::test]
async fn a_client_that_takes_no_bytes_is_dropped() {
    let node = TestNode::with(&[("http.send-idle-timeout", "300ms")]).await;
    let sample = SamplePath::noise("sample", 40_000_000);
    node.publish("main", &sample).await;
    let mut stream = node.begin_get(&sample.nar_target(".zst"), 12).await;
    // The metrics request itself uses one connection.
    let is_dropped = async || node.metric("connections").await <= 1.0;
    until("the node drops the client", is_dropped).await;
    let rest = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
    let received = rest.expect("the node closes the connection");
    assert!(received.is_err() || received.unwrap() < 40_000_000);
}

#[tokio::test]
async fn at_the_limit_the_longest_idle_connection_is_closed() {
    let node = TestNode::with(&[("http.connections-max", "4")]).await;
    let park = || node.begin_get("/main/nix-cache-info", 12);
    let mut parked = [park().await, park().await, park().await, park().await];
    for _ in 0..8 {
        node.get("/main/nix-cache-info").await.expect(200);
    }
    assert_eq!(node.metric("connections_refused_total").await, 0.0);
    select_all(
        parked
            .iter_mut()
            .map(|stream| Box::pin(read_until_closed(stream))),
    )
    .await;
}

#[tokio::test]
async fn a_thousand_open_connections_do_no_harm() {
    let node = TestNode::start().await;
    let mut open = Vec::new();
    for sent in ["GET /main/nix-cache-info HTTP/1.1\r\nHo", ""].repeat(500) {
        open.push(node.connect(sent).await);
    }
    node.get("/main/nix-cache-info").await.expect(200);
    drop(open);
}

#[tokio::test]
async fn heads_and_paths_are_bounded() {
    let node = TestNode::start().await;
    for len in [4 << 10, 40 << 10, 200 << 10] {
        for name in ["a".repeat(len), "a/".repeat(len / 2)] {
            let request = format!(
                "GET /main/{name} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
            );
            let response = node.send_raw(&request).await;
            let status = response.split(' ').nth(1).unwrap_or("closed");
            assert!(
                matches!(status, "404" | "414" | "431" | "closed"),
                "{len}: {status}"
            );
        }
    }
    let long = format!("X: {}\r\n", "a".repeat(1 << 20));
    for headers in [long, "X: y\r\n".repeat(1000)] {
        let request = format!("GET / HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        let response = node.send_raw(&request).await;
        let is_refused = response.is_empty() || response.starts_with("HTTP/1.1 431");
        assert!(is_refused, "{response}");
    }
    node.get("/main/nix-cache-info").await.expect(200);
}

#[tokio::test]
async fn ambiguous_requests_are_refused() {
    let node = TestNode::start().await;
    let rows = [
        "GET /main/nix-cache-info HTTP/1.1\r\n\r\n",
        "GET /main/nix-cache-info HTTP/1.1\r\nHost: localhost\r\nHost: evil.example\r\n\r\n",
        "PUT /main/x HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello",
        "PUT /main/x HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked, identity\r\n\r\nhello",
        "PUT /main/x HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n",
        "nonsense\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "\u{16}\u{3}\u{1}\u{2}\u{0}",
    ];
    for request in rows {
        let mut stream = node.connect(request).await;
        stream.shutdown().await.unwrap();
        let response = read_until_closed(&mut stream).await;
        let first = response.lines().next().unwrap_or("closed");
        assert!(
            first == "closed" || first.contains(" 400 "),
            "{request:?}: {first}"
        );
    }
}

/// With conflicting framing headers, trailing bytes are not parsed as another request.
#[tokio::test]
async fn a_smuggled_request_gets_no_response() {
    let node = TestNode::start().await;
    let request = format!(
        "PUT /main/x HTTP/1.1\r\nHost: localhost\r\nAuthorization: {}\r\nContent-Length: 5\r\n\
         Transfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n",
        node.bearer()
    );
    let responses = node.send_raw(&request).await;
    // The close may overtake the only response.
    assert!(responses.matches("HTTP/1.1").count() <= 1, "{responses}");
    assert!(
        responses.is_empty() || responses.contains("connection: close"),
        "{responses}"
    );
}

#[tokio::test]
async fn old_and_pipelining_clients_are_served() {
    let node = TestNode::start().await;
    let old = node
        .send_raw("GET /main/nix-cache-info HTTP/1.0\r\n\r\n")
        .await;
    assert!(
        old.starts_with("HTTP/1.0 200 ") && old.contains("Priority: 30"),
        "{old}"
    );
    let absent = format!("/main/{}.narinfo", store_path("absent").hash());
    let one = |method: &str, target: &str, close: &str| {
        format!("{method} {target} HTTP/1.1\r\nHost: localhost\r\n{close}\r\n")
    };
    let batch = one("GET", "/main/nix-cache-info", "")
        + &one("HEAD", &absent, "")
        + &one("GET", &absent, "")
        + &one("GET", "/main/nix-cache-info", "Connection: close\r\n");
    let responses = node.send_raw(&batch).await;
    let statuses: Vec<_> = responses
        .split("HTTP/1.1 ")
        .skip(1)
        .map(|response| &response[..3])
        .collect();
    assert_eq!(statuses, ["200", "404", "404", "200"], "{responses}");
}

#[tokio::test]
async fn admin_bodies_are_bounded() {
    let node = TestNode::start().await;
    let create = || node.api(Method::POST, "caches");
    create().body(vec![b' '; 2 << 20]).send().await.expect(413);
    let reply = create().body("{\"name\":\"x\",\"colour\":1}").send().await;
    reply.expect_text(400, "unknown field `colour`");
}
