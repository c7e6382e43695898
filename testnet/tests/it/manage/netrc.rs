//! `use` gives Nix a token for private caches, and `unuse` takes it back.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use serde_json::json;
use tempfile::TempDir;
use testnet::nix::{NixClient, built_path};
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome};
use testnet::sys::temp_dir;

/// A node with the private caches `a` and `b`, on a machine whose Nix has its settings in `etc`.
struct NetrcFixture {
    node: TestNode,
    etc: TempDir,
    path: String,
}

impl NetrcFixture {
    fn new() -> NetrcFixture {
        let node = TestNode::start();
        let etc = temp_dir();
        let path = built_path("netrc", "echo x > $out");
        for cache in ["a", "b"] {
            node.run_ok(&["cache", "create", cache, "--private"]);
            node.run_ok(&["push", cache, &path]);
        }
        let conf = format!(
            "build-users-group =\nnetrc-file = {}/mine\n",
            etc.path().display()
        );
        fs::write(etc.path().join("nix.conf"), conf).expect("write nix.conf");
        NetrcFixture { node, etc, path }
    }

    fn netrc(&self) -> PathBuf {
        self.etc.path().join("mine")
    }

    #[track_caller]
    fn run(&self, args: &[&str], token: &str) -> ProgramOutcome {
        let mut command = self.node.cli().command(args);
        command
            .env("NIX_CONF_DIR", self.etc.path())
            .env("ATTIC_NODE_TOKEN", token);
        program::run(&mut command).succeeds()
    }

    fn can_read(&self, cache: &str) -> bool {
        let nix = NixClient::fresh(&self.node, cache);
        let nix = nix.set("netrc-file", &self.netrc().display().to_string());
        nix.realise(&[&self.path]).status.success()
    }

    fn token(&self) -> String {
        let text = fs::read_to_string(self.netrc()).expect("a netrc");
        text.split_whitespace().nth(5).expect("a token").to_owned()
    }
}

#[test]
fn nix_reads_a_private_cache_whatever_its_netrc_contained() {
    let setup = NetrcFixture::new();
    for before in [
        None,
        Some("machine 127.0.0.2 login me password mine"),
        Some("machine 127.0.0.1\r\n login x\r\n password expired\r\n"),
        Some("default login anonymous password me\n"),
    ] {
        if let Some(text) = before {
            fs::write(setup.netrc(), text).expect("write netrc");
        }
        assert!(!setup.can_read("a"));
        let used = setup.run(&["use", "a"], "").prints("✅ Nix substitutes");
        let is_hidden = before.is_some_and(|text| text.contains("127.0.0.1"));
        assert_eq!(
            used.stderr.contains("may only pull, so"),
            is_hidden,
            "{used}"
        );
        assert!(setup.can_read("a"), "{before:?}");
        let mode = setup
            .netrc()
            .metadata()
            .expect("a netrc")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        setup.run(&["unuse", "a"], "");
        assert_eq!(fs::read_to_string(setup.netrc()).ok().as_deref(), before);
    }
}

#[test]
fn the_token_may_only_pull_the_caches_in_use() {
    let mut setup = NetrcFixture::new();
    let rights = |setup: &NetrcFixture| {
        setup.node.cli().json(&["token", "inspect", &setup.token()])["caches"].clone()
    };
    setup.run(&["use", "main"], "");
    assert!(!setup.netrc().exists());
    setup.run(&["use", "a"], "");
    let first = setup.token();
    setup.run(&["use", "a"], "");
    assert_eq!(setup.token(), first);
    setup.run(&["use", "b"], "");
    assert_eq!(rights(&setup), json!({ "a": { "r": 1 }, "b": { "r": 1 } }));
    setup
        .node
        .run(&["token", "inspect", &first])
        .fails()
        .prints("revoked");
    setup.run(&["unuse", "a"], "");
    assert_eq!(rights(&setup), json!({ "b": { "r": 1 } }));
    setup.node.stop();
    setup.run(&["unuse", "b"], "");
    assert!(!setup.netrc().exists());
}

#[test]
fn nix_gets_a_given_token_only_if_it_can_do_nothing_but_pull() {
    let setup = NetrcFixture::new();
    let writer = setup
        .node
        .issue_token("ci", &["--pull", "a", "--push", "a"]);
    setup.run(&["use", "a"], &writer);
    let stored = setup.node.cli().json(&["token", "inspect", &setup.token()]);
    assert_eq!(stored["caches"], json!({ "a": { "r": 1 } }));

    let reader = setup.node.issue_token("ci", &["--pull", "*"]);
    setup
        .run(&["use", "a"], &reader)
        .prints("✅ Nix substitutes");
    assert!(setup.can_read("a"));
    setup.run(&["unuse", "a"], &reader);
    assert!(!setup.netrc().exists());
    setup.node.run_ok(&["token", "inspect", &reader]);
}
