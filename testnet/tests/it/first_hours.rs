//! Tests the commands that a new user runs during the first days with a node.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;

use testnet::cluster::ProcessCluster;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program;

/// Joining replaces the node's empty cache with the cluster's, so the key that `use` wrote must be
/// replaced too.
#[test]
fn a_cache_that_is_in_use_gets_the_keys_of_the_cluster() {
    let cluster = ProcessCluster::new(2);
    let nix_conf = cluster[1].cli().user_config().join("nix/nix.conf");
    cluster[1].run_ok(&["use", "main"]);
    let before = cluster[1].public_key("main");
    let ticket = cluster.invite(0, &[]);
    let joined = cluster.join(1, &ticket).succeeds();
    joined.prints("Nix substitutes from \"main\"");
    let text = fs::read_to_string(&nix_conf).expect("a nix.conf");
    assert!(text.contains(&cluster[0].public_key("main")), "{text}");
    assert!(!text.contains(&before), "{text}");
}

/// The next morning the same command is typed again.
#[test]
fn join_starts_a_node_that_is_a_member_already() {
    let mut cluster = ProcessCluster::new(2);
    let ticket = cluster.invite(0, &[]);
    // The ticket as copied from a quoted email.
    let (begin, end) = ticket.split_at(60);
    let quoted = format!("Hi,\n> attic-node join <{begin}\n> {end}>\n");
    let opened = cluster.join(1, &quoted).succeeds();
    assert!(!opened.prints("Joined cluster").stderr.contains("firewall"));
    cluster.join(1, &ticket).succeeds().prints("is in cluster");
    cluster[1].stop();
    let join = cluster[1].cli().start(&["join", &ticket]);
    join.wait_for_stderr("already");
    join.terminate().succeeds().prints("Stopping");
}

/// Regression test: `use` reported success although a later `substituters` line overrode its
/// setting.
#[test]
fn use_reports_the_effective_configuration() {
    let node = TestNode::start();
    let cli = node.cli();
    cli.run_ok(&["use", "main"])
        .prints("✅ Nix substitutes from");
    let nix_conf = cli.user_config().join("nix/nix.conf");
    let text = fs::read_to_string(&nix_conf).expect("a nix.conf");
    fs::write(
        &nix_conf,
        format!("{text}substituters = https://cache.example\n"),
    )
    .expect("write it");
    cli.run_ok(&["use", "main"])
        .prints("✅ Nix substitutes from");
    let text = fs::read_to_string(&nix_conf).expect("a nix.conf");
    assert!(
        text.starts_with("substituters = https://cache.example\n"),
        "{text}"
    );
    let mut overruled = cli.command(&["use", "main"]);
    overruled.env("NIX_CONFIG", "substituters = https://cache.example");
    let output = program::run(&mut overruled).exits_with(1);
    output
        .prints("warning: \"main\" is in ")
        .prints("hint: try it without the environment variable");
}

/// The script uses absolute paths for the program and the queue, and succeeds if either is missing.
#[test]
fn the_generated_hook_queues_built_paths_and_never_fails() {
    let node = TestNode::start();
    let cli = node.cli();
    let hook = cli.home().join("hook").display().to_string();
    cli.run_ok(&["queue", "hook", &hook])
        .prints("post-build-hook = ");
    let nix = NixClient::host().set("post-build-hook", &hook);
    let built = nix.build(&format!("run \"hooked\" \"echo {hook} > $out\""));
    let listed = cli.run_ok(&["queue", "list"]);
    listed.prints(built[0].trim_start_matches("/nix/store/"));
    let script = fs::read_to_string(&hook).expect("a script");
    let broken = script.replace(
        &program::attic_node().display().to_string(),
        "/nonexistent/program",
    );
    assert_ne!(script, broken, "the program is named in full");
    fs::write(&hook, broken).expect("write the hook");
    nix.build(&format!("run \"hooked-still\" \"echo {hook} > $out\""));
}

/// Regression test: a second node on a machine failed without naming the setting to change.
#[test]
fn a_taken_port_is_named_with_its_setting() {
    let node = TestNode::start();
    let cli = node.user_with(&[]);
    let data_dir = cli.home().join("data").display().to_string();
    let address = node.address().to_string();
    cli.run(&["up", "--listen", &address, "--data-dir", &data_dir])
        .exits_with(1)
        .prints("choose another port with http.listen");
    let taken = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = taken.local_addr().expect("an address");
    let config = format!("[mesh]\nlisten = \"{address}\"\nmdns = \"false\"\n");
    let other = TestNode::with_config(&config);
    other
        .run(&["cluster", "init"])
        .exits_with(1)
        .prints("choose another port with mesh.listen");
}

/// A new member cannot change a cluster cache for a few seconds; these commands wait until it can.
#[test]
fn pins_are_set_and_paths_removed_right_after_a_cluster_was_made() {
    let node = TestNode::with_config("[mesh]\nlisten = \"127.0.0.1:0\"\nmdns = \"false\"\n");
    let path = NixClient::host().add_file("first-hours-pinned", b"pinned");
    node.push(&[&path]).succeeds();
    let result = node.cli().home().join("result");
    symlink(&path, &result).expect("make a link");
    let result = result.display().to_string();
    let run = |args: &[&str]| node.run_ok(args);
    run(&["cluster", "init"]);
    run(&["pin", "add", "main", "release", &result]).prints("first-hours-pinned as \"release\"");
    run(&["pin", "rm", "main", "release"]);
    run(&["rm", "main", &result]).prints("1 path removed");
}

#[test]
fn status_with_an_exported_token_shows_the_health_and_nothing_of_the_admin() {
    let node = TestNode::start();
    let other = TestNode::start();
    for issuer in [&node, &other] {
        let token = issuer.issue_token("anna", &["--push", "main"]);
        let mut status = node.cli().command(&["status"]);
        let shown = program::run(status.env("ATTIC_NODE_TOKEN", token)).succeeds();
        assert!(!shown.stdout.contains("would remove"), "{shown}");
        shown.prints("in no cluster");
    }
}
