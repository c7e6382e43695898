//! `exec` with the host's Nix, which has no daemon and so takes a hook from the command.

use std::fs;
use std::os::unix::process::CommandExt;

use rustix::process::{Signal, kill_process, kill_process_group};
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, until};
use testnet::sys::{base_name, unix_time};

use crate::support::narinfo_status;
use crate::workstation::Workstation;

/// A line of shell that builds a new path, and prints it.
fn build(name: &str) -> String {
    let name = format!("exec-{name}-{}", unix_time().as_nanos());
    format!(
        r#"nix-build --no-out-link --no-substitute --option sandbox false --option build-users-group "" -E 'derivation {{ name = "{name}"; system = builtins.currentSystem; builder = "/bin/sh"; args = [ "-c" "echo > $out" ]; }}'"#
    )
}

#[test]
fn the_builds_of_a_command_are_pushed_and_its_code_is_kept() {
    let node = TestNode::start();
    let script = format!("{}; exit 7", build("own"));
    let ran = node
        .run(&["exec", "main", "--", "sh", "-c", &script])
        .exits_with(7);
    node.read_complete(ran.stdout.trim());
    let state = node.cli().home().join(".local/state/attic-node");
    for dir in ["exec", "runs"] {
        assert_eq!(fs::read_dir(state.join(dir)).unwrap().count(), 0, "{dir}");
    }
    node.run(&["exec", "nowhere", "--", "echo", "ran"])
        .exits_with(1)
        .prints("nowhere");
}

#[test]
fn a_build_that_it_did_not_see_is_warned_of_and_not_pushed() {
    let node = TestNode::start();
    let script = format!(
        "{} > /dev/null; NIX_CONFIG= {}",
        build("seen"),
        build("unseen")
    );
    let ran = node.run_ok(&["exec", "main", "--", "sh", "-c", &script]);
    assert!(!ran.stderr.contains("All done"), "{ran}");
    assert_eq!(narinfo_status(&node, ran.stdout.trim()), 404);
    ran.prints("that Nix has built meanwhile");
}

#[test]
fn an_interrupted_push_keeps_its_root_until_a_run_for_the_same_cache_has_pushed() {
    let node = TestNode::start();
    node.run_ok(&["cache", "create", "other", "--public"]);
    let script = format!(
        "kill -STOP {}; {}",
        node.pid().as_raw_nonzero(),
        build("left")
    );
    let running = node.cli().start(&[
        "exec",
        "main",
        "--",
        "sh",
        "-c",
        &format!("{script}; echo built >&2"),
    ]);
    running.wait_for_stderr("\nbuilt");
    // The first signals may still go to the command.
    until("exec to end", || {
        kill_process(running.pid(), Signal::INT).is_err()
    });
    let interrupted = running.wait().fails();
    node.thaw();
    let path = interrupted.stdout.trim().to_owned();
    interrupted.prints(&format!("still queued: {}", base_name(&path)));
    let roots = || {
        NixClient::host()
            .run_ok("nix-store", &["--query", "--roots", &path])
            .stdout
    };
    node.run_ok(&["exec", "other", "--", "true"]);
    assert_eq!(node.narinfo("other", &path).status, 404);
    assert!(roots().contains("attic-node/runs"));
    node.run_ok(&["exec", "main", "--", "true"]);
    node.read_complete(&path);
    assert!(!roots().contains("attic-node/runs"));
}

#[test]
fn a_signal_reaches_the_command_once_whether_its_group_gets_it_or_not() {
    let node = TestNode::start();
    // Signals are handled in order, so the one for TERM comes after all for INT.
    let script = r#"trap 'echo interrupted >&2' INT; trap 'exit 3' TERM; echo ready >&2; while :; do sleep 0.05; done"#;
    for send in [kill_process, kill_process_group] {
        let mut command = node
            .cli()
            .command(&["exec", "main", "--", "sh", "-c", script]);
        let running = program::start(command.process_group(0));
        running.wait_for_stderr("ready");
        send(running.pid(), Signal::INT).unwrap();
        running.wait_for_stderr("interrupted");
        let ended = running.terminate().exits_with(3);
        assert_eq!(ended.stderr.matches("interrupted").count(), 1, "{ended}");
    }
}

