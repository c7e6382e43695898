//! Tests that any member can report who has a path, why it is kept, and when it expires.

use serde_json::{Value, json};
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use crate::support::json_lines;

/// A library, two programs that refer to it, and a system that refers to the first program.
fn publish_paths(node: &TestNode, cache: &str) -> [SyntheticUpload; 4] {
    let mut seed = TestRng::for_test("keeping");
    let mut publish = |name, references: &[&SyntheticUpload]| {
        let mut path = SyntheticUpload::random(&mut seed, name, 1000);
        path.references = references.iter().map(|path| path.base_name()).collect();
        path.references.push(path.base_name());
        path.references.sort();
        node.publish(cache, &path);
        path
    };
    let library = publish("library", &[]);
    let editor = publish("editor", &[&library]);
    let viewer = publish("viewer", &[&library]);
    let system = publish("system", &[&editor]);
    [library, editor, viewer, system]
}

/// A server with the paths, and a laptop that stores none.
fn office() -> (ProcessCluster, [SyntheticUpload; 4]) {
    let cluster = ProcessCluster::on_loopback(2, "[mesh]\nreplicas = 1\n").join_all();
    let paths = publish_paths(&cluster[0], "main");
    until("the gossip", || {
        let listed = json_lines(&cluster[1].run_ok(&["ls", "main", "--cluster", "--json"]));
        listed.len() == paths.len() && listed.iter().all(|path| path["holders"] != json!([]))
    });
    (cluster, paths)
}

fn report(node: &TestNode, path: &SyntheticUpload) -> Value {
    node.api_get(&format!("caches/main/paths/{}", path.hash))
}

fn report_with(node: &TestNode, token: &str, path: &SyntheticUpload) -> Value {
    let route = format!("/_node/v1/caches/main/paths/{}", path.hash);
    serde_json::from_str(&node.send(Request::get(&route).token(token)).text()).unwrap()
}

#[test]
fn ls_lists_the_paths_of_other_members_only_on_request_and_says_so() {
    let (cluster, [library, editor, _, system]) = office();
    let laptop = &cluster[1];
    let server = cluster.peers(1).remove(0).name.unwrap();
    assert_eq!(
        laptop
            .run_ok(&["ls", "main"])
            .prints("4 paths that only other")
            .stdout,
        ""
    );
    let named = laptop.run(&["ls", "main", &editor.path()]).exits_with(1);
    assert!(!named.stderr.contains("not in cache"), "{named}");
    named.prints(&format!("but by {server}"));
    laptop
        .run(&["ls", "main", "--cluster", &"0".repeat(32)])
        .exits_with(1)
        .prints("not in cache");

    laptop.read_complete(&library.path());
    let all = cluster[0].run_ok(&["ls", "main"]);
    assert_eq!(all.stderr, "");
    assert_eq!(
        laptop.run_ok(&["ls", "main", "--cluster"]).stdout,
        all.stdout
    );
    let closure = laptop
        .run_ok(&["ls", "main", "--cluster", "-l", "--closure", &system.path()])
        .prints(&format!("-library (this node, {server})"))
        .prints(&format!("-editor ({server})"));
    assert_eq!(closure.lines().count(), 3);
}

#[test]
fn pages_of_any_length_have_each_path_once() {
    let (cluster, [library, ..]) = office();
    cluster[1].read_complete(&library.path());
    for limit in 1..=5 {
        for (mode, expected) in [("count", 1), ("list", 4)] {
            let mut listed = 0;
            let mut elsewhere = 0;
            let mut next = Some(String::new());
            while let Some(after) = next {
                let route = format!("caches/main/paths?elsewhere={mode}&limit={limit}{after}");
                let page: Value = cluster[1].api_get(&route);
                listed += page["paths"].as_array().unwrap().len();
                elsewhere += page["elsewhere"].as_u64().unwrap();
                next = page["next"].as_str().map(|hash| format!("&after={hash}"));
            }
            assert_eq!((listed, elsewhere), (expected, 3), "{mode} by {limit}");
        }
    }
}

#[test]
fn the_reference_count_follows_the_pins_and_removals_of_another_member() {
    let (cluster, [library, _, viewer, _]) = office();
    let server = cluster.peers(1).remove(0).name.unwrap();
    let count = || report(&cluster[1], &library)["reference_count"].clone();
    assert_eq!(count(), 2);
    cluster[0].run_ok(&["pin", "add", "main", "base", &library.path()]);
    until("the pin to count", || count() == 3);
    cluster[0].run_ok(&["rm", "main", &viewer.path()]);
    until("the removal to count", || count() == 2);
    cluster[1]
        .run(&["doctor", &library.path()])
        .prints(&format!("library is stored by {server}"))
        .prints("reference count is 2 (the pin base, editor)")
        .prints("while a pin keeps it: base");
}

#[test]
fn a_tenant_learns_nothing_of_unpublished_pins_and_other_caches() {
    let (cluster, [library, ..]) = office();
    let laptop = &cluster[1];
    laptop.run_ok(&["cache", "create", "vault", "--public"]);
    let mut secret = SyntheticUpload::random(&mut TestRng::for_test("secret"), "secret", 1000);
    secret.references = vec![library.base_name()];
    laptop.publish("vault", &secret);
    cluster[0].run_ok(&["pin", "add", "main", "secret", &library.path()]);
    until("the pin", || {
        report(laptop, &library)["pins"] == json!(["secret"])
    });

    let token = laptop.issue_token("tenant", &["--pull", "main", "--create-cache", "tenant-*"]);
    let seen = report_with(laptop, &token, &library);
    assert_eq!(seen["reference_count"], 2);
    assert!(!seen.to_string().contains("secret"), "{seen}");
}

#[test]
fn gc_and_the_report_agree_on_when_paths_expire() {
    for (node, lag_hours) in [
        (TestNode::start(), 0),
        (TestNode::start_founder(ISOLATED), 25),
    ] {
        let [library, _, viewer, system] = publish_paths(&node, "main");
        assert_eq!(report(&node, &library)["expiry"]["when"], "never");
        node.run_ok(&["cache", "configure", "main", "--retention-period", "30d"]);
        assert_eq!(
            report(&node, &library)["expiry"],
            report(&node, &system)["expiry"]
        );

        node.run_ok(&["pin", "add", "main", "release", &system.path()]);
        let pinned = report(&node, &library);
        assert_eq!(pinned["expiry"]["when"], "pinned");
        assert_eq!(pinned["referrer_pins"], json!(["release"]));
        assert_eq!(pinned["reference_count"], 2);

        let expires_at = report(&node, &viewer)["expiry"]["at"].as_u64().unwrap();
        let listed = node.cli().json(&["ls", "main", &viewer.path()]);
        let lifetime = expires_at - listed["published_at"].as_u64().unwrap();
        assert_eq!(lifetime / 3600, 30 * 24 + lag_hours);
        assert_eq!(
            node.cli().json(&["gc", "--dry-run"])["expiring"][0]["first_at"],
            expires_at
        );
        node.run_ok(&["gc"])
            .prints("Will expire unless used: 1 path of cache main, after 2");
    }
}
