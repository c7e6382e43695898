//! Access control, and that denials leak nothing.

use attic_node_core::api::inspect::NodeSummary;
use attic_node_core::api::{CacheView, NodeStatus};
use hyper::Method;

use crate::harness::{SamplePath, TestNode, store_path};

/// A node with a private cache that holds a path.
async fn node_with_private(sample: &SamplePath) -> TestNode {
    let node = TestNode::start().await;
    node.create_cache("private", false).await;
    node.publish("private", sample).await;
    node
}

/// A private cache looks like one that does not exist, whatever is asked of it.
#[tokio::test]
async fn denials_are_identical() {
    let sample = SamplePath::file("sample", b"contents");
    let node = node_with_private(&sample).await;
    let absent = store_path("absent");
    let objects = [
        "nix-cache-info".to_owned(),
        sample.narinfo_name(),
        sample.url(),
        format!("{}.narinfo", absent.hash()),
        format!("{}.ls", sample.hash()),
        format!("nar/{}.nar.zst", sample.nar_hash().nix32()),
        format!("nar/{}.nar", "0".repeat(52)),
        format!("log/{}", store_path("a.drv")),
        "nonsense".to_owned(),
    ];
    for (method, status) in [
        (Method::GET, 404),
        (Method::HEAD, 404),
        (Method::DELETE, 405),
    ] {
        for object in &objects {
            let request = |cache: &str| node.request(method.clone(), &format!("/{cache}/{object}"));
            let expected = request("absent").send().await.expect(status).without_date();
            let stranger = |cache| request(cache).token("wrong");
            for call in [request("private"), stranger("private"), stranger("absent")] {
                assert_eq!(call.send().await.without_date(), expected, "{object}");
            }
        }
    }
    let narinfo = format!("/private/{}", sample.narinfo_name());
    // Twice, to check that private responses are not cached.
    for _ in 0..2 {
        let reply = node.request(Method::GET, &narinfo).admin().send().await;
        assert_eq!(reply.status, 200);
        assert_eq!(reply.header("cache-control"), "private, no-cache");
        node.get(&narinfo).await.expect(404);
    }
    assert!(!node.has(&sample).await, "another cache does not have it");
}

/// Responses from a public cache carry attic's visibility header.
#[tokio::test]
async fn responses_show_that_a_cache_is_public() {
    let sample = SamplePath::file("sample", b"contents");
    let node = node_with_private(&sample).await;
    node.publish("main", &sample).await;
    let nar = format!("nar/{}.nar.zst", sample.nar_hash().nix32());
    let narinfo = sample.narinfo_name();
    // The second narinfo response is cached.
    for object in ["nix-cache-info", &narinfo, &narinfo, &nar] {
        let request = |cache: &str| node.request(Method::GET, &format!("/{cache}/{object}"));
        for (call, visibility) in [
            (request("main"), "public"),
            (request("private").admin(), ""),
        ] {
            let reply = call.send().await.expect(200);
            let shown = reply.header("x-attic-cache-visibility");
            assert_eq!(shown, visibility, "{object}");
        }
    }
}

/// The hash of a private cache's NAR does not open it through a public cache.
#[tokio::test]
async fn a_hash_grants_no_access_to_another_caches_nar() {
    let secret = SamplePath::noise("secret", 300_000);
    let shared = SamplePath::noise("shared", 300_000);
    let node = node_with_private(&secret).await;
    node.publish("private", &shared).await;
    node.publish("main", &shared).await;
    for suffix in [".zst", ""] {
        for (sample, status) in [(&secret, 404), (&shared, 200)] {
            node.get(&sample.nar_target(suffix)).await.expect(status);
            node.head(&sample.nar_target(suffix)).await.expect(status);
        }
        let own = secret.nar_target(suffix).replace("/main/", "/private/");
        let own = node.request(Method::GET, &own).admin();
        own.send().await.expect(200);
    }
    let put = node.put_narinfo(&secret).await;
    assert_eq!(put.status, 400, "nor does it put it into one");
}

/// A NAR can be read through a cache as long as a path there has it, and no longer, though its
/// bytes stay until they are collected.
#[tokio::test]
async fn a_nar_is_shown_only_while_a_path_of_the_cache_has_it() {
    let secret = SamplePath::noise("secret", 300_000);
    let mut node = node_with_private(&secret).await;
    let gone = SamplePath::noise("gone", 300_000);
    node.publish("main", &gone).await;
    let twin = gone.with_same_nar();
    node.publish("main", &twin).await;
    node.remove(&gone).await;
    assert_eq!(statuses(&node, &gone).await, [200; 5], "its twin has it");
    node.remove(&twin).await;
    // From here on all caches are public, which changes nothing.
    let _: CacheView = node.api(Method::DELETE, "caches/private").ok().await;
    for _ in 0..2 {
        for sample in [&secret, &gone] {
            assert_eq!(statuses(&node, sample).await, [404; 5]);
        }
        node.restart().await;
    }
    node.publish("main", &gone).await;
    assert_eq!(statuses(&node, &gone).await, [200; 5]);
}

