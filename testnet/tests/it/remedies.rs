//! Tests that a command in a printed hint reaches the same node as the command that printed it.
//! `long/machines/advice.rs` tests the hints for the installed service.

use testnet::http::serve_http;
use testnet::netns::NetnsHandle;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::ProgramOutcome;

use crate::workstation::{Workstation, package};

/// The advised command that begins with these arguments.
#[track_caller]
fn advised_command(shown: &ProgramOutcome, arguments: &str) -> String {
    let text = format!("{}{}", shown.stdout, shown.stderr);
    let start = text.find(&format!("attic-node {arguments}"));
    let rest = &text[start.unwrap_or_else(|| panic!("no {arguments:?} in {shown}"))..];
    rest.split(['`', ';', '\n']).next().unwrap().to_owned()
}

#[test]
fn hints_and_the_problems_of_the_node_repeat_its_data_directory_or_configuration() {
    for option in ["--data-dir \"it's here\"", "--config node.toml"] {
        let node = TestNode::with_config(ISOLATED);
        let user = Workstation::new();
        let dir = node.data_dir();
        user.run_ok(&format!(
            "ln -s {dir:?} \"it's here\"; echo 'data-dir = {dir:?}' > node.toml"
        ));
        for (command, hint) in [
            ("ls absent", "cache list"),
            ("peers", "cluster init"),
            ("status", "cluster backup"),
            ("doctor", "use main"),
        ] {
            let shown = user.run(&format!("attic-node {option} {command}"));
            user.run_ok(&format!("cd etc; {}", advised_command(&shown, hint)));
        }
    }
}

#[test]
fn a_stopped_node_is_started_with_its_data_directory() {
    let user = Workstation::new();
    let up = format!("attic-node up --data-dir {}", user.file("node").display());
    for subcommand in ["status", "doctor"] {
        let shown = user.run(&format!("attic-node --data-dir node {subcommand}"));
        assert!(advised_command(&shown, "up").starts_with(&up), "{shown}");
        assert!(!shown.stderr.contains("systemctl"), "{shown}");
    }
}

#[test]
fn hints_repeat_an_endpoint_and_name_a_login() {
    let node = TestNode::start();
    let token = node.issue_token("alice", &["--pull", "main"]);
    let user = Workstation::logged_in(&node, &token);
    let by_endpoint = format!("main --endpoint http://{}", node.address());
    for cache in ["work:main", &by_endpoint] {
        let shown = user.run(&format!("attic-node doctor {cache}"));
        user.run_ok(&advised_command(&shown.exits_with(1), "use"));
        user.run_ok(&format!(
            "attic-node doctor {cache}; attic-node unuse {cache}"
        ));
    }
}

#[test]
fn a_failed_flush_names_the_command_that_drops_the_build_and_keeps_its_filter() {
    let node = TestNode::with_config("store.nar-size-max = \"1 KiB\"");
    let user = Workstation::new();
    let large = user.build("large", "printf %2000s > $out");
    let secret = user.build("secret", "echo > $out");
    let options = format!("--queue queue --data-dir {:?}", node.data_dir());
    let enqueue = |path| user.run_ok(&format!("OUT_PATHS={path} attic-node hook {options}"));
    enqueue(&large);
    let failed = user.run(&format!(
        "attic-node queue flush main --packages-only=false --exclude 'sec*' {options}"
    ));
    enqueue(&secret);
    user.run_ok(&advised_command(&failed.exits_with(1), "queue flush"));
    user.run_ok(&format!("attic-node queue list {options}"))
        .prints("Nothing is queued");
    assert_eq!(node.run_ok(&["ls", "main"]).stdout, "");
}

/// Outside a cluster, no build is offered.
#[test]
fn doctor_does_not_advise_sharing_builds_that_are_shared() {
    let user = Workstation::new();
    let library = package("library", "echo > $out");
    let app = user.build("app", &format!("echo ${{{library}}} > $out"));
    let shown = user.run(&format!(
        "attic-node up --listen 127.0.0.1:0 > log 2>&1 & trap \"kill $!; wait\" EXIT
        until attic-node share on --builds; do sleep 0.1; done 2> log
        attic-node push main {app} --no-closure; attic-node doctor {app}"
    ));
    assert!(!shown.stdout.contains("share on"), "{shown}");
    shown.prints("has its reference library, but does not offer it now");
}

#[test]
fn a_rebuild_that_the_bucket_refuses_advises_to_test_the_bucket() {
    let server = serve_http(|_, _| ("403 Forbidden".into(), Vec::new()));
    let config = format!("{ISOLATED}[s3]\nbucket = \"nix\"\nendpoint = \"http://{server}\"\n");
    let access_key = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "s")];
    let node = TestNode::on_host(NetnsHandle::machine(), &config, &access_key);
    let founder = TestNode::start_founder(ISOLATED);
    let key = founder.data_dir().join("cluster/cluster.key");
    let key = key.to_str().unwrap();
    let failed = node
        .run(&["cluster", "rebuild", "--from-s3", "--cluster-key", key])
        .fails();
    assert!(!failed.stderr.contains("mesh.listen"), "{failed}");
    failed.prints("s3 check");
}
