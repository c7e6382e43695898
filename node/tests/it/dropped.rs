//! Uploads that rely on a path which the cache has dropped, or that would lift a quarantine.

use attic_node_core::api::inspect::Severity;
use attic_node_core::api::{NodeStatus, PinView};
use hyper::Method;
use serde_json::{Value, json};

use crate::attic_client::upload;
use crate::harness::{SamplePath, TestNode, nar};

/// A node whose cache is local, and one whose cache belongs to a cluster. Both have `paths`.
async fn nodes_with(paths: &[&SamplePath]) -> [TestNode; 2] {
    let flags = [("mesh.listen", "127.0.0.1:0"), ("mesh.mdns", "false")];
    let nodes = [TestNode::with(&flags).await, TestNode::with(&flags).await];
    let init = nodes[1]
        .call(Method::POST, "cluster/init", &json!({}))
        .await;
    init.expect(201);
    for node in &nodes {
        for path in paths {
            node.publish("main", path).await;
        }
    }
    nodes
}

fn library_and_app() -> (SamplePath, SamplePath) {
    let library = SamplePath::file("library", b"library");
    let app = SamplePath::file("app", b"app").referring_to(&[&library]);
    (library, app)
}

async fn force_removal(node: &TestNode, sample: &SamplePath, quarantine: bool) {
    let body = json!({"paths": [sample.hash()], "force": true, "quarantine": quarantine});
    let removed = node.call(Method::POST, "caches/main/remove", &body).await;
    removed.expect(200);
}

async fn missing_for_attic(node: &TestNode, samples: &[&SamplePath]) -> usize {
    let hashes: Vec<_> = samples.iter().map(|sample| sample.hash()).collect();
    let body = json!({"cache": "main", "store_path_hashes": hashes});
    let request = node.request(Method::POST, "/_api/v1/get-missing-paths");
    let reply: Value = request.admin().json(&body).send().await.expect(200).json();
    reply["missing_paths"].as_array().unwrap().len()
}

#[tokio::test(flavor = "multi_thread")]
async fn nix_copy_is_refused_until_it_sends_a_removed_reference_again() {
    let (library, app) = library_and_app();
    let app = app.referring_to(&[&library, &SamplePath::file("never", b"never")]);
    for node in nodes_with(&[&library]).await {
        node.remove(&library).await;
        node.put_nar(&app).await.expect(201);
        node.put_narinfo(&app).await.expect_text(409, "--refresh");
        assert!(!node.has(&app).await);
        node.publish("main", &library).await;
        node.put_narinfo(&app).await.expect(201);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn attics_client_is_refused_only_if_it_was_told_that_the_reference_is_there() {
    let (library, app) = library_and_app();
    for node in nodes_with(&[&library]).await {
        assert_eq!(missing_for_attic(&node, &[&library, &app]).await, 1);
        node.remove(&library).await;
        upload(&node, &app, &app.nar)
            .await
            .expect_text(409, "push again");
        assert!(!node.has(&app).await);
        // This is what `attic push --no-closure` sends.
        assert_eq!(missing_for_attic(&node, &[&app]).await, 1);
        upload(&node, &app, &app.nar).await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_clients_send_a_new_build_of_a_quarantined_path_but_not_the_old_one() {
    let [old, mut new] = [(); 2].map(|()| SamplePath::file("library", b"password"));
    new.nar = nar(b"clean");
    for node in nodes_with(&[&old]).await {
        force_removal(&node, &old, true).await;
        node.put_nar(&old).await.expect(201);
        node.put_narinfo(&old)
            .await
            .expect_text(409, "attic-node push main");
        assert_eq!(missing_for_attic(&node, &[&old]).await, 1);
        upload(&node, &old, &old.nar)
            .await
            .expect_text(409, "is quarantined");
        assert!(!node.has(&old).await);
        node.publish("main", &new).await;
        upload(&node, &old, &old.nar).await.expect(409);
        node.assert_serves(&new).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_the_list_of_pins_name_a_needed_path_until_it_is_back() {
    let (library, app) = library_and_app();
    let release = SamplePath::file("release", b"release").referring_to(&[&app]);
    let full = format!("/nix/store/{}", library.path);
    let gap = async |node: &TestNode| {
        let status: NodeStatus = node.api(Method::GET, "status").ok().await;
        let mut problems = status.problems.into_iter();
        let problem =
            problems.find(|problem| problem.detail.contains(&format!("push main {full}`")));
        assert!(
            problem
                .iter()
                .all(|problem| !problem.remedy.contains("library"))
        );
        let pins: Vec<PinView> = node.api(Method::GET, "caches/main/pins").ok().await;
        let missing = pins.into_iter().find_map(|pin| pin.missing);
        (problem.map(|problem| problem.severity), missing)
    };
    for node in nodes_with(&[&library, &app, &release]).await {
        force_removal(&node, &library, false).await;
        assert_eq!(gap(&node).await, (Some(Severity::Notice), None));
        let pin = json!({"path": release.path});
        let pinned = node
            .call(Method::PUT, "caches/main/pins/release", &pin)
            .await;
        pinned.expect(200);
        assert_eq!(
            gap(&node).await,
            (Some(Severity::Warning), Some(full.clone()))
        );
        node.publish("main", &library).await;
        assert_eq!(gap(&node).await, (None, None));
    }
}