/// The statuses for each URL of a NAR in `main`.
async fn statuses(node: &TestNode, sample: &SamplePath) -> [u16; 5] {
    let zstd = sample.nar_target(".zst");
    let plain = sample.nar_target("");
    let replies = [
        node.get(&zstd).await,
        node.head(&zstd).await,
        node.get(&plain).await,
        node.head(&plain).await,
        node.get(&format!("/main/{}", sample.url())).await,
    ];
    replies.map(|reply| reply.status.as_u16())
}

/// A wrong, stale or malformed token reads a public cache like an anonymous client.
#[tokio::test]
async fn a_bad_token_does_not_spoil_reading_a_public_cache() {
    let sample = SamplePath::file("sample", b"contents");
    let node = TestNode::with_path(&sample).await;
    let absent = format!("/main/{}.narinfo", store_path("absent").hash());
    let rows = [
        ("/main/nix-cache-info".to_owned(), 200),
        (sample.narinfo_target(), 200),
        (format!("/main/{}.ls", sample.hash()), 200),
        (sample.nar_target(".zst"), 200),
        (absent, 404),
    ];
    for (target, status) in rows {
        for token in ["Bearer wrong", "Basic ###", "Basic Og==", "Negotiate x", ""] {
            let reply = node.get_with(&target, "authorization", token).await;
            assert_eq!(reply.status, status, "{target} with {token:?}");
        }
    }
}

/// Writing is refused before anything is looked up.
#[tokio::test]
async fn writes_are_refused_alike_for_present_and_absent() {
    let sample = SamplePath::file("sample", b"contents");
    let node = node_with_private(&sample).await;
    let targets = [
        format!("/private/{}", sample.narinfo_name()),
        format!("/private/{}", sample.url()),
        sample.narinfo_target(),
        format!("/absent/{}", sample.url()),
        "/main/nix-cache-info".to_owned(),
        "/nonsense".to_owned(),
    ];
    let put = |target: &str| node.request(Method::PUT, target).body("x");
    let anonymous = put("/x/y").send().await.expect(401).without_date();
    let stranger = put("/x/y").token("wrong").send().await;
    let stranger = stranger.expect(403).without_date();
    let challenge = anonymous.header("www-authenticate");
    assert_eq!(challenge, "Basic realm=\"attic-node\"");
    for target in targets {
        assert_eq!(
            put(&target).send().await.without_date(),
            anonymous,
            "{target}"
        );
        let reply = put(&target).token("wrong").send().await;
        assert_eq!(reply.without_date(), stranger, "{target}");
    }

    let target = sample.nar_target("");
    let upload = |authorization: &str| {
        let call = node.request(Method::PUT, &target).body(sample.nar.clone());
        call.header("authorization", authorization).send()
    };
    let token = node.token();
    for wrong in [
        "Bearer ",
        "Basic ###",
        &basic("", "wrong"),
        &basic(token, ""),
        token,
    ] {
        let status = upload(wrong).await.status;
        assert!(status == 401 || status == 403, "{wrong}: {status}");
        node.get(&target).await.expect(404);
    }
    upload(&basic("anyone", token)).await.expect(201);
}

fn basic(user: &str, password: &str) -> String {
    let credentials = data_encoding::BASE64.encode(format!("{user}:{password}").as_bytes());
    format!("Basic {credentials}")
}

#[tokio::test]
async fn the_admin_api_is_closed_to_strangers() {
    let node = TestNode::start().await;
    let routes = [
        ("GET", "status"),
        ("GET", "caches"),
        ("POST", "caches"),
        ("GET", "caches/absent"),
        ("PATCH", "caches/main"),
        ("DELETE", "caches/main"),
        ("POST", "caches/main/key/import"),
        ("POST", "caches/main/key/rotate"),
        ("GET", "caches/main/paths"),
        ("POST", "caches/main/remove"),
        ("GET", "caches/main/pins"),
        ("PUT", "caches/main/pins/x"),
        ("DELETE", "caches/main/pins/x"),
        ("GET", "usage"),
        ("POST", "gc"),
        ("POST", "verify"),
        ("POST", "push"),
        ("GET", "no-such-route"),
        ("GET", "push/x/missing"),
    ];
    for (method, route) in routes {
        let target = format!("/_node/v1/{route}");
        let call = || node.request(method.parse().unwrap(), &target).body("");
        assert_eq!(call().send().await.status, 401, "{method} {route}");
        let wrong = call().token("wrong").send().await;
        assert_eq!(wrong.status, 403, "{method} {route}");
    }
    let basic = basic("any", node.token());
    let status = node.get_with("/_node/v1/status", "authorization", &basic);
    status.await.expect(200);
}

