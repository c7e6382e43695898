//! `doctor` names each fault, and its remedy works.

use super::{Lab, PROVEN, printed, shows};

#[test]
fn each_fault_is_named_and_mended() {
    let mut lab = Lab::new();
    let [machine, other] = [lab.machine(), lab.machine()];
    let finds = |text| shows(machine.user("attic-node doctor"), text);
    let mend = || {
        machine
            .root("attic-node use main --system")
            .succeeds()
            .says("✅ Nix substitutes");
        assert_eq!(finds(PROVEN).succeeds().lines().count(), 2);
    };
    finds("The node is not running").exits_with(1);
    machine
        .root("attic-node up")
        .fails()
        .says("belongs to the service");
    machine.root("systemctl start attic-node").succeeds();
    shows(
        finds("Nix is not set to use").exits_with(1),
        "Nix remembers a miss",
    );
    assert!(!machine.user("attic-node use main").stderr.contains('✅'));
    finds("not in its trusted-users").exits_with(1);
    machine.user("attic-node unuse main").succeeds();
    machine
        .root("attic-node use main --print >> /etc/nix/nix.conf")
        .succeeds();
    finds("was not restarted").exits_with(1);
    machine
        .root("sed -i /^extra-/d /etc/nix/nix.conf")
        .succeeds();
    mend();
    machine
        .root("attic-node key rotate main --no-confirm")
        .succeeds();
    finds("has changed");
    mend();

    shows(machine.user("faked=$(mktemp -d); echo 'echo nix-store Nix 2.3.17' | sed '1i#!/bin/sh' > $faked/nix-store; chmod +x $faked/*; PATH=$faked:$PATH attic-node doctor"), "Nix 2.3.17 is too old");

    other.root("attic-node install").succeeds();
    let (ticket, lines) = (
        printed(other.root("attic-node invite")),
        printed(other.user("attic-node use main --print")),
    );
    machine
        .root(&format!("attic-node join {ticket} --share-store"))
        .succeeds();
    shows(machine.root("cat /etc/nix/nix.conf"), &lines);
    shows(finds("does not let the node in"), "allowed-users");
    other.root("systemctl stop attic-node").succeeds();
    testnet::program::soon("the member to be missed", || {
        machine
            .user("attic-node doctor")
            .stdout
            .contains("TCP port 7746")
            .then_some(())
    });

    let proxy = "sed -i '/^KillMode/a Environment=http_proxy=http://127.0.0.1:9' /lib/systemd/system/nix-daemon.service";
    machine
        .root(&format!(
            "{proxy}; systemctl daemon-reload; systemctl restart nix-daemon"
        ))
        .succeeds();
    finds("Add 127.0.0.1 to `no_proxy`").exits_with(1);
    machine
        .root("mount -t tmpfs -o size=1m none /nix/store")
        .succeeds();
    finds("/nix/store is nearly full");
}

#[test]
fn a_wrong_clock_is_named() {
    let node = testnet::node::TestNode::start();
    let mut doctor = std::process::Command::new("faketime");
    doctor
        .args(["-m", "--exclude-monotonic", "-f", "+3h"])
        .arg(testnet::program::attic_node());
    doctor
        .args(["doctor", "--dry-run", "--data-dir"])
        .arg(node.data_dir());
    shows(
        testnet::program::run(&mut doctor),
        "clock differs from the node's by 180 minutes",
    );
}
