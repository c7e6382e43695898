//! The right to pin, and published pins.

use attic_node_core::api::{PinView, RemoveReply};
use hyper::Method;
use serde_json::json;

use crate::harness::{SamplePath, TestNode};

async fn pin(node: &TestNode, cache: &str, name: &str, sample: &SamplePath, publish: bool) {
    let body = json!({"path": sample.path, "keep": 3, "publish": publish});
    let route = format!("caches/{cache}/pins/{name}");
    node.call(Method::PUT, &route, &body).await.expect(200);
}

fn line(sample: &SamplePath) -> String {
    format!("/nix/store/{}\n", sample.path)
}

#[tokio::test]
async fn a_pin_resolves_to_its_newest_revision_only_if_that_is_published() {
    let [old, new] = ["old", "new"].map(|name| SamplePath::file(name, name.as_bytes()));
    let mut node = TestNode::with_path(&old).await;
    node.publish("main", &new).await;
    let target = "/main/pins/app";
    let absent = node.get(target).await.expect(404);
    assert_eq!(absent.header("cache-control"), "no-store");

    let mut etag = "\"none\"".to_owned();
    for sample in [&old, &new, &old] {
        pin(&node, "main", "app", sample, true).await;
        let reply = node.get_with(target, "if-none-match", &etag).await;
        assert_eq!(reply.text(), line(sample));
        assert_eq!(reply.header("cache-control"), "public, no-cache");
        etag = reply.header("etag").to_owned();
    }
    node.restart().await;
    node.get_with(target, "if-none-match", &etag)
        .await
        .expect(304);

    pin(&node, "main", "app", &new, false).await;
    assert_eq!(node.get(target).await.expect(404).text(), absent.text());
}

#[tokio::test]
async fn a_private_cache_shows_only_published_pins_and_only_to_its_readers() {
    let sample = SamplePath::file("app", b"contents");
    let node = TestNode::start().await;
    node.create_cache("team", false).await;
    node.publish("team", &sample).await;
    pin(&node, "team", "app", &sample, true).await;
    pin(&node, "team", "hidden", &sample, false).await;
    let reader = node.issue(json!({"team": {"r": 1, "pin": 1}})).await.token;
    let pinner = node.issue(json!({"team": {"pin": 1}})).await.token;
    let get = |target: &str, token: &str| node.request(Method::GET, target).token(token);

    let reply = get("/team/pins/app", &reader).send().await;
    assert_eq!(reply.text(), line(&sample));
    assert_eq!(reply.header("cache-control"), "private, no-cache");
    get("/team/pins/hidden", &reader).send().await.expect(404);
    get("/team/pins/app", &pinner).send().await.expect(404);
    node.get("/team/pins/app").await.expect(404);
    for (token, visible) in [(&reader, vec!["app"]), (&pinner, vec![])] {
        let pins: Vec<PinView> = get("/_node/v1/caches/team/pins", token).ok().await;
        let names: Vec<_> = pins.iter().map(|pin| pin.name.as_str()).collect();
        assert_eq!(names, visible);
    }
}

#[tokio::test]
async fn a_removal_names_the_pin_in_its_way_only_to_those_who_may_see_it() {
    let sample = SamplePath::file("app", b"contents");
    let node = TestNode::with_path(&sample).await;
    let remover = node.issue(json!({"main": {"d": 1}})).await.token;
    let removal = json!({"paths": [sample.path.hash()]});
    let pin_for = async |token: &str| {
        let call = node.request(Method::POST, "/_node/v1/caches/main/remove");
        let mut reply: RemoveReply = call.token(token).json(&removal).ok().await;
        reply.pinned.remove(0).pin
    };
    pin(&node, "main", "app", &sample, false).await;
    assert_eq!(pin_for(&remover).await, "");
    assert_eq!(pin_for(node.token()).await, "app");
    pin(&node, "main", "app", &sample, true).await;
    assert_eq!(pin_for(&remover).await, "app");
}

#[tokio::test]
async fn a_pin_does_not_resolve_while_its_path_is_removed() {
    for is_shared in [false, true] {
        let sample = SamplePath::file("app", b"contents");
        let node = TestNode::with(&[("mesh.listen", "127.0.0.1:0"), ("mesh.mdns", "false")]).await;
        node.publish("main", &sample).await;
        if is_shared {
            node.call(Method::POST, "cluster/init", &json!({}))
                .await
                .expect(201);
        }
        pin(&node, "main", "app", &sample, true).await;
        assert_eq!(node.get("/main/pins/app").await.text(), line(&sample));
        let removal = json!({"paths": [sample.path.hash()], "force": true, "quarantine": true});
        node.call(Method::POST, "caches/main/remove", &removal)
            .await
            .expect(200);
        node.get("/main/pins/app").await.expect(404);
    }
}

#[tokio::test]
async fn no_other_right_allows_pinning() {
    let sample = SamplePath::file("app", b"contents");
    let node = TestNode::with_path(&sample).await;
    let others = json!({"r": 1, "w": 1, "d": 1, "cc": 1, "cr": 1, "cq": 1, "cd": 1});
    let body = json!({"path": sample.path});
    for (rights, set, removed) in [
        (json!({"*": others}), 403, 403),
        (json!({"team": {"pin": 1}}), 403, 403),
        (json!({"main": {"pin": 1}}), 200, 204),
    ] {
        let token = node.issue(rights).await.token;
        let call = |method| {
            node.request(method, "/_node/v1/caches/main/pins/app")
                .token(&token)
        };
        call(Method::PUT).json(&body).send().await.expect(set);
        call(Method::DELETE).send().await.expect(removed);
    }
}