#[tokio::test]
async fn the_root_page_describes_the_node_and_names_no_cache() {
    let node = node_with_private(&SamplePath::file("sample", b"contents")).await;
    let reply = node.get("/").await.expect(200);
    assert_eq!(reply.header("content-type"), "text/plain; charset=utf-8");
    let text = reply.text();
    assert!(text.contains("attic-node use CACHE"), "{text}");
    assert!(
        !text.contains("main") && !text.contains("private"),
        "{text}"
    );
    let head = node.head("/").await;
    assert_eq!((head.status.as_u16(), head.body.len()), (200, 0));
    node.request(Method::PUT, "/").send().await.expect(405);
}

#[tokio::test]
async fn through_a_proxy_main_needs_a_token_and_is_not_cacheable() {
    let sample = SamplePath::file("sample", b"contents");
    let node = TestNode::with_path(&sample).await;
    node.create_cache("open", true).await;
    let narinfo = sample.narinfo_target();
    // The node keeps the narinfo in memory from now on.
    node.get(&narinfo).await.expect(200);
    let proxied = |target: &str| node.request(Method::GET, target).host("192.0.2.1");
    let nar = format!("/main/nar/{}.nar.zst", sample.nar_hash().nix32());
    for target in ["/main/nix-cache-info", &narinfo, &nar] {
        proxied(target).send().await.expect(404);
        let reply = proxied(target).admin().send().await.expect(200);
        assert_eq!(reply.header("cache-control"), "private, no-cache");
        assert_eq!(reply.header("x-attic-cache-visibility"), "");
    }
    for target in ["/_node/v1/caches/main", "/_api/v1/cache-config/main"] {
        proxied(target).send().await.expect(401);
    }
    proxied("/open/nix-cache-info").send().await.expect(200);
    let about: NodeSummary = proxied("/_node/v1/about").ok().await;
    let listed: Vec<&str> = about
        .caches
        .iter()
        .map(|cache| cache.view.name.as_str())
        .collect();
    assert_eq!(listed, ["open"]);
    let view: CacheView = proxied("/_node/v1/caches/main").admin().ok().await;
    assert!(view.public && view.needs_token);

    let status: NodeStatus = node.api(Method::GET, "status").ok().await;
    let mut problems = status.problems.iter();
    let refused = problems.find(|problem| problem.title.contains("lack of a token: 3 "));
    assert!(refused.unwrap().remedy.ends_with(PUBLIC_MAIN));
}

#[tokio::test]
async fn the_configuration_opens_main_to_a_proxy() {
    let node = TestNode::with_file(PUBLIC_MAIN, &[]).await;
    let reply = node.get_with("/main/nix-cache-info", "x-forwarded-for", "192.0.2.7");
    reply.await.expect(200);
}

const PUBLIC_MAIN: &str = "[[cache]]\nname = \"main\"\npublic = true";

#[tokio::test]
async fn foreign_hosts_are_refused() {
    let node = TestNode::with_file(PUBLIC_MAIN, &[("http.allowed-hosts", "cache.lan")]).await;
    let sample = SamplePath::file("sample", b"contents");
    node.publish("main", &sample).await;
    let narinfo = sample.narinfo_target();
    node.get(&narinfo).await;
    for target in [
        "/main/nix-cache-info",
        narinfo.as_str(),
        "/healthz",
        "/metrics",
        "/_node/v1/status",
    ] {
        for host in [
            "evil.example",
            "evil.example:7745",
            "127.0.0.1.evil.example",
            "cache.lan.evil.example",
            "",
        ] {
            let reply = node.request(Method::GET, target).host(host).send().await;
            assert_eq!(reply.status, 421, "{target} {host}");
            assert_eq!(reply.header("access-control-allow-origin"), "");
        }
    }
    for host in [
        "127.0.0.1:7745",
        "[::1]",
        "localhost:1",
        "cache.lan",
        "10.0.0.1",
    ] {
        let reply = node.request(Method::GET, &narinfo).host(host).send().await;
        assert_eq!(reply.status, 200, "{host}");
    }
    let absolute =
        "GET http://evil.example/main/nix-cache-info HTTP/1.1\r\nHost: localhost\r\n\r\n";
    assert!(node.send_raw(absolute).await.starts_with("HTTP/1.1 421 "));
    let absolute = "GET http://localhost/main/nix-cache-info HTTP/1.1\r\nHost: localhost\r\n\
                    Connection: close\r\n\r\n";
    assert!(node.send_raw(absolute).await.starts_with("HTTP/1.1 200 "));
}

