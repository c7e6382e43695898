//! Runs the two-node trials of the README and the manual on one machine.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::chown;
use std::sync::Arc;

use testnet::netns::{NetnsHandle, NetworkNamespace};
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome};
use testnet::sys::{NOBODY, dir_of_nobody, temp_dir};

use crate::docs::example;

/// A machine on which the default ports are free.
fn machine() -> NetnsHandle {
    NetnsHandle::inside(&Arc::new(NetworkNamespace::new("trial")))
}

fn take_port(machine: &NetnsHandle, port: u16) -> TcpListener {
    machine.enter(|| TcpListener::bind(("0.0.0.0", port)).unwrap())
}

fn port_for_members(node: &TestNode) -> u16 {
    program::soon("an address", || {
        let address = node.view().addresses.pop()?;
        address.rsplit('/').next()?.parse().ok()
    })
}

/// Pastes the trial on a terminal, as a user whom Nix does not trust. `folder` has the program.
fn run_trial(machine: &NetnsHandle, folder: &str) -> ProgramOutcome {
    let dir = temp_dir();
    let home = dir_of_nobody(dir.path(), "home");
    let clone = dir.path().join("clone");
    fs::create_dir_all(clone.join(folder)).unwrap();
    fs::copy(program::attic_node(), clone.join(folder).join("attic-node")).unwrap();
    let temp = home.join("tmp");
    fs::create_dir(&temp).unwrap();
    chown(&temp, Some(NOBODY), None).unwrap();
    let trial = example("guides/install.md", "A trial");
    let script = dir.path().join("trial");
    fs::write(&script, format!("cd {clone:?}\n{trial}")).unwrap();

    let mut shell = machine.command("setpriv");
    shell.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}")]);
    shell.args([
        "--clear-groups",
        "env",
        "-i",
        "PATH=/usr/bin:/bin",
        "TERM=xterm",
    ]);
    shell.arg(format!("HOME={}", home.display()));
    shell.arg(format!("TMPDIR={}", temp.display()));
    shell.args(["bash", "-m"]).arg(&script);
    let outcome = program::run_on_terminal(&shell).succeeds();
    assert_eq!(fs::read_dir(&temp).unwrap().count(), 0);
    assert_eq!(fs::read_dir(&home).unwrap().count(), 1);
    outcome
}

#[test]
fn the_trial_prints_the_file_without_a_warning_and_can_be_pasted_again() {
    let machine = machine();
    for folder in ["target/debug", "target/release"] {
        let outcome = run_trial(&machine, folder);
        for noise in ["[y/N]", "error", "warning", "WARN", "⚠", "firewall"] {
            assert!(!outcome.stdout.contains(noise), "{outcome}");
        }
        outcome
            .prints("from 'http://127.0.0.1:7752/main'")
            .prints("Hello from node a");
    }
}

#[test]
fn the_trial_ends_with_a_message_if_a_node_does_not_start() {
    run_trial(&machine(), "elsewhere")
        .prints("not found")
        .prints("The trial has failed");
    for port in [7751, 7752] {
        let machine = machine();
        let _taken = take_port(&machine, port);
        run_trial(&machine, "target/debug").prints("The trial has failed");
    }
}

#[test]
fn the_readmes_commands_fetch_through_a_second_node() {
    let machine = machine();
    let dir = temp_dir();
    let folder = dir_of_nobody(dir.path(), "debug");
    fs::copy(program::attic_node(), folder.join("attic-node")).unwrap();
    let terminal = |commands: &str| {
        let mut shell = machine.command("setpriv");
        shell.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}")]);
        shell.args(["--clear-groups", "env", "-i", "PATH=/usr/bin:/bin"]);
        shell.arg(format!("HOME={}", folder.display()));
        shell.args(["sh", "-ec", commands]).current_dir(&folder);
        shell
    };
    let block = example("../README.md", "Two nodes by hand");
    let [up, invite, join, rest] = block.splitn(4, '\n').collect::<Vec<_>>()[..] else {
        panic!("{block}");
    };
    let a = program::start(&mut terminal(&format!("exec {up}")));
    a.wait_for_stderr("Serving on");
    let invited = program::run(&mut terminal(invite)).succeeds();
    assert!(invited.stderr.lines().count() <= 3, "{invited}");
    let b = program::start(&mut terminal(&format!("exec {join}")));
    b.wait_for_stderr("Joined cluster");
    program::run(&mut terminal(rest))
        .succeeds()
        .prints("from 'http://127.0.0.1:7752/main'")
        .prints("Hello from node a");
    b.terminate().succeeds();
    a.terminate().succeeds();
}

#[test]
fn a_node_leaves_the_taken_default_port_and_keeps_its_own() {
    let machine = machine();
    let default = take_port(&machine, 7746);
    let mut node = TestNode::on_host(machine.clone(), "", &[]);
    node.run_ok(&["invite"]).prints("7746 was taken");
    let chosen = port_for_members(&node);
    assert_ne!(chosen, 7746);

    drop(default);
    node.crash_and_restart();
    assert_eq!(port_for_members(&node), chosen);

    node.stop();
    let _taken = take_port(&machine, chosen);
    node.start_again();
    assert_ne!(port_for_members(&node), chosen);

    node.configure("mesh.listen = \"[::]:7746\"");
    node.crash_and_restart();
    assert_eq!(port_for_members(&node), 7746);
    assert_eq!(node.view().taken_port, None);
}

#[test]
fn a_configured_port_and_the_service_do_not_move() {
    let dir = temp_dir();
    let socket = dir.path().join("guest.sock").display().to_string();
    for variable in [
        ("ATTIC_NODE_MESH_LISTEN", "[::]:7746"),
        ("ATTIC_NODE_MESH_ANNOUNCE", "/ip4/127.0.0.1/tcp/7746"),
        ("ATTIC_NODE_HTTP_GUEST_SOCKET", &socket),
    ] {
        let machine = machine();
        let _taken = take_port(&machine, 7746);
        let node = TestNode::on_host(machine, "", &[variable]);
        node.run(&["invite"])
            .exits_with(1)
            .prints("ATTIC_NODE_MESH_LISTEN, and start this node again");
    }
}

#[test]
fn a_member_does_not_leave_the_default_port() {
    let machine = machine();
    let mut node = TestNode::on_host(machine.clone(), "", &[]);
    node.run_ok(&["cluster", "init"]);
    node.stop();
    let _taken = take_port(&machine, 7746);
    program::run(&mut node.up_command())
        .exits_with(1)
        .prints("choose another port with mesh.listen");
}

#[test]
fn join_says_that_a_running_node_keeps_its_address() {
    let machine = machine();
    let first = TestNode::on_host(machine.clone(), "", &[]);
    let second = TestNode::on_host(machine, "http.listen = \"127.0.0.1:0\"", &[]);
    let ticket = first.run_ok(&["invite"]).stdout;
    second
        .run_ok(&["join", &ticket, "--listen", "127.0.0.1:7755"])
        .prints("--listen has no effect")
        .prints("7746 was taken");
}
