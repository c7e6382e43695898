//! Validation of the configuration, and status reports.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;

use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program;
use testnet::seed::TestRng;
use testnet::sys::temp_dir;

#[test]
fn config_check_reports_errors_by_exit_code() {
    let node = TestNode::start();
    let dir = temp_dir();
    let file = dir.path().join("config.toml");
    let check = |text: &str| {
        fs::write(&file, text).expect("write a configuration");
        node.run(&["config", "check", "--config", &file.display().to_string()])
    };
    check("").succeeds();
    check("[http]\nlisten = \"127.0.0.1:0\"\n").succeeds();
    check("[http]\nlisen = \"127.0.0.1:0\"\n")
        .exits_with(2)
        .prints("did you mean `http.listen`");
    check("[http]\nlisten = \"nowhere\"\n")
        .exits_with(2)
        .prints("http.listen");
    check("[http\n").exits_with(2).prints("config.toml:1");
    let defaults = node.run_ok(&["config", "show", "--defaults"]);
    check(&defaults.stdout).succeeds();
}

#[test]
fn a_node_with_a_wrong_configuration_does_not_start() {
    let node = TestNode::start();
    let mut up = node.up_command();
    up.env("ATTIC_NODE_HTTP_LISTN", "127.0.0.1:0");
    program::run(&mut up)
        .exits_with(2)
        .prints("ATTIC_NODE_HTTP_LISTEN");
}

/// Two nodes on one data directory would destroy it.
#[test]
fn a_second_node_on_the_same_data_directory_does_not_start() {
    let node = TestNode::start();
    program::run(&mut node.up_command()).fails();
    assert_eq!(node.get("/readyz").status, 200);
}

#[test]
fn status_has_json_and_text_output() {
    let node = TestNode::start();
    let status = node.cli().json(&["status"]);
    assert_eq!(status["ready"], true, "{status}");
    assert_eq!(status["store"]["chunks"], 0, "{status}");
    node.run_ok(&["status"]).prints(&node.address().to_string());
}

/// Over the unix socket the command line reaches the node without its address.
#[test]
fn the_command_line_speaks_over_the_unix_socket() {
    let node = TestNode::start();
    let socket = node.data_dir().join("node.sock");
    let endpoint = format!("unix:{}", socket.display());
    let over = |args: &[&str]| node.run(&[args, &["--endpoint", &endpoint]].concat());
    let status = over(&["status", "--json"]).succeeds().json();
    assert_eq!(status["ready"], true, "{status}");
    over(&["cache", "create", "second", "--priority", "9"]).succeeds();
    let info = over(&["cache", "info", "second"])
        .succeeds()
        .prints("Priority: 9");
    assert!(!info.stdout.contains("URL:"), "{info}");
    over(&["use", "main"])
        .exits_with(2)
        .prints("Nix cannot substitute over unix:");
    let contents = TestRng::new(71).bytes(20 << 20);
    let path = NixClient::host().add_file("unix-socket", &contents);
    over(&["push", "main", &path])
        .succeeds()
        .prints("on \"local\"");
    node.read_complete(&path);
    fs::remove_file(&socket).expect("remove the socket");
    over(&["status"])
        .exits_with(1)
        .prints(&format!("connect to {endpoint}"));
    node.run(&["status", "--endpoint", "unix:relative"])
        .exits_with(2)
        .prints("not of the form http://host:port or unix:/path");
}

#[test]
fn commands_without_a_node_hint_how_to_start_one() {
    let mut node = TestNode::start();
    assert!(node.stop().success(), "{}", node.log());
    // Use a privileged port: a real node might be listening on the default one.
    node.run(&["status", "--endpoint", "http://127.0.0.1:1"])
        .fails()
        .prints("hint:")
        .prints("attic-node up");
}

/// Another process may have taken over the port.
#[test]
fn the_port_of_a_killed_node_is_not_sent_the_token() {
    let mut node = TestNode::start();
    node.kill();
    let stranger = TcpListener::bind(node.address()).expect("the port is free");
    stranger.set_nonblocking(true).expect("a listener");
    let no_node = format!("no node runs in {}", node.data_dir().display());
    assert!(node.data_dir().join("address").exists(), "it is stale");
    for args in [&["status"][..], &["cache", "list"], &["gc"]] {
        let outcome = node.run(args);
        outcome
            .exits_with(1)
            .prints(&no_node)
            .prints("attic-node up");
        let accepted = stranger.accept().map_err(|error| error.kind());
        assert_eq!(
            accepted.map(|_| ()),
            Err(ErrorKind::WouldBlock),
            "{args:?} connected"
        );
    }
    node.start_again();
    node.run_ok(&["status"]);
}

/// A stopping node removes its address file before releasing the port.
#[test]
fn a_stopped_node_leaves_no_address() {
    let mut node = TestNode::start();
    assert!(node.stop().success(), "{}", node.log());
    assert!(!node.data_dir().join("address").exists());
    let no_node = format!("no node runs in {}", node.data_dir().display());
    node.run(&["status"]).exits_with(1).prints(&no_node);
}

#[test]
fn completions_are_for_every_shell() {
    let node = TestNode::start();
    for shell in ["bash", "zsh", "fish"] {
        let script = node.run_ok(&["completions", shell]);
        assert!(script.stdout.contains("attic-node"), "{shell}");
    }
}
