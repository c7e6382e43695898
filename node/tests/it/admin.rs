//! The admin API and the probes.

use attic_node_core::api::{
    CacheView, ErrorBody, GcReply, NodeStatus, PathPage, PinView, RemoveReply, UsageReply,
    VerifyReply,
};
use attic_node_core::sys::clock::unix_now;
use attic_store::{PublicKey, SecretKey, StoreDir, TrustedKeys};
use hyper::Method;
use serde_json::json;

use crate::harness::{SamplePath, TestNode, store_path};

/// Probes need no token, and every series is there from the start.
#[tokio::test]
async fn probes_and_metrics() {
    let node = TestNode::start().await;
    assert_eq!(node.get("/healthz").await.expect(200).text(), "ok\n");
    assert_eq!(node.get("/readyz").await.expect(200).text(), "ready\n");
    for series in [
        "narinfo_hits_total{source=\"local\"}",
        "narinfo_hits_total{source=\"peer\"}",
        "sent_bytes_total{source=\"upstream\"}",
        "narinfo_hits_total{source=\"s3\"}",
        "narinfo_hits_total{source=\"upstream\"}",
        "narinfo_misses_total",
        "nar_sent_bytes_total",
        "push_paths_total",
        "gc_runs_total",
        "push_new_bytes_total",
        "http_requests_total{route=\"nar\",status=\"2xx\"}",
    ] {
        assert_eq!(node.metric(series).await, 0.0, "{series}");
    }
    let sample = SamplePath::noise("sample", 100_000);
    node.publish("main", &sample).await;
    let file_size = node.download(&sample).await.len() as f64;
    let hits = node.metric("narinfo_hits_total{source=\"local\"}").await;
    assert_eq!(hits, 1.0);
    assert!(!node.has(&sample.with_same_nar()).await);
    assert_eq!(node.metric("narinfo_misses_total").await, 1.0);
    assert_eq!(node.metric("nar_sent_bytes_total").await, file_size);
    assert_eq!(node.metric("push_paths_total").await, 1.0);
    let uploads = "http_requests_total{route=\"upload\",status=\"2xx\"}";
    assert_eq!(node.metric(uploads).await, 2.0);
    assert!(node.metric("store_bytes").await > 100_000.0);
    assert!(node.metric("process_resident_memory_bytes").await > 1e6);
}

#[tokio::test]
async fn status_reports_addresses_and_state() {
    let node = TestNode::start().await;
    let status: NodeStatus = node.api(Method::GET, "status").ok().await;
    assert!(status.ready);
    assert_eq!(status.data_dir, node.data_dir().display().to_string());
    assert!(status.addresses.contains(&node.address().to_string()));
    assert!(status.peer_id.starts_with("12D3KooW"));
    assert!(status.connections >= 1);
}

#[tokio::test]
async fn caches_are_created_and_destroyed() {
    let node = TestNode::start().await;
    let sample = SamplePath::file("sample", b"contents");
    let create = json!({ "name": "team", "settings": { "priority": 20, "public": true } });
    let made: CacheView = node.post("caches", &create).await;
    assert_eq!((made.priority, made.public), (20, true));
    let again = node.call(Method::POST, "caches", &create).await;
    let error: ErrorBody = again.json();
    assert_eq!((error.code, error.error.as_str()), (409, "Conflict"));
    let info = node.get("/team/nix-cache-info").await;
    info.expect_text(200, "Priority: 20");
    node.publish("team", &sample).await;
    let narinfo = format!("/team/{}", sample.narinfo_name());
    node.get(&narinfo).await.expect(200);
    let list: Vec<CacheView> = node.api(Method::GET, "caches").ok().await;
    let names: Vec<_> = list.iter().map(|cache| cache.name.as_str()).collect();
    assert_eq!(names, ["main", "team"]);
    let _: CacheView = node.api(Method::DELETE, "caches/team").ok().await;
    node.get(&narinfo).await.expect(404);
    let gone = node.api(Method::GET, "caches/team").send().await;
    let error: ErrorBody = gone.json();
    assert_eq!((error.code, error.error.as_str()), (404, "NoSuchCache"));
    let _: CacheView = node.post("caches", &create).await;
    let reply = node.get(&narinfo).await;
    assert_eq!(reply.status, 404, "a new cache of the old name is empty");
    for name in ["_node", "..", "a/b", "", "a.b"] {
        let create = json!({ "name": name });
        let reply = node.call(Method::POST, "caches", &create).await;
        assert_eq!(reply.status, 400, "{name}");
    }
}