#[tokio::test]
async fn other_methods_are_refused_and_change_nothing() {
    let sample = SamplePath::file("sample", b"contents");
    let node = TestNode::with_path(&sample).await;
    let target = sample.narinfo_target();
    let before = node.get(&target).await.expect(200);
    for method in [
        "POST", "DELETE", "PATCH", "OPTIONS", "TRACE", "MOVE", "PROPFIND", "get",
    ] {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let reply = node.request(method.clone(), &target).admin().send().await;
        assert_eq!(reply.status, 405, "{method}");
        assert_eq!(reply.header("allow"), "GET, HEAD, PUT");
        for target in [target.as_str(), "/main/nix-cache-info", "/main", "/"] {
            let reply = node.request(method.clone(), target).admin().send().await;
            let is_health_check = method == Method::OPTIONS && target == "/";
            assert_eq!(
                reply.status.is_client_error(),
                !is_health_check,
                "{method} {target}"
            );
            assert_eq!(reply.header("access-control-allow-origin"), "");
        }
    }
    assert_eq!(node.get(&target).await.body, before.body);
}

/// Nothing of a target reaches the disk.
#[tokio::test]
async fn path_traversal_returns_404() {
    let node = TestNode::start().await;
    let targets = [
        "/../admin-token",
        "/main/../../admin-token",
        "/main/nar/../../../admin-token",
        "/main/nar/..%2f..%2f..%2fadmin-token",
        "/main/nar/%2e%2e/%2e%2e/admin-token",
        "/main/%2e%2e/%2e%2e/admin-token",
        "/main/..\\..\\admin-token",
        "/main/log/../../../admin-token",
        "/main/log/..%2f..%2fadmin-token",
        "/main/log/%2e%2e%2f%2e%2e%2fadmin-token",
        "/main/realisations/../../admin-token",
        "/main/build-trace-v2/../../admin-token",
        "/main/debuginfo/../../admin-token",
        "/..%2fmain/nix-cache-info",
        "/%2e%2e/main/nix-cache-info",
        "/main%00/nix-cache-info",
        "/main/nix-cache-info%00",
        "/main//etc/passwd",
        "//etc/passwd",
        "/main/./nix-cache-info",
        "/main/../keys/main.key",
        "/main/..%2fadmin-token",
        "/main/..%252f..%252fetc/passwd",
        "/main/....//....//etc/passwd",
        "/main/nar/%2fetc%2fpasswd",
        "/main/nar//etc/passwd",
        "/main/%00.narinfo",
        "/main/.",
        "/main/..",
        "/%00",
        "/.env",
        "http://localhost/main/../../admin-token",
        "/main/.git/config",
        "/.well-known/x",
        "/main/",
        "/main",
    ];
    for target in targets {
        let raw = format!("GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let response = node.send_raw(&raw).await;
        let status = response.split(' ').nth(1).unwrap_or_default();
        assert!(matches!(status, "404" | "400"), "{target}: {response}");
        assert!(!response.contains("passwd"), "{target} is reflected");
    }

    let key = std::fs::read_to_string(node.data_dir().join("keys/main.key")).unwrap();
    let data_dir = node.data_dir().display().to_string();
    let upload = format!(
        "Authorization: {}\r\nContent-Length: 1\r\n\r\nx",
        node.bearer()
    );
    let outside_caches = [
        "/_node/v1/../../admin-token",
        "/_node/v1/caches/..%2f..%2fadmin-token",
        "file:///etc/passwd",
    ];
    for target in targets.into_iter().chain(outside_caches) {
        for (method, rest) in [("GET", "\r\n"), ("HEAD", "\r\n"), ("PUT", &upload)] {
            let head = format!("{method} {target} HTTP/1.1\r\nHost: localhost\r\n");
            let request = format!("{head}Connection: close\r\n{rest}");
            let response = node.send_raw(&request).await;
            let is_refused = response.is_empty() || response.starts_with("HTTP/1.1 4");
            assert!(is_refused, "{method} {target}: {response}");
            for secret in [node.token(), key.trim(), &data_dir, "root:"] {
                assert!(!response.contains(secret), "{method} {target}: {response}");
            }
        }
    }
}
