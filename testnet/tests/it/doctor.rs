//! `doctor PATH` agrees with what Nix then does.

use std::fs;

use testnet::cluster::SwitchedNetwork;
use testnet::node::TestNode;
use testnet::program;
use testnet::sys::temp_dir;

use crate::workstation::{Workstation, derivation};

/// A node, a machine that builds, and one whose Nix uses `main`.
fn office() -> (TestNode, Workstation, Workstation) {
    let node = TestNode::start();
    let [builder, user] = [(); 2].map(|()| Workstation::logged_in(&node, &node.token()));
    builder.run_ok("attic-node login --set-default work");
    user.run_ok("attic-node login --set-default work; attic-node use main");
    user.run_ok("echo substitute = true >> .config/nix/nix.conf");
    (node, builder, user)
}

fn write_flake(station: &Workstation, config: &str) {
    let app = derivation("app", "echo > $out; echo > $dev")
        .replace("builder", r#"outputs = [ "out" "dev" ]; builder"#);
    let flake = format!("{{ {config} outputs = _: {{ app = {app}; }}; }}");
    fs::create_dir_all(station.file("project")).unwrap();
    fs::write(station.file("project/flake.nix"), flake).unwrap();
}

#[test]
fn the_diagnosis_is_what_nix_does_without_building() {
    const NO_KEY: &str = "sed -i /extra-trusted-public-keys/d .config/nix/nix.conf";
    const NO_SIGNATURES: &str = "echo require-sigs = false >> .config/nix/nix.conf";
    const TRUSTED: &str = "sed -i '/extra-substituters/s/$/?trusted=1/' .config/nix/nix.conf";
    const NO_CACHE: &str = "attic-node unuse main";
    const NO_SUBSTITUTES: &str = "echo substitute = false >> .config/nix/nix.conf";

    let node = TestNode::start();
    let builder = Workstation::logged_in(&node, &node.token());
    let write_flake = |station: &Workstation| {
        fs::create_dir_all(station.file("project")).unwrap();
        fs::write(station.file("project/flake.nix"), situations()).unwrap();
    };
    write_flake(&builder);
    let shell = |name| format!("devShells.{}-linux.{name}", std::env::consts::ARCH);
    let (cached_shell, other_shell) = (shell("cached"), shell("other"));
    for output in ["app", "download", "never", "tool", &cached_shell] {
        builder.run_ok(&format!("attic-node push work:main ./project#{output}"));
    }
    builder.run_ok("attic-node push work:main --no-closure ./project#incomplete");

    let table: [(&str, &[&str], bool); 13] = [
        ("app", &[], true),
        ("absent", &[], false),
        ("incomplete", &[], false),
        ("never", &[], false),
        ("app", &[NO_CACHE], false),
        ("app", &[NO_SUBSTITUTES], false),
        ("app", &[NO_KEY], false),
        ("app", &[NO_KEY, NO_SIGNATURES], true),
        ("app", &[NO_KEY, TRUSTED], true),
        ("download", &[NO_KEY], true),
        (&cached_shell, &[], true),
        (&cached_shell, &[NO_KEY], false),
        (&other_shell, &[], false),
    ];
    for (output, changes, is_fetched) in table {
        let user = Workstation::logged_in(&node, &node.token());
        write_flake(&user);
        user.run_ok("attic-node login --set-default work; attic-node use main");
        user.run_ok("echo substitute = true >> .config/nix/nix.conf");
        for change in changes {
            user.run_ok(change);
        }
        let diagnosis = user.run(&format!("attic-node doctor ./project#{output}"));
        let subcommand = if output.starts_with("devShells") {
            "print-dev-env"
        } else {
            "build"
        };
        let nix = user.run(&format!("nix {subcommand} --max-jobs 0 ./project#{output}"));
        assert_eq!(
            [diagnosis.status.success(), nix.status.success()],
            [is_fetched; 2],
            "{output} after {changes:?}\n{diagnosis}\n{nix}"
        );
    }
}

#[test]
fn without_a_network_the_option_that_lets_nix_fetch_is_named() {
    let mut network = SwitchedNetwork::new();
    let host = network.add_host();
    let netns = network.netns(host);
    let node = TestNode::on_host(netns.clone(), "", &[]);
    program::run(netns.command("ip").args(["addr", "flush", "dev", "eth0"])).succeeds();
    netns.enter(|| {
        let [builder, user] = [(); 2].map(|()| Workstation::logged_in(&node, &node.token()));
        let path = builder.build("offline", "echo > $out");
        builder.run_ok(&format!("attic-node push work:main {path}"));
        user.run_ok("attic-node login --set-default work; attic-node use main");
        user.run(&format!("attic-node doctor {path}"))
            .prints("--option substitute true");
    });
}

#[test]
fn a_cache_that_nix_queries_before_the_node_is_named_with_its_line() {
    let node = TestNode::start();
    let dir = temp_dir();
    let file = dir.path().join("nix.conf");
    let own = node.url("main");
    // A dry run asks no substituter.
    let other = "http://cache.invalid";
    for (urls, hint) in [
        (format!("{other} {own}"), None),
        (format!("{own} {other}?priority=30"), None),
        (format!("file:///none?priority=1 {own}"), None),
        (format!("{other}?priority=30 {own}"), Some("above 30")),
        (format!("{own} {other}?priority=10"), Some("above 30")),
        (format!("{own}?priority=50 {other}"), Some("below 40")),
    ] {
        fs::write(&file, format!("substituters = {urls}\n")).unwrap();
        let mut doctor = node.cli().command(&["doctor", "--dry-run"]);
        let outcome = program::run(
            doctor
                .env("NIX_USER_CONF_FILES", &file)
                .env_remove("NIX_CONFIG"),
        );
        match hint {
            Some(hint) => drop(outcome.prints(&format!("{hint} in {}:1", file.display()))),
            None => assert!(
                !outcome.to_string().contains("before the node"),
                "{outcome}"
            ),
        }
    }
}

#[test]
fn status_sends_a_user_with_only_a_login_to_doctor() {
    let (_node, _, user) = office();
    let status = user
        .run("attic-node status")
        .fails()
        .prints("attic-node doctor work:");
    assert!(!status.stderr.contains("attic-node up"), "{status}");
    user.run_ok("attic-node doctor work:");
}

/// A flake with an output of each kind that Nix treats differently.
fn situations() -> String {
    let system = format!("{}-linux", std::env::consts::ARCH);
    format!(
        r#"{{ outputs = _: let
          make = name: text: more: derivation ({{
            inherit name; system = "{system}"; builder = "/bin/bash"; args = [ "-c" "echo ${{text}} > $out" ];
          }} // more);
          tool = make "tool" "" {{ }};
          shell = name: tool: make name "" {{ inherit tool; outputs = [ "out" ]; PATH = "/usr/bin:/bin"; }};
        in {{
          inherit tool;
          app = make "app" "" {{ }};
          absent = make "absent" "" {{ }};
          incomplete = make "incomplete" (make "library" "" {{ }}) {{ }};
          never = make "never" "" {{ allowSubstitutes = false; }};
          download = make "download" "" {{ outputHashAlgo = "sha256"; outputHash = builtins.hashString "sha256" "\n"; }};
          devShells.{system} = {{ cached = shell "cached" tool; other = shell "other" (make "unbuilt" "" {{ src = ./.; }}); }};
        }}; }}"#
    )
}

