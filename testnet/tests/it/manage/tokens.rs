//! Subjects of tokens, and other foreign text that reaches a terminal.

use std::fs;

use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome};
use testnet::sys::{base_name, temp_dir};

fn revoke(node: &TestNode, which: &[&str]) -> ProgramOutcome {
    node.run_ok(&[&["token", "revoke", "--no-confirm"], which].concat())
}

#[test]
fn revoking_an_unlisted_token_is_no_plain_success() {
    let node = TestNode::start();
    let token = node.issue_token("deploy", &["--pull", "main"]);
    for which in [&["--sub", "Deploy"][..], &[&"0".repeat(32)]] {
        let revoked = revoke(&node, which).prints("warning: no token");
        assert!(!revoked.stderr.contains('✅'), "{revoked}");
    }
    node.run_ok(&["token", "inspect", &token]);
    let revoked = revoke(&node, &["--sub", "deploy"]).prints("✅");
    assert!(!revoked.stderr.contains("warning"), "{revoked}");
}

#[test]
fn a_subject_from_a_file_with_crlf_is_the_clean_one() {
    let node = TestNode::start();
    let nix = NixClient::empty();
    let token = node.issue_token("ci\r", &["--push", "main"]);
    node.run_ok(&["token", "list"]).prints("  ci  ");
    let path = nix.add_file("file", b"x");
    let root = nix.physical_path("/");
    let mut push = node.cli().push_command(&[&path]);
    program::run(
        push.arg("--store")
            .arg(root)
            .env("ATTIC_NODE_TOKEN", &token),
    )
    .succeeds();
    node.run_ok(&["quarantine", "main", "--by", "ci\r", "--dry-run"])
        .prints(base_name(&path));
    revoke(&node, &["--sub", "ci\r"]);
    node.run(&["token", "inspect", &token]).exits_with(1);

    let create = ["token", "create", "--validity", "1d", "--pull", "main"];
    let refused = node.run(&[&create[..], &["--sub", "two\nlines"]].concat());
    refused.exits_with(1).prints("no control characters");
}

#[test]
fn stored_subjects_with_control_characters_are_shown_as_text_and_revoked() {
    let mut node = TestNode::start();
    for subject in ["first", "second"] {
        node.issue_token(subject, &["--pull", "main"]);
    }
    node.stop();
    let file = node.data_dir().join("tokens.json");
    let first = r"ci\r";
    let second = r"two\nlines\u001b[31m";
    let text = fs::read_to_string(&file).expect("read the tokens");
    let text = text.replace("first", first).replace("second", second);
    fs::write(&file, text).expect("write the tokens");
    node.start_again();
    revoke(&node, &["--sub", "ci"]).prints("✅");
    let listed = node.run_ok(&["token", "list"]);
    listed
        .prints(&format!("{first}  revoked"))
        .prints(&format!("{second}  until"));
}

#[test]
fn errors_show_control_characters_as_text() {
    let failed = TestNode::start().run(&["import", "nix-cache", "/no\x1b[2Jwhere"]);
    failed.exits_with(1).prints(r"/no\u001b[2Jwhere");
}

#[test]
fn the_log_shows_control_characters_as_text() {
    let dir = temp_dir();
    let mut node = TestNode::at(&dir.path().join("a\x1b[2Jb"), "");
    node.stop();
    fs::write(node.data_dir().join("admin-token"), "").expect("damage the token");
    node.start_again();
    let log = node.log();
    assert!(
        log.contains(r"a\u001b[2Jb/admin-token") && !log.contains('\x1b'),
        "{log}"
    );
}
