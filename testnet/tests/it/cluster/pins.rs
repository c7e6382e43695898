//! Releases by pin.

use testnet::cluster::Cluster;
use testnet::http::Request;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::sys::hash_part;

use crate::cluster::{all_answer, realise};

#[test]
fn a_member_follows_the_pin_that_a_token_moves_and_removes() {
    let cluster = Cluster::on_loopback(2, "");
    let [old, new] = ["release-old", "release-new"].map(|name| random_path(name, 1000));
    let token = cluster[0].issue_token("ci", &["--push", "main", "--pin", "main"]);
    let ci = cluster[0].user_with(&[("ATTIC_NODE_TOKEN", &token)]);
    let release = |path: &str| {
        ci.run_ok(&["pin", "add", "main", "app", path, "--publish", "--keep=3"]);
    };
    let answer = || cluster[1].get("/main/pins/app");
    ci.push(&[&old, &new]).succeeds();
    release(&old);
    release(&new);

    cluster.admit(1, &[]);
    until("the newest release", || answer().text().trim() == new);
    release(&old);
    until("the rollback", || answer().text().trim() == old);
    all_answer(&cluster, &[1], &old, 200);
    realise(&cluster, 1, &[&old]);
    ci.run_ok(&["pin", "rm", "main", "app"]);
    until("the pin to be gone", || answer().status == 404);
}

#[test]
fn the_report_of_a_path_names_only_published_pins_to_a_reader() {
    let node = TestNode::start();
    let path = random_path("release-pinned-twice", 1000);
    node.run_ok(&["push", "main", &path]);
    node.run_ok(&["pin", "add", "main", "app", &path, "--publish"]);
    node.run_ok(&["pin", "add", "main", "hidden", &path]);
    let report = || Request::get(&format!("/_node/v1/caches/main/paths/{}", hash_part(&path)));
    let token = node.issue_token("reader", &["--pull", "main"]);
    assert!(
        node.send(report().token(&token))
            .text()
            .contains(r#""pins":["app"]"#)
    );
    assert!(node.send_as_admin(report()).text().contains("hidden"));
}