/// The node's own routes are reserved, and the error explains why.
#[tokio::test]
async fn route_names_are_refused_as_cache_names() {
    let node = TestNode::start().await;
    for name in ["healthz", "metrics", "readyz"] {
        assert_eq!(node.get(&format!("/{name}")).await.status, 200, "{name}");
        let create = json!({ "name": name });
        let call = node.api(Method::POST, "caches").json(&create);
        let reply = call.send().await;
        let error: ErrorBody = reply.json();
        let message =
            format!("no cache can be called {name}: /{name} is an address of the node itself");
        assert_eq!((error.code, error.message), (400, message));
    }
    let create = json!({ "name": "healthz-2" });
    let _: CacheView = node.post("caches", &create).await;
}

/// A patch changes what it names, and an unknown field is refused.
#[tokio::test]
async fn patch_changes_only_what_is_sent() {
    let node = TestNode::start().await;
    let mut expected: CacheView = node.api(Method::GET, "caches/main").ok().await;
    expected.priority = 10;
    assert_eq!(node.configure(&json!({ "priority": 10 })).await, expected);
    let patch = async |body| node.call(Method::PATCH, "caches/main", &body).await;
    let unknown = patch(json!({ "prioritty": 1 })).await;
    unknown.expect_text(400, "expected one of");
    let sample = SamplePath::file("sample", b"x");
    node.publish("main", &sample).await;
    patch(json!({"store_dir": "/gnu/store"})).await.expect(409);
    let after: CacheView = node.api(Method::GET, "caches/main").ok().await;
    assert_eq!(after, expected);
}

#[tokio::test]
async fn a_rotation_ends_the_old_key_after_30_days_and_an_import_does_not() {
    let node = TestNode::start().await;
    let before = unix_now();
    let rotated: CacheView = node.api(Method::POST, "caches/main/key/rotate").ok().await;
    let rotated_at = rotated.retiring_keys[0].until - 30 * 24 * 60 * 60;
    assert!((before..=unix_now()).contains(&rotated_at));

    let secret = SecretKey::generate("own-1", [3; 32]).unwrap();
    let import = json!({ "secret_key": secret.to_text() });
    let imported: CacheView = node.post("caches/main/key/import", &import).await;
    assert_eq!(imported.old_public_keys.len(), 2);
    assert_eq!(imported.retiring_keys.len(), 1);
}

#[tokio::test]
async fn a_rotated_key_signs_everything_beside_the_old_one() {
    let sample = SamplePath::file("sample", b"contents");
    let mut node = TestNode::with_path(&sample).await;
    let old: CacheView = node.api(Method::GET, "caches/main").ok().await;
    let new: CacheView = node.api(Method::POST, "caches/main/key/rotate").ok().await;
    assert_eq!(new.old_public_keys, std::slice::from_ref(&old.public_key));
    node.restart().await;
    let info = node.narinfo("main", &sample).await.info;
    assert_eq!(info.signatures.len(), 2);
    let fingerprint = info.fingerprint(&StoreDir::default());
    for key in [&old.public_key, &new.public_key] {
        let keys = TrustedKeys::new([key.parse::<PublicKey>().unwrap()]);
        assert!(keys.verify(&fingerprint, &info.signatures).is_some());
    }
    let imported = SecretKey::generate("own-1", [3; 32]).unwrap();
    let import = json!({ "secret_key": imported.to_text() });
    let view: CacheView = node.post("caches/main/key/import", &import).await;
    assert_eq!(view.public_key, imported.public().to_string());
    assert_eq!(node.narinfo("main", &sample).await.info.signatures.len(), 3);
    let bad = json!({ "secret_key": "own-1:xyz" });
    let reply = node
        .call(Method::POST, "caches/main/key/import", &bad)
        .await;
    assert_eq!(reply.status, 400);
    assert!(!reply.text().contains("xyz"), "secrets are not repeated");
}

#[tokio::test]
async fn one_request_lists_a_closure_and_what_the_cache_lacks_of_it() {
    let node = TestNode::start().await;
    let public = SamplePath::file("public", b"public");
    let library = SamplePath::file("library", b"library").referring_to(&[&public]);
    let program = SamplePath::file("program", b"program").referring_to(&[&library]);
    let other = SamplePath::file("other", b"other");
    for sample in [&library, &program, &other] {
        node.publish("main", sample).await;
    }
    for (closure, mut listed, absent) in [
        (false, vec![program.hash()], vec![]),
        (
            true,
            vec![program.hash(), library.hash()],
            vec![public.hash()],
        ),
    ] {
        let route = format!("caches/main/paths?closure={closure}&of={}", program.hash());
        let page: PathPage = node.api(Method::GET, &route).ok().await;
        let hashes: Vec<_> = page
            .paths
            .iter()
            .map(|view| *view.info.path.hash())
            .collect();
        listed.sort();
        assert_eq!(hashes, listed);
        assert_eq!(page.absent, absent);
    }
}

