//! Tests that `ls`, `doctor` and `rm` report why and until when a path is kept, and that inspecting changes nothing.

use attic_node_core::api::inspect::{LifetimesByPath, PathStorageDetails};
use serde_json::Value;
use testnet::cluster::ProcessCluster;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, until};

/// Returns a library, and an application that refers to it.
pub(crate) fn library_and_app(name: &str) -> (String, String) {
    let expression = format!(
        r#"let library = run "{name}-library" "echo x > $out"; in [ library (run "{name}-app" "echo ${{library}} > $out") ]"#
    );
    let [library, app] = NixClient::host().build(&expression).try_into().unwrap();
    (library, app)
}

fn hash_of(path: &str) -> &str {
    &path["/nix/store/".len()..][..32]
}

fn on_terminal(node: &TestNode, args: &[&str]) -> ProgramOutcome {
    program::run_on_terminal(&node.cli().command(args))
}

/// Two members, of which the second stores nothing, and the paths that the first has pushed.
fn server_and_laptop(name: &str) -> (ProcessCluster, String, String) {
    let cluster = ProcessCluster::joined_with_config(2, "[mesh]\ncopies = 'own'");
    cluster[0].run_ok(&["cache", "configure", "main", "--retention-period", "30d"]);
    let (library, app) = library_and_app(name);
    cluster[0].push(&[&app]).succeeds();
    cluster.wait_listed(2);
    until("the retention period to arrive", || {
        cluster[1]
            .run_ok(&["ls", "main", "--cluster", "--json"])
            .stdout
            .contains("\"after\"")
    });
    (cluster, library, app)
}

#[test]
fn the_figures_of_a_listing_are_those_of_each_path() {
    let (cluster, library, app) = server_and_laptop("listed");
    for is_pinned in [false, true] {
        if is_pinned {
            cluster[0].run_ok(&["pin", "add", "main", "release", &app]);
        }
        let all: LifetimesByPath = cluster[0].api_get("caches/main/lifetimes");
        assert_eq!(all.len(), 2);
        for (path, count) in [(&library, 1), (&app, u64::from(is_pinned))] {
            let one: PathStorageDetails =
                cluster[0].api_get(&format!("caches/main/paths/{}", hash_of(path)));
            assert_eq!(all[&hash_of(path).parse().unwrap()], one.lifetime.summary());
            assert_eq!(one.lifetime.reference_count, count);
        }
    }
}

#[test]
fn a_long_listing_shows_counts_and_expiry_and_marks_holders_that_are_off() {
    let (mut cluster, library, _) =
        server_and_laptop("with-a-name-that-does-not-fit-a-line-of-eighty-columns");
    let list = ["ls", "main", "--cluster", "-l"];
    let shown = on_terminal(&cluster[1], &list)
        .prints("reference count 1")
        .prints(" ago")
        .prints("expires in 3");
    assert!(
        shown.stdout.lines().all(|line| line.chars().count() <= 80),
        "{shown}"
    );
    assert!(!shown.stdout.contains("[off]"), "{shown}");

    cluster[0].kill();
    until("the holder to be marked", || {
        on_terminal(&cluster[1], &list).stdout.contains("[off]")
    });
    assert!(!cluster[1].run_ok(&list).stdout.contains("[off]"));
    let listed: Value = cluster[1]
        .run_ok(&["ls", "main", &library, "--cluster", "--json"])
        .json();
    assert_eq!(listed["reference_count"], 1);
    assert_eq!(listed["holders_off"], listed["holders"]);
    assert!(listed["last_used_at"].as_u64() < listed["expiry"]["at"].as_u64());
}

#[test]
fn a_dry_run_of_doctor_takes_a_hash_and_neither_renews_nor_downloads() {
    let (cluster, _, app) = server_and_laptop("dry");
    cluster[1]
        .run(&["doctor", "--dry-run", hash_of(&app)])
        .prints("serves dry-app from another member");
    cluster[0]
        .run(&["doctor", "--dry-run", &app])
        .prints("serves dry-app from this node's disk");
    assert_eq!(cluster[0].status().narinfo_hits, 0);
    let status = cluster[1].status();
    assert_eq!((status.narinfo_hits, status.store.chunks), (0, 0));
}

#[test]
fn rm_asks_only_on_a_terminal_and_doctor_then_says_that_it_was_removed() {
    let node = TestNode::start();
    let (library, app) = library_and_app("removed");
    node.push(&[&app]).succeeds();
    on_terminal(&node, &["rm", "main", &library])
        .fails()
        .prints("removed-app")
        .prints("nothing was removed");
    assert_eq!(node.narinfo("main", &library).status, 200);

    node.run_ok(&["rm", "main", &library]);
    node.run(&["doctor", &library])
        .prints("somebody has removed it");
    on_terminal(&node, &["rm", "main", &app]).succeeds();
}

#[test]
fn on_a_terminal_doctor_puts_no_check_mark_on_a_reference_count() {
    let node = TestNode::start();
    let (_, app) = library_and_app("unmarked");
    node.push(&[&app]).succeeds();
    let doctor = ["doctor", "--dry-run", &app];
    on_terminal(&node, &doctor).prints("\n   Its reference count is 0");
    node.run(&doctor).prints("✅ Its reference count is 0");
}

#[test]
fn doctor_says_what_it_waits_for_without_a_terminal() {
    let node = TestNode::start();
    node.freeze();
    let doctor = node.cli().start(&["doctor"]);
    doctor.wait_for_stderr("Checking the node and Nix…");
    node.thaw();
    doctor.wait();
}
