//! `use` configures Nix to substitute from the node.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;

use serde_json::json;
use testnet::cli::CliUser;
use testnet::nix::{NixClient, NixKeyPair, built_path};
use testnet::node::TestNode;
use testnet::program::{self, soon};
use testnet::sys::temp_dir;

fn nix_conf(cli: &CliUser) -> Option<String> {
    fs::read_to_string(cli.user_config().join("nix/nix.conf")).ok()
}

fn write_nix_conf(cli: &CliUser, text: &str) -> PathBuf {
    let file = cli.user_config().join("nix/nix.conf");
    fs::create_dir_all(file.parent().expect("a directory")).expect("make a directory");
    fs::write(&file, text).expect("write nix.conf");
    file
}

#[test]
fn use_makes_nix_substitute_from_the_node() {
    let node = TestNode::start();
    let path = built_path("using", "echo x > $out");
    node.push(&[&path]).succeeds();
    node.run_ok(&["use", "main"]);

    // Substituters and trusted keys come only from the file that `use` wrote.
    let nix = NixClient::empty()
        .unset("substituters")
        .unset("trusted-public-keys");
    let mut command = nix.command("nix-store", &["--realise", &path]);
    command.env("XDG_CONFIG_HOME", node.cli().user_config());
    program::run(&mut command).succeeds();
    assert!(nix.has(&path));
}

#[test]
fn use_is_idempotent_and_unuse_restores_the_file() {
    let node = TestNode::start();
    for before in [
        None,
        Some("# mine\nmax-jobs = 2\n"),
        Some("substituters = https://a.example\n"),
    ] {
        let cli = node.user_with(&[]);
        if let Some(text) = before {
            write_nix_conf(&cli, text);
        }
        cli.run_ok(&["use", "main"]);
        let once = nix_conf(&cli).expect("use writes nix.conf");
        assert!(once.contains(&node.url("main")), "{once}");
        assert!(once.contains(&node.public_key("main")), "{once}");
        if let Some(text) = before {
            for line in text.lines() {
                assert!(once.contains(line), "{line} is lost: {once}");
            }
        }
        cli.run_ok(&["use", "main"]);
        assert_eq!(
            nix_conf(&cli).as_deref(),
            Some(once.as_str()),
            "use is idempotent"
        );
        cli.run_ok(&["unuse", "main"]);
        let after = nix_conf(&cli).unwrap_or_default();
        assert_eq!(
            after,
            before.unwrap_or_default(),
            "unuse leaves what was there before"
        );
        cli.run_ok(&["unuse", "main"]);
    }
}

/// `use` and `unuse` handle each node's `main` separately, whether the node is selected by endpoint
/// or data directory.
#[test]
fn caches_of_one_name_at_two_nodes_are_both_used() {
    let node = TestNode::start();
    let other = TestNode::start();
    let cli = node.user_with(&[]);
    let [here, there] = [&node, &other].map(|node| node.url("main"));
    let endpoint = format!("http://{}", other.address());
    cli.run_ok(&["use", "main"]);
    let alone = nix_conf(&cli).expect("use writes nix.conf");
    // The other node's token is in the other's data directory.
    let at_other = other.user_with(&[]);
    let mut second = at_other.command(&["use", "main"]);
    second.env("XDG_CONFIG_HOME", cli.user_config());
    let second = program::run(&mut second);
    second.succeeds().prints(&format!("from {here} as well"));
    let both = nix_conf(&cli).expect("a nix.conf");
    for node in [&node, &other] {
        assert!(both.contains(&node.url("main")), "{both}");
        assert!(both.contains(&node.public_key("main")), "{both}");
    }
    // With a third node selected, `main` is ambiguous.
    let stranger = TestNode::start();
    let nowhere = stranger.data_dir().display().to_string();
    let which = cli.run(&["unuse", "main", "--data-dir", &nowhere]);
    which.exits_with(2).prints(&format!("{here} and {there}"));
    assert_eq!(nix_conf(&cli).as_ref(), Some(&both));
    let unuse = ["unuse", "main", "--endpoint", &endpoint];
    cli.run_ok(&unuse);
    assert_eq!(nix_conf(&cli).as_ref(), Some(&alone));
    cli.run(&unuse).exits_with(2).prints(&here);
    let mut second = at_other.command(&["use", "main"]);
    second.env("XDG_CONFIG_HOME", cli.user_config());
    program::run(&mut second).succeeds();
    assert_eq!(nix_conf(&cli).as_ref(), Some(&both));
    let elsewhere = other.data_dir().display().to_string();
    cli.run_ok(&["unuse", "main", "--data-dir", &elsewhere]);
    assert_eq!(nix_conf(&cli).as_ref(), Some(&alone));
    cli.run_ok(&["unuse", "main"]);
    assert_eq!(nix_conf(&cli), None);
}

