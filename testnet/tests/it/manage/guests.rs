//! Commands run by a user who has only a node's address and perhaps a token.

use tempfile::TempDir;
use testnet::http::Request;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome};
use testnet::sys::temp_dir;

/// A user without a data directory.
struct GuestUser<'a> {
    node: &'a TestNode,
    token: Option<String>,
    nowhere: TempDir,
}

impl GuestUser<'_> {
    #[track_caller]
    fn run(&self, args: &[&str]) -> ProgramOutcome {
        let user = self.node.user_with(&[]);
        let mut command = user.command(args);
        command.env("ATTIC_NODE_DATA_DIR", self.nowhere.path()).env(
            "ATTIC_NODE_ENDPOINT",
            format!("http://{}", self.node.address()),
        );
        if let Some(token) = &self.token {
            command.env("ATTIC_NODE_TOKEN", token);
        }
        program::run(&mut command)
    }
}

/// A guest of `node` whose token has these rights. No token if `rights` is empty.
#[track_caller]
fn guest<'a>(node: &'a TestNode, rights: &[&str]) -> GuestUser<'a> {
    GuestUser {
        node,
        token: (!rights.is_empty()).then(|| node.issue_token("guest", rights)),
        nowhere: temp_dir(),
    }
}

#[test]
fn a_guest_uses_a_public_cache_without_a_token_and_a_private_one_with_it() {
    let node = TestNode::start();
    let private = ["cache", "create", "secret", "--private"];
    node.run(&private).succeeds();
    let stranger = guest(&node, &[]);
    let reader = guest(&node, &["--pull", "secret"]);
    let url = node.url("main");
    let print = |cache| ["use", cache, "--print"];
    stranger.run(&print("main")).succeeds().prints(&url);
    // A private cache looks like a missing one.
    for cache in ["secret", "absent"] {
        let refused = stranger.run(&print(cache)).fails();
        refused
            .prints("this needs a token that allows it")
            .prints("--token-file");
    }
    reader.run(&print("secret")).succeeds();
    reader
        .run(&print("absent"))
        .fails()
        .prints("does not allow this");
    stranger.run(&["status"]).fails();
    stranger.run(&["ls", "secret"]).fails();
}

/// Each `token create` option grants only its own operation.
#[test]
fn a_guest_does_what_the_token_allows() {
    let node = TestNode::start();
    let built = "run \"tester-guest\" ''echo x > $out''";
    let path = NixClient::host().build(built).remove(0);
    node.push(&[&path]).succeeds();
    let all = [
        "--pull",
        "--push",
        "--delete",
        "--create-cache",
        "--configure-cache",
        "--configure-cache-retention",
        "--destroy-cache",
    ];
    let rows: [(&str, &[&str]); 6] = [
        ("--pull", &["ls", "main"]),
        (
            "--configure-cache",
            &["cache", "configure", "main", "--priority", "42"],
        ),
        (
            "--configure-cache-retention",
            &["cache", "configure", "main", "--retention-period", "2y"],
        ),
        ("--delete", &["rm", "main", &path]),
        ("--create-cache", &["cache", "create", "made"]),
        (
            "--destroy-cache",
            &["cache", "destroy", "made", "--no-confirm"],
        ),
    ];
    for (right, subcommand) in rows {
        let pattern = "ma*";
        let others = all.into_iter().filter(|other| *other != right);
        // The cache is public, so reads succeed without the right.
        if right != "--pull" {
            let others: Vec<&str> = others.flat_map(|other| [other, pattern]).collect();
            let refused = guest(&node, &others).run(subcommand).fails();
            refused.prints("the token does not allow");
        }
        guest(&node, &[right, pattern]).run(subcommand).succeeds();
    }
    // Only the node's admin may set quotas.
    let tenant = guest(&node, &["--configure-cache", "*", "--create-cache", "*"]);
    let quota = ["cache", "configure", "main", "--quota", "1TiB"];
    tenant
        .run(&quota)
        .fails()
        .prints("the token does not allow");
    let create_large = ["cache", "create", "roomy", "--quota", "1TiB"];
    tenant
        .run(&create_large)
        .fails()
        .prints("the token does not allow");
}

/// A token issued after its subject was revoked is valid, even within the same second.
#[test]
fn a_subject_gets_another_token_at_once() {
    let node = TestNode::start();
    let old = guest(&node, &["--pull", "*"]);
    old.run(&["ls", "main"]).succeeds();
    for _ in 0..3 {
        let revoke = ["token", "revoke", "--sub", "guest", "--no-confirm"];
        node.run(&revoke).succeeds();
        let new = guest(&node, &["--pull", "*"]);
        new.run(&["ls", "main"]).succeeds();
        old.run(&["ls", "main"])
            .fails()
            .prints("the token was revoked");
    }
}

#[test]
fn a_node_accepts_the_host_of_its_public_url() {
    let node = TestNode::with_config("[http]\npublic-url = \"https://cache.example.org\"\n");
    for (host, status) in [("cache.example.org", 200), ("other.example.org", 421)] {
        let info = Request::get("/main/nix-cache-info").header("host", host);
        let response = node.send_as_admin(info);
        assert_eq!(response.status, status, "{host}");
    }
}
