//! Tests that `doctor` names each fault, and that its hint repairs the fault.

use testnet::node::TestNode;
use testnet::program::{self, until};

use super::{MachineLab, PROVEN, printed, wait_for_output};

#[test]
fn each_fault_is_named_and_repaired() {
    let mut lab = MachineLab::new();
    let [machine, other] = [lab.machine(), lab.machine()];
    let finds = |text| wait_for_output(machine.user("attic-node doctor"), text);
    let repair = || {
        machine
            .root_ok("attic-node use main --system")
            .prints("✅ Nix substitutes");
        let report = wait_for_output(finds(PROVEN).succeeds(), "The node is in no cluster");
        assert_eq!(report.lines().count(), 4);
    };
    finds("The node is not running").exits_with(1);
    machine
        .root("attic-node up")
        .fails()
        .prints("belongs to the service");
    machine.root_ok("systemctl mask attic-node-follow; systemctl start attic-node");
    wait_for_output(
        finds("Nix is not set to use").exits_with(1),
        "Nix remembers a miss",
    );
    assert!(!machine.user("attic-node use main").stderr.contains('✅'));
    finds("not in its trusted-users").exits_with(1);
    machine.user("attic-node unuse main").succeeds();
    machine.root_ok("attic-node use main --print >> /etc/nix/nix.conf");
    finds("was not restarted").exits_with(1);
    machine.root_ok("sed -i /^extra-/d /etc/nix/nix.conf");
    repair();
    machine.root_ok("attic-node key rotate main --no-confirm");
    finds("has changed");
    repair();

    wait_for_output(machine.user("faked=$(mktemp -d); echo 'echo nix-store Nix 2.3.17' | sed '1i#!/bin/sh' > $faked/nix-store; chmod +x $faked/*; PATH=$faked:$PATH attic-node doctor"), "Nix 2.3.17 is too old");

    other.root_ok("attic-node install");
    let ticket = printed(other.root("attic-node invite"));
    let lines = printed(other.user("attic-node use main --print"));
    machine.root_ok(&format!("attic-node join {ticket} --share-store"));
    wait_for_output(machine.root("cat /etc/nix/nix.conf"), &lines);
    let report = wait_for_output(finds("does not let the node in"), "allowed-users");
    assert!(!report.stdout.contains("no cluster"), "{report}");
    other.root_ok("systemctl stop attic-node");
    until("the member to be missed", || {
        machine
            .user("attic-node doctor")
            .stdout
            .contains("No other member can be reached")
    });

    let proxy = "sed -i '/^KillMode/a Environment=http_proxy=http://127.0.0.1:9' /lib/systemd/system/nix-daemon.service";
    machine.root_ok(&format!(
        "{proxy}; systemctl daemon-reload; systemctl restart nix-daemon"
    ));
    finds("Add 127.0.0.1 to `no_proxy`").exits_with(1);
    machine.root_ok("mount -t tmpfs -o size=1m none /nix/store");
    finds("/nix/store is nearly full");
}

#[test]
fn a_wrong_clock_is_named() {
    let node = TestNode::start();
    let mut doctor = std::process::Command::new("faketime");
    doctor
        .args(["-m", "--exclude-monotonic", "-f", "+3h"])
        .arg(program::attic_node());
    doctor
        .args(["doctor", "--dry-run", "--data-dir"])
        .arg(node.data_dir());
    wait_for_output(
        program::run(&mut doctor),
        "clock is 3 hours behind this machine's",
    );
}

#[test]
fn a_node_that_hangs_is_named() {
    let node = TestNode::start();
    node.freeze();
    wait_for_output(
        node.run(&["doctor"]).exits_with(1),
        "The node does not answer",
    );
    node.thaw();
}
