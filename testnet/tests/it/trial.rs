//! Runs the tutorial's two nodes on one machine, and tests how a node chooses its ports.

use std::fs;
use std::net::TcpListener;
use std::sync::Arc;

use testnet::netns::{NetnsHandle, NetworkNamespace};
use testnet::node::TestNode;
use testnet::program;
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

#[test]
fn the_tutorials_commands_fetch_through_a_second_node() {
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
    let block = example("tutorial.md", "Two nodes by hand");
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
