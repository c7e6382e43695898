//! Two nodes on one machine, as in the README's trial.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::chown;
use std::sync::Arc;

use testnet::netns::{Namespace, Netns};
use testnet::node::TestNode;
use testnet::program;
use testnet::sys::{NOBODY, dir_of_nobody, temp_dir};

use crate::docs::{Page, example, repository};

/// A machine on which the default ports are free.
fn machine() -> Netns {
    Netns::inside(&Arc::new(Namespace::new("trial")))
}

fn take_port(machine: &Netns, port: u16) -> TcpListener {
    machine.enter(|| TcpListener::bind(("0.0.0.0", port)).unwrap())
}

fn port_for_members(node: &TestNode) -> u16 {
    program::soon("an address", || {
        let address = node.view().addresses.pop()?;
        address.rsplit('/').next()?.parse().ok()
    })
}

#[test]
fn the_readmes_trial_works_on_a_terminal_for_a_user_whom_nix_does_not_trust() {
    let dir = temp_dir();
    let home = dir_of_nobody(dir.path(), "home");
    let clone = dir.path().join("clone");
    fs::create_dir_all(clone.join("target/debug")).unwrap();
    fs::copy(program::attic_node(), clone.join("target/debug/attic-node")).unwrap();
    let temp = home.join("tmp");
    fs::create_dir(&temp).unwrap();
    chown(&temp, Some(NOBODY), None).unwrap();

    let trial = example("../README.md", "Try it on one machine");
    let prose = Page::read(&repository("README.md")).prose;
    let clean_up = prose.split('`').find(|code| code.starts_with("kill "));
    let script = dir.path().join("trial");
    let check = "cmp hello \"there$hello\"; echo the file has arrived";
    let text = format!("cd {clone:?}\n{trial}{check}\n{}\n", clean_up.unwrap());
    fs::write(&script, text).unwrap();

    // With job control, as in a person's shell, the nodes keep the terminal as their input.
    for options in ["-em", "-e"] {
        let machine = machine();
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
        shell.args(["bash", options]).arg(&script);
        let outcome = program::run_on_terminal(&shell).succeeds();
        assert!(!outcome.stdout.contains("[y/N]"), "{outcome}");
        assert!(!outcome.stdout.contains("error"), "{outcome}");
        outcome
            .prints("7746 was taken")
            .prints("from 'http://127.0.0.1:7752/main'")
            .prints("the file has arrived");
        assert_eq!(fs::read_dir(&temp).unwrap().count(), 0);
        assert_eq!(fs::read_dir(&home).unwrap().count(), 1);
    }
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