#[test]
fn it_leaves_no_miss_behind_and_names_a_flakes_settings() {
    let (_node, builder, user) = office();
    let doctor = "attic-node doctor ./project#app";
    write_flake(&builder, "");
    write_flake(&user, "");
    user.run(doctor).exits_with(1).prints("Nobody offers app");
    builder.run_ok("attic-node push main ./project#app");
    user.run_ok(doctor).prints("app-dev");
    for (name, value) in [("substituters", "dummy://"), ("trusted-public-keys", "")] {
        write_flake(&user, &format!("nixConfig.{name} = [ \"{value}\" ];"));
        user.run(doctor)
            .exits_with(1)
            .prints(&format!("nixConfig.{name}"));
    }
    write_flake(&user, "");
    user.run_ok("nix build --max-jobs 0 ./project#app");
}

#[test]
fn a_missing_reference_is_named_and_not_remembered() {
    let (_node, builder, user) = office();
    let path = builder.build(
        "app",
        &format!("echo ${{{}}} > $out", derivation("lib", "echo > $out")),
    );
    builder.run_ok("attic-node push main --no-closure result");
    user.run(&format!("attic-node doctor {path}"))
        .exits_with(1)
        .prints("No substituter has");
    builder.run_ok("attic-node push main result");
    user.run_ok(&format!("nix-store --realise {path}"));
}

#[test]
fn an_outdated_response_is_named_with_a_command_that_helps() {
    let (_node, builder, user) = office();
    let push = || {
        builder.run_ok("rm -f result; nix-store --gc");
        let path = builder.build("app", "/bin/date +%N > $out");
        builder.run_ok("attic-node push main result");
        path
    };
    let path = push();
    user.run_ok(&format!("attic-node doctor {path}"));
    builder.run_ok("attic-node rm main result");
    push();
    user.run(&format!("nix-store --realise {path}")).fails();
    follow_hint(&user, &path, "outdated answer");
}

#[test]
fn the_hint_for_a_cached_miss_works_with_a_reference_from_another_cache() {
    let (_node, builder, user) = office();
    let library = builder.run_ok("echo lib > lib; nix-store --add lib").stdout;
    let library = library.trim();
    let folder = temp_dir();
    let other = format!("file://{}", folder.path().display());
    builder.run_ok(&format!("nix copy --to {other} {library}"));
    user.run_ok(&format!(
        "echo 'extra-substituters = {other}' >> .config/nix/nix.conf"
    ));
    // The user lacks the library the first time, and has it the second.
    for name in ["first", "second"] {
        let script = format!("echo ${{builtins.storePath {library}}} > $out");
        let path = builder.build(name, &script);
        user.run(&format!("nix-store --realise {path}")).fails();
        builder.run_ok("attic-node push main --no-closure result");
        follow_hint(&user, &path, "remembers a miss");
    }
}

#[track_caller]
fn follow_hint(user: &Workstation, path: &str, problem: &str) {
    let report = user
        .run(&format!("attic-node doctor {path}"))
        .exits_with(1)
        .prints(problem);
    let hint = report
        .stdout
        .split('`')
        .find(|span| span.starts_with("nix"));
    user.run_ok(hint.unwrap());
    user.run_ok(&format!("test -e {path}"));
}