#[test]
fn a_process_that_outlives_it_can_still_build() {
    let node = TestNode::start();
    let dir = node.cli().home().display();
    let later = format!(
        "read -r line < {dir}/gate; {}; echo $? > {dir}/code",
        build("later")
    );
    fs::write(node.cli().home().join("later"), later).unwrap();
    let script = format!("mkfifo {dir}/gate; sh {dir}/later < /dev/null > /dev/null 2>&1 &");
    node.run_ok(&["exec", "main", "--", "sh", "-c", &script]);
    node.run_ok(&["exec", "main", "--", "true"]);
    fs::write(node.cli().home().join("gate"), "\n").unwrap();
    let code = || fs::read_to_string(node.cli().home().join("code")).unwrap_or_default();
    until("the build", || !code().is_empty());
    assert_eq!(code(), "0\n");
}

#[test]
fn a_refused_build_is_reported_once() {
    let node = TestNode::with_config("[store]\nnar-size-max = \"1 MiB\"\n");
    let script = build("refused").replace("echo >", "printf %2000000s x >");
    let ran = node
        .run(&["exec", "main", "--", "sh", "-c", &script])
        .exits_with(1);
    assert_eq!(
        ran.stderr.matches("the node takes at most").count(),
        1,
        "{ran}"
    );
}

#[test]
fn an_excluded_build_is_named_and_no_later_run_pushes_it() {
    let node = TestNode::start();
    let exec = |script: &str| {
        node.cli().start(&[
            "exec",
            "main",
            "--exclude=exec-image-*",
            "--",
            "sh",
            "-c",
            script,
        ])
    };
    let ran = exec(&build("image")).wait().succeeds();
    let first = ran.stdout.trim().to_owned();
    ran.prints(&format!("excluded: {}", base_name(&first)));

    let pid = node.pid().as_raw_nonzero();
    let running = exec(&format!(
        "kill -STOP {pid}; {}; {}; echo built >&2",
        build("image"),
        build("app")
    ));
    running.wait_for_stderr("\nbuilt");
    until("exec to end", || {
        kill_process(running.pid(), Signal::INT).is_err()
    });
    let interrupted = running.wait().fails();
    node.thaw();
    let (image, app) = interrupted.stdout.trim().split_once('\n').unwrap();
    node.run_ok(&["exec", "main", "--", "true"])
        .prints(&format!("excluded: {}", base_name(image)));
    assert_eq!(
        [first.as_str(), image, app].map(|path| narinfo_status(&node, path)),
        [404, 404, 200]
    );
    let runs = node.cli().home().join(".local/state/attic-node/runs");
    assert_eq!(fs::read_dir(runs).unwrap().count(), 0);
}

#[test]
fn a_command_that_builds_nothing_is_told_how_to_push_its_result() {
    let node = TestNode::start();
    // It has a store of its own, in which no other test builds.
    Workstation::logged_in(&node, &node.issue_token("ci", &["--push", "main"]))
        .run_ok("attic-node exec work:main -- true")
        .prints("attic-node push work:main ./result");
}

mod long {
    use super::{TestNode, build, program};

    #[test]
    fn a_dead_node_is_given_up_before_the_time_limit() {
        let node = TestNode::start();
        let script = format!(
            "unset LD_PRELOAD; kill -KILL {}; {}",
            node.pid().as_raw_nonzero(),
            build("dead")
        );
        let mut exec = node
            .cli()
            .command(&["exec", "main", "--", "sh", "-c", &script]);
        // The fast clock starts in the past, or the build would seem to be of an earlier run.
        exec.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
        let ran = program::run(exec.env("FAKETIME", "-1d x15"))
            .fails()
            .prints("still queued");
        assert!(!ran.stderr.contains("not all pushed within"), "{ran}");
    }
}