/// With `NIX_USER_CONF_FILES` Nix reads no other file of the user.
#[test]
fn the_file_that_nix_reads_is_edited() {
    let node = TestNode::start();
    let cli = node.user_with(&[]);
    let dir = temp_dir();
    let [first, second] = ["one.conf", "two.conf"].map(|name| dir.path().join(name));
    let files = format!("{}:{}", first.display(), second.display());
    for (command, is_there) in [("use", true), ("unuse", false)] {
        let mut command = cli.command(&[command, "main"]);
        command.env("NIX_USER_CONF_FILES", &files);
        program::run(&mut command).succeeds();
        let text = std::fs::read_to_string(&first).unwrap_or_default();
        assert_eq!(text.contains(&node.url("main")), is_there, "{text}");
        assert!(!second.exists());
        assert_eq!(nix_conf(&cli), None);
    }
}

#[test]
fn print_changes_nothing() {
    let node = TestNode::start();
    let cli = node.user_with(&[]);
    let printed = cli.run_ok(&["use", "main", "--print"]);
    let printed = printed
        .prints(&node.url("main"))
        .prints(&node.public_key("main"));
    assert!(printed.stdout.contains("substituters"), "{printed}");
    assert_eq!(nix_conf(&cli), None);
}

/// The first start prints the two lines that a `nix.conf` needs.
#[test]
fn the_first_start_prints_nix_conf_lines() {
    let node = TestNode::start();
    // The node starts serving just before it logs that.
    let log = soon("the node to log that it serves", || {
        Some(node.log()).filter(|log| log.contains("Serving on"))
    });
    let url = node.url("main");
    let key = node.public_key("main");
    assert!(log.contains(&format!("substituters = {url}")), "{log}");
    assert!(
        log.contains(&format!("trusted-public-keys = {key}")),
        "{log}"
    );
}

/// A start that fails on a taken port does not count as the first.
#[test]
fn the_first_successful_start_prints_nix_conf_lines() {
    let node = TestNode::start();
    let cli = node.user_with(&[]);
    let taken = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = taken.local_addr().expect("an address").to_string();
    let data_dir = cli.home().join("data").display().to_string();
    let up = ["up", "--listen", &address, "--data-dir", &data_dir];
    let failed = cli.run(&up).exits_with(1);
    assert!(!failed.stdout.contains("substituters"), "{failed}");
    drop(taken);
    for is_first in [true, false] {
        let up = cli.start(&up);
        up.wait_for_stderr("Serving on");
        let served = up.terminate().succeeds();
        let url = format!("extra-substituters = http://{address}/main\n");
        assert_eq!(served.stdout.contains(&url), is_first, "{served}");
        let key = "extra-trusted-public-keys = main-";
        assert_eq!(served.stdout.contains(key), is_first, "{served}");
    }
}

