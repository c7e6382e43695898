//! A node runs without an address or a file that its configuration names, and uses it once it appears.

use std::fs;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use testnet::cluster::SwitchedNetwork;
use testnet::http::Request;
use testnet::jwt::{AtticTokenClaims, TokenSigningKey};
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{self, until};
use testnet::seed::TestRng;
use testnet::sys::{temp_dir, write_private};

/// Checks that `status`, `config check` and the metrics agree.
#[track_caller]
fn assert_reported(node: &TestNode, key: &str, title: &str, is_unmet: bool) {
    for command in [&["status"][..], &["config", "check"]] {
        let outcome = node.run(command);
        assert_eq!(outcome.to_string().contains(title), is_unmet, "{outcome}");
    }
    let check = node.run_ok(&["config", "check"]);
    assert_eq!(check.stderr.contains('✅'), !is_unmet, "{check}");
    let metric = format!("attic_node_unmet_prerequisites{{key=\"{key}\"}}");
    assert_eq!(node.metric(&metric), Some(f64::from(u8::from(is_unmet))));
}

fn node_on_own_host(network: &mut SwitchedNetwork, config: &str) -> TestNode {
    let host = network.add_host();
    TestNode::on_host(network.netns(host), config, &[])
}

fn add_vpn_address(node: &TestNode) {
    let mut ip = node.netns().command("ip");
    program::run(ip.args(["addr", "add", VPN_ADDRESS, "dev", "eth0"])).succeeds();
}

fn is_open(node: &TestNode, port: u16) -> bool {
    node.netns()
        .enter(|| TcpStream::connect((VPN_ADDRESS, port)).is_ok())
}

#[test]
fn a_member_listens_for_others_once_its_address_appears() {
    let mut network = SwitchedNetwork::new();
    let mut node = node_on_own_host(&mut network, "");
    node.run_ok(&["cluster", "init"]);
    node.configure(&format!("[mesh]\nlisten = '{VPN_ADDRESS}:7746'"));
    node.crash_and_restart();
    let title = "lacks the address in `mesh.listen`";
    assert_reported(&node, "mesh.listen", title, true);
    assert_eq!(node.get("/main/nix-cache-info").status, 200);
    assert!(node.view().addresses.is_empty());

    add_vpn_address(&node);
    until("the port to open", || is_open(&node, 7746));
    assert_reported(&node, "mesh.listen", title, false);
}

#[test]
fn status_reaches_a_node_that_waits_for_its_http_address() {
    let mut network = SwitchedNetwork::new();
    let mut node = node_on_own_host(&mut network, "");
    node.stop();
    node.configure(&format!("[http]\nlisten = '{VPN_ADDRESS}:7745'"));
    let running = program::start(&mut node.up_command());
    until("status to name the address", || {
        node.run(&["status"])
            .stdout
            .contains("lacks the address in `http.listen`")
    });
    assert!(
        node.netns()
            .enter(|| TcpStream::connect("127.0.0.1:7745").is_err())
    );

    add_vpn_address(&node);
    until("the commands to use the port", || {
        is_open(&node, 7745) && node.run(&["cache", "list"]).status.success()
    });
    running.terminate().succeeds();
}

#[test]
fn a_socket_is_opened_once_its_folder_exists() {
    let dir = temp_dir();
    let socket = dir.path().join("run/socket");
    let node = TestNode::with_config(&format!("[http]\nunix-socket = {socket:?}"));
    assert_reported(&node, "http.unix-socket", "The folder of", true);
    fs::create_dir(dir.path().join("run")).unwrap();
    until("the socket", || UnixStream::connect(&socket).is_ok());
    assert_reported(&node, "http.unix-socket", "The folder of", false);
}

#[test]
fn tokens_are_refused_until_their_key_can_be_read() {
    let dir = temp_dir();
    let file = dir.path().join("key");
    let node = TestNode::with_config(&format!("[auth]\ntoken-keys = [{file:?}]"));
    node.run_ok(&["cache", "configure", "main", "--private"]);
    let key = TokenSigningKey::hs256(&mut TestRng::new(1));
    let token = key.sign(&AtticTokenClaims::all("ci"));
    let status = || {
        node.send(Request::get("/main/nix-cache-info").token(&token))
            .status
    };
    assert_eq!(status(), 404);
    assert_reported(&node, "auth.token-keys", "A key in", true);

    fs::copy(key.file(), &file).unwrap();
    until("the token to be accepted", || status() == 200);
    assert_reported(&node, "auth.token-keys", "A key in", false);
}

#[test]
fn a_missing_secret_of_an_upstream_is_reported_before_any_lookup() {
    let dir = temp_dir();
    let file = dir.path().join("token");
    let upstream = TestNode::start();
    let node = TestNode::with_config(&format!(
        "{ISOLATED}[[upstream]]\nurl = '{}'\npublic-keys = ['{}']\npriority = 40\ntoken-file = {file:?}\n\
         caches = ['main']\nallow-public = true",
        upstream.url("main"),
        upstream.public_key("main"),
    ));
    assert_reported(&node, "upstream", "The secret of an upstream", true);
    write_private(&file, &upstream.token());
    assert_reported(&node, "upstream", "The secret of an upstream", false);
}

const VPN_ADDRESS: &str = "100.64.0.7";
