//! Tests that printed advice works verbatim, for the user who sees it.

use testnet::machine::DebianContainer;
use testnet::program::{ProgramOutcome, until};

use super::{MachineLab, await_path, build, printed, wait_for_output};

/// Runs the advised command that has these words. The machines lack `sudo`, so root stands in for it.
#[track_caller]
fn follow_advice(machine: &DebianContainer, shown: &ProgramOutcome, words: &str) {
    let text = format!("{}{}", shown.stdout, shown.stderr);
    let advised = text
        .split(['`', ':', ',', '\n'])
        .rfind(|part| part.contains(words));
    let command = advised
        .unwrap_or_else(|| panic!("no {words:?} in {shown}"))
        .trim();
    match command.strip_prefix("sudo ") {
        Some(command) => machine.root_ok(command),
        None => machine.user(command).succeeds(),
    };
}

#[test]
fn printed_advice_and_examples_work_on_an_installed_machine() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --share-store; attic-node share pause");
    let path = build(&machine, "mine");
    follow_advice(
        &machine,
        &machine.user("attic-node doctor"),
        "attic-node invite",
    );
    let status = machine.user("attic-node status");
    follow_advice(&machine, &status, "share resume");
    for shown in [
        status,
        machine.user("attic-node doctor --dry-run --json"),
        machine.user("attic-node cluster backup --help"),
    ] {
        follow_advice(&machine, &shown, "attic-node cluster backup");
        machine.root_ok("rm -f FILE");
    }
    follow_advice(
        &machine,
        &machine.root("attic-node ls absent"),
        "cache list",
    );
    for subcommand in [
        "queue list",
        "queue flush main",
        &format!("push main {path}"),
    ] {
        let refused = machine.user(&format!("attic-node {subcommand}")).fails();
        assert!(refused.stderr.contains("use sudo"), "{refused}");
        assert!(!refused.stderr.contains("--data-dir"), "{refused}");
    }
    let refused = machine.user("attic-node up").fails().stderr;
    let up = refused
        .split('`')
        .rfind(|part| part.contains(" up "))
        .unwrap();
    machine
        .user(&format!(
            "{up} & until attic-node status --data-dir DIR; do kill -0 $!; sleep 0.1; done; kill $!; wait $!"
        ))
        .succeeds();
    for subcommand in [
        "ls",
        "du",
        "peers",
        "key show",
        "share status",
        "build-once status",
        "pin list",
        "gc status",
        "token list",
        "config check",
    ] {
        let help = machine.user(&format!("attic-node {subcommand} --help"));
        follow_advice(&machine, &help, &format!("attic-node {subcommand}"));
    }
}

#[test]
fn the_hint_of_use_works_for_a_node_that_a_user_runs_by_hand() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(
        "systemd-run --uid alice -p Type=notify attic-node up --config /dev/null --data-dir /home/alice/node",
    );
    let run = |subcommand: &str| machine.user(&format!("attic-node --data-dir node {subcommand}"));
    let refused = run("use main").exits_with(1);
    assert_eq!(refused.stderr.matches("sudo").count(), 1, "{refused}");
    follow_advice(&machine, &refused, "use main --system");
    run("doctor").succeeds();
}

#[test]
fn a_token_for_pushing_sees_what_a_guest_sees_and_no_more() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let path = build(&machine, "listed");
    machine.root_ok(&format!(
        "attic-node install; attic-node push main {path}; attic-node cache create team --private"
    ));
    let token =
        printed(machine.root("attic-node token create --sub alice --validity 1h --push main"));
    for token in [token.as_str(), "of-another-node"] {
        for run in [DebianContainer::user, DebianContainer::root] {
            let run = |subcommand: &str| {
                run(
                    &machine,
                    &format!("ATTIC_NODE_TOKEN={token} attic-node {subcommand}"),
                )
            };
            wait_for_output(run("ls main"), &path);
            wait_for_output(run(&format!("doctor {path}")), "serves listed");
            run("share status").succeeds();
            run("build-once status").succeeds();
            let status = wait_for_output(run("status"), "Next collection");
            assert!(!status.stdout.contains("would remove"), "{status}");
            run("ls team").fails();
            run("token list").fails();
        }
    }
}

#[test]
fn doctor_says_that_this_machine_offers_its_build() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --share-store; attic-node cluster init");
    let doctor = format!("attic-node doctor {}", build(&machine, "app"));
    follow_advice(&machine, &machine.user(&doctor), "share on --builds");
    machine.root_ok("attic-node cache create team --private");
    until("the build to be offered", || {
        machine.user(&doctor).status.success()
    });
    for report in [machine.user(&doctor), machine.root(&doctor)] {
        let report = wait_for_output(report.succeeds(), "This machine offers app");
        assert!(!report.stdout.contains("share on"), "{report}");
    }
}

#[test]
fn a_users_lines_that_replace_the_machines_lists_are_named() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install");
    let file = "/home/alice/.config/nix/nix.conf";
    for name in ["substituters", "trusted-public-keys"] {
        machine
            .user(&format!("mkdir -p .config/nix; echo '{name} =' > {file}"))
            .succeeds();
        for subcommand in ["doctor", "status", "use main"] {
            machine
                .user(&format!("attic-node {subcommand}"))
                .prints(&format!("`{name}` to `extra-{name}` in {file}:1"));
        }
        machine
            .user(&format!("sed -i s/^/extra-/ {file}; attic-node doctor"))
            .succeeds();
    }
}

#[test]
fn builds_that_wait_because_nix_shuts_the_pusher_out_are_reported() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    // The pusher needs the daemon only where it cannot read Nix's database.
    machine.root_ok(
        "attic-node install --push main; chmod 700 /nix/var/nix/db
        echo allowed-users = alice >> /etc/nix/nix.conf; systemctl restart nix-daemon",
    );
    let path = build(&machine, "secret-plan");
    let status = || machine.user("attic-node status");
    until("the builds to be missed", || {
        status().stdout.contains("their pushes fail")
    });
    let shown = status();
    assert!(!shown.stdout.contains("secret-plan"), "{shown}");
    follow_advice(&machine, &shown, "queue list");
    machine.root_ok("sed -i /^allowed-users/d /etc/nix/nix.conf; systemctl restart nix-daemon");
    follow_advice(&machine, &shown, "systemctl restart");
    await_path(&machine, &path);
}

#[test]
fn the_hint_for_a_private_path_in_the_queue_works() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let path = printed(machine.user("nix-store --add /usr/bin/true"));
    machine.root_ok(&format!(
        "attic-node install --push main --packages-only=false; attic-node cache create team --private
        attic-node push team {path}; attic-node rm team {path}; OUT_PATHS={path} attic-node hook"
    ));
    for command in ["attic-node queue list", "attic-node status"] {
        until("the path to be held back", || {
            machine.root(command).stdout.contains("publish it with")
        });
        machine.root(command).prints("`sudo attic-node push main");
    }
    follow_advice(
        &machine,
        &machine.root("attic-node queue list"),
        "push main",
    );
    await_path(&machine, &path);
}
