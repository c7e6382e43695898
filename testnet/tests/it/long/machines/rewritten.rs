//! Tests recovery after another program has rewritten nix.conf following `install`.

use testnet::machine::DebianContainer;
use testnet::program::until;

use super::{MachineLab, build, printed, wait_for_output};

fn is_healthy(machine: &DebianContainer) -> bool {
    printed(machine.root("attic-node status")).contains("is healthy")
}

#[track_caller]
fn assert_pushes(machine: &DebianContainer, name: &str) {
    build(machine, name);
    until("the build to be pushed", || {
        printed(machine.root("attic-node ls main")).contains(name)
    });
}

#[test]
fn lost_lines_are_reported_and_a_plain_install_restores_them() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let our_lines = || printed(machine.root("grep -v '^#' /etc/nix/nix.conf | sort"));
    let rewrite = "cp /etc/template /etc/nix/nix.conf; systemctl restart nix-daemon";
    machine
        .root_ok("cp /etc/nix/nix.conf /etc/template; attic-node install --push main --build-once");
    let installed = our_lines();

    machine.root_ok(&format!("{rewrite}; systemctl restart attic-node"));
    for subcommand in ["status", "doctor"] {
        let report = machine.root(&format!("attic-node {subcommand}"));
        wait_for_output(
            wait_for_output(report, "have lost lines"),
            "post-build-hook",
        );
    }
    machine.root_ok("cmp /etc/template /etc/nix/nix.conf; attic-node install");
    assert_eq!(our_lines(), installed);
    assert!(is_healthy(&machine));
    assert_pushes(&machine, "restored");

    machine.root_ok(&format!(
        "printf '#!/bin/sh\\n' > /etc/other; chmod 700 /etc/other; \
         echo 'post-build-hook = /etc/other' >> /etc/template; {rewrite}"
    ));
    let advice = machine.root_ok("attic-node install").prints("/etc/other");
    wait_for_output(machine.root("attic-node status"), "another post-build-hook");
    let line = advice.stderr.split('`').find(|span| span.starts_with('['));
    machine.root_ok(&format!(
        "echo '{}' >> /etc/other; attic-node install --push main",
        line.unwrap()
    ));
    assert!(is_healthy(&machine));
    assert_pushes(&machine, "chained");

    machine.root_ok(&format!(
        "{rewrite}; attic-node unuse main --system; attic-node build-once off; attic-node install --no-push"
    ));
    assert!(is_healthy(&machine));
    machine.root_ok("attic-node install; cmp /etc/template /etc/nix/nix.conf");
}