/// The module that `--nixos` prints is a Nix expression with the same two settings.
#[test]
fn nixos_prints_a_module_and_changes_nothing() {
    let node = TestNode::start();
    let cli = node.user_with(&[]);
    let printed = cli.run_ok(&["use", "main", "--nixos"]);
    assert_eq!(nix_conf(&cli), None);
    let nix = NixClient::empty();
    let strict = ["--eval", "--strict", "--json", "--expr", &printed.stdout];
    let module = nix.run_ok("nix-instantiate", &strict).json();
    let expected = json!({ "nix": { "settings": {
        "extra-substituters": [node.url("main")],
        "extra-trusted-public-keys": [node.public_key("main")],
    } } });
    assert_eq!(module, expected);
}

#[test]
fn unuse_warns_when_another_setting_names_the_cache() {
    let node = TestNode::start();
    node.run_ok(&["use", "main"]);
    let mut unuse = node.cli().command(&["unuse", "main"]);
    unuse.env("NIX_CONFIG", format!("substituters = {}", node.url("main")));
    program::run(&mut unuse)
        .succeeds()
        .prints("Nix still substitutes")
        .prints("the variable NIX_CONFIG");
}

#[test]
fn a_substituter_written_by_hand_is_recognised() {
    let node = TestNode::start();
    let url = node.url("main");
    let key = node.public_key("main");
    for url in [
        format!("{url}/?priority=10"),
        url.replace("127.0.0.1", "localhost"),
    ] {
        let lines = format!("extra-trusted-public-keys = {key}\nextra-substituters = {url}\n");
        let file = write_nix_conf(node.cli(), &lines);
        node.run_ok(&["doctor", "--dry-run"]);
        node.run_ok(&["unuse", "main"])
            .prints("Nix still substitutes")
            .prints(&format!("{}:2", file.display()));
    }
}

#[test]
fn substituters_that_are_switched_off_are_named() {
    let node = TestNode::start();
    let file = write_nix_conf(node.cli(), "substitute = false\n");
    let hint = format!("`substitute = false` from {}:1", file.display());
    let used = node.run(&["use", "main"]).exits_with(1).prints(&hint);
    assert!(!used.stderr.contains('✅'), "{used}");
    node.run(&["doctor"]).exits_with(1).prints(&hint);
}

#[test]
fn the_error_of_nix_about_its_settings_is_passed_on() {
    let node = TestNode::start();
    write_nix_conf(node.cli(), "max-jobs=4\n");
    let error = "configuration line 'max-jobs=4'";
    node.run(&["use", "main"]).exits_with(1).prints(error);
    node.run(&["doctor"]).exits_with(1).prints(error);
    node.run(&["unuse", "main"]).prints(error);
    assert_eq!(nix_conf(node.cli()).as_deref(), Some("max-jobs=4\n"));
}

#[test]
fn text_that_nix_conf_cannot_express_is_refused() {
    let node = TestNode::start();
    let key = NixKeyPair::generate("team#1");
    node.run_ok(&["key", "import", "main", &key.secret_file()]);
    for args in [&["use", "main"][..], &["use", "main", "--print"]] {
        node.run(args).fails().prints("cannot hold the key");
    }
    assert_eq!(nix_conf(node.cli()), None);
    for name in ["c#", "two  spaces", "a\ttab"] {
        let hook = node.cli().home().join(name);
        node.run(&["queue", "hook", hook.to_str().expect("UTF-8")])
            .exits_with(2)
            .prints("cannot hold the path");
        assert!(!hook.exists());
    }
}

/// Older Nix fails a build if a substituter that it remembers does not answer.
#[test]
fn a_node_that_was_stopped_by_hand_fails_no_build_of_its_user() {
    let mut node = TestNode::start();
    let nix = NixClient::fresh(&node, "main").set("download-attempts", "1");
    let cache = node.cli().home().join(".cache");
    let plan = |name: &str| {
        let expression =
            format!(r#"derivation {{ name = "{name}"; system = "x"; builder = "x"; }}"#);
        let mut command = nix.command("nix-build", &["--dry-run", "--expr", &expression]);
        program::run(command.env("XDG_CACHE_HOME", &cache)).succeeds()
    };
    plan("before");
    node.stop();
    plan("after").prints("will be built");
}