/// List, remove, and pins that keep their closure.
#[tokio::test]
async fn paths_are_listed_and_removed_unless_pinned() {
    let node = TestNode::start().await;
    let library = SamplePath::file("library", b"library");
    let program = SamplePath::file("program", b"program").referring_to(&[&library]);
    let other = SamplePath::file("other", b"other");
    for sample in [&library, &program, &other] {
        node.publish("main", sample).await;
    }
    let mut listed = Vec::new();
    let mut query = "limit=2".to_owned();
    loop {
        let route = format!("caches/main/paths?{query}");
        let page: PathPage = node.api(Method::GET, &route).ok().await;
        assert!(page.paths.len() <= 2);
        listed.extend(page.paths.into_iter().map(|path| path.info.path));
        let Some(next) = page.next else { break };
        query = format!("limit=2&after={next}");
    }
    let mut expected = [&library, &program, &other].map(|sample| sample.path.clone());
    listed.sort();
    expected.sort();
    assert_eq!(listed, expected, "each once");

    let pin = |method, name: &str| node.api(method, &format!("caches/main/pins/{name}"));
    let body = json!({ "path": program.path });
    let set: PinView = pin(Method::PUT, "app").json(&body).ok().await;
    assert_eq!((set.path, set.keep), (program.path.clone(), 1));
    let pins: Vec<PinView> = node.api(Method::GET, "caches/main/pins").ok().await;
    assert_eq!(pins.len(), 1);
    let absent = store_path("absent");
    let doomed = [library.hash(), other.hash(), *absent.hash()];
    let request = json!({ "paths": doomed, "dry_run": true });
    let dry: RemoveReply = node.post("caches/main/remove", &request).await;
    assert_eq!(dry.removed, std::slice::from_ref(&other.path));
    assert!(node.has(&other).await);
    let request = json!({ "paths": doomed });
    let reply: RemoveReply = node.post("caches/main/remove", &request).await;
    assert_eq!(reply, dry);
    assert_eq!(reply.absent, [*absent.hash()]);
    assert_eq!(&reply.pinned[0].path, &library.path);
    assert_eq!(reply.pinned[0].pin.as_str(), "app");
    assert!(!node.has(&other).await);
    pin(Method::DELETE, "app").send().await.expect(204);
    pin(Method::DELETE, "app").send().await.expect(404);
    let reply: RemoveReply = node.post("caches/main/remove", &request).await;
    assert_eq!(reply.removed, std::slice::from_ref(&library.path));
    for (name, body, status) in [
        (".x", json!({ "path": program.path }), 400),
        ("x", json!({ "path": program.path, "keep": 0 }), 400),
        ("x", json!({ "path": "nonsense" }), 400),
        ("x", json!({ "path": absent }), 404),
    ] {
        let reply = pin(Method::PUT, name).json(&body).send().await;
        assert_eq!(reply.status, status, "{name} {body}");
    }
}

/// A removed path's NAR URLs return 404 and its space is freed.
#[tokio::test]
async fn gc_frees_the_space_of_removed_paths() {
    let mut node = TestNode::start().await;
    let kept = SamplePath::noise("kept", 2_000_000);
    let doomed = SamplePath::noise("doomed", 3_000_000);
    node.publish("main", &kept).await;
    node.publish("main", &doomed).await;
    let doomed_url = node.narinfo("main", &doomed).await.url;
    node.remove(&doomed).await;
    let dry_run = json!({ "dry_run": true, "full": true });
    let dry: GcReply = node.post("gc", &dry_run).await;
    assert!(dry.dry_run);
    let before: UsageReply = node.api(Method::GET, "usage").ok().await;
    assert_eq!(before.caches[0].paths, 1);
    let gc: GcReply = node.post("gc", &json!({ "full": true })).await;
    assert!(gc.freed_bytes > 2_900_000, "{gc:?}");
    let after: UsageReply = node.api(Method::GET, "usage").ok().await;
    assert!(after.store.disk_bytes + 2_900_000 < before.store.disk_bytes);
    let verify: VerifyReply = node.post("verify", &json!({})).await;
    assert_eq!((verify.damaged_records, verify.damaged_nars), (0, 0));
    assert!(dry.freed_bytes.abs_diff(gc.freed_bytes) < gc.freed_bytes / 10);
    assert_eq!(node.metric("gc_runs_total").await, 1.0);
    assert_eq!(node.metric("gc_dropped_nars_total").await, 1.0);
    let freed = node.metric("gc_freed_bytes_total").await;
    assert_eq!(freed, gc.freed_bytes as f64);
    for _ in 0..2 {
        for target in [&doomed_url, &doomed_url.replace(".zst", ""), &doomed.url()] {
            node.get(&format!("/main/{target}")).await.expect(404);
            node.head(&format!("/main/{target}")).await.expect(404);
        }
        node.restart().await;
    }
    node.assert_serves(&kept).await;
}
