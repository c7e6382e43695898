//! The files that the NixOS module makes, on a Debian machine that runs them as NixOS would.

use std::process::Command;

use testnet::machine::DebianContainer;
use testnet::program::{self, until};
use testnet::tools;

use super::{MachineLab, PROVEN, build, fetch, printed, replace_key, trusts, wait_for_output};
use crate::docs::repository;

/// A machine with a read-only store, and all that [`switch`] needs.
fn like_nixos(lab: &mut MachineLab) -> DebianContainer {
    let mut copy = Command::new("cp");
    copy.args(["--recursive", "--dereference"])
        .arg(tools::nixpkgs_lib())
        .arg(repository("cli/packaging"))
        .arg(repository("testnet/scripts/nixos"));
    program::run(copy.arg(lab.files.path())).succeeds();
    let machine = lab.bare_machine();
    let nix = tools::newer_nix().pop().expect("at least one").version;
    machine.root_ok(&format!("/mnt/nixos/prepare.sh {nix}"));
    machine
}

/// Evaluates the module with these options, and switches to its files.
#[track_caller]
fn switch(machine: &DebianContainer, options: &str) {
    machine.root_ok(&format!("/mnt/nixos/switch.sh '{{ {options} }}'"));
}

/// Waits until the daemon has read a file with this key.
fn await_key(machine: &DebianContainer, key: &str) {
    until("the follower", || {
        trusts(machine, key)
            && machine
                .user("attic-node doctor main")
                .stdout
                .contains(PROVEN)
    });
}

#[test]
fn a_machine_of_the_module_joins_pushes_and_follows_a_rotation_that_it_missed_with_nixpkgs_with_newer_nix()
 {
    let mut lab = MachineLab::new();
    let debian = lab.machine();
    debian.root_ok(
        "attic-node install; attic-node cluster init; attic-node cache create team --private",
    );
    let ticket = printed(debian.root("attic-node invite --write main --read '*' --read team"));
    let mut nixos = like_nixos(&mut lab);
    nixos.root_ok(&format!(
        "install -m 600 -o attic-node /dev/null /etc/ticket; echo {ticket} > /etc/ticket"
    ));
    let joining = r#"settings.mesh.ticket-file = "/etc/ticket";"#;
    switch(&nixos, joining);
    // The node's unit stays as it is, so it does not start the two new ones.
    switch(
        &nixos,
        &format!(
            r#"{joining} followCaches = [ "main" "mian" ]; privateCaches = [ "team" ]; push = "main"; packagesOnly = false;"#
        ),
    );
    await_key(&nixos, &printed(debian.root("attic-node key show main")));
    fetch(&debian, &build(&nixos, "of-nixos"));

    let secret = build(&debian, "secret");
    debian.root_ok(&format!("attic-node push team {secret}"));
    until("the private cache", || {
        let query = "nix-store --option narinfo-cache-negative-ttl 0 --realise";
        nixos.root(&format!("{query} {secret}")).status.success()
    });
    wait_for_output(
        nixos.root("attic-node doctor team"),
        "✅ Nix substitutes from \"team\"",
    );
    wait_for_output(
        nixos.root("journalctl --unit attic-node-follow"),
        "no cache \"mian\"",
    );

    nixos.root_ok("systemctl stop attic-node");
    let [old, new] = replace_key(&debian);
    nixos.reboot();
    await_key(&nixos, &new);
    until("the old key to go", || !trusts(&nixos, &old));
    let path = build(&debian, "after");
    debian.root_ok(&format!("attic-node push main {path}"));
    fetch(&nixos, &path);
    fetch(&debian, &build(&nixos, "after-the-reboot"));

    for command in [
        "install",
        "uninstall",
        "unuse main --system",
        "build-once on",
    ] {
        let refused = nixos
            .root(&format!("attic-node {command} 2>&1"))
            .exits_with(1);
        wait_for_output(refused, "services.attic-node");
    }
    assert!(trusts(&nixos, &new));
}

#[test]
fn a_join_by_hand_reports_no_fault_with_nixpkgs_with_newer_nix() {
    let mut lab = MachineLab::new();
    let debian = lab.machine();
    debian.root_ok(
        "attic-node install; attic-node cluster init; attic-node cache create team --private",
    );
    let ticket = printed(debian.root("attic-node invite --read '*'"));
    let nixos = like_nixos(&mut lab);
    switch(&nixos, r#"followCaches = [ "main" ];"#);
    await_key(&nixos, &printed(nixos.root("attic-node key show main")));
    // The follower may always come too late.
    let joined = nixos.root_ok(&format!(
        "systemctl stop attic-node-follow; attic-node join {ticket}"
    ));
    assert!(!joined.stderr.contains('❌'), "{joined}");
    wait_for_output(nixos.user("attic-node doctor"), PROVEN);
    wait_for_output(nixos.root("attic-node doctor team"), "privateCaches");
    nixos.root_ok("systemctl set-environment http_proxy=http://127.0.0.1:9");
    wait_for_output(
        nixos.root("attic-node doctor --dry-run"),
        "networking.proxy.noProxy",
    );
}

/// With `nix.enable = false`, the module generates its own files, and nix.conf stays the owner's.
#[test]
fn a_module_that_does_not_manage_nix_is_recognised() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(&format!(
        r#"generate() {{ cat > /tmp/text; ln -sf "$(nix-store --add /tmp/text)" "$1"; }}
        echo 'data-dir = "/var/lib/attic-node"' | generate /etc/attic-node/config.toml
        echo '!include {FOLLOWED}' | generate /etc/attic-node/nix.conf
        sed 's|^ExecStart=.*|& --file {FOLLOWED} --cache=main|' /lib/systemd/system/attic-node-follow.service |
          generate /etc/systemd/system/attic-node-follow.service
        echo 'substituters =' >> /etc/nix/nix.conf
        systemctl daemon-reload; systemctl start attic-node"#
    ));
    machine.user("attic-node status").succeeds();
    for command in ["install", "uninstall", "build-once on"] {
        let refused = machine.root(&format!("attic-node {command} 2>&1"));
        wait_for_output(refused.exits_with(1), "services.attic-node");
    }

    let advice = machine.root("attic-node doctor").fails().stdout;
    let (_, command) = advice.split_once("Run: ").expect("a command to paste");
    until("the follower", || {
        machine
            .root(&format!("test -s {FOLLOWED}"))
            .status
            .success()
    });
    machine.root_ok(command.lines().next().unwrap());
    wait_for_output(machine.user("attic-node doctor"), PROVEN);

    machine.root_ok("echo 'post-build-hook = /nix/store/gone-hook' >> /etc/nix/nix.conf");
    wait_for_output(
        machine.user("attic-node doctor").fails(),
        "its post-build-hook is missing: /nix/store/gone-hook",
    );
}

const FOLLOWED: &str = "/var/lib/attic-node-follow/nix.conf";
