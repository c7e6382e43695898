//! The services of the NixOS module, on a Debian machine whose files are generated like those of NixOS.

use testnet::machine::Machine;
use testnet::program::until;

use super::{Lab, PROVEN, build, fetch, printed, replace_key, shows, trusts};
use crate::docs::repository;

/// Sets up what the module makes of `followCaches = [ "main" "mian" ]`, `privateCaches = [ "team" ]`
/// and `push = "main"`. `test.nix` checks that its units differ from the package's only as here.
fn like_nixos(lab: &mut Lab, ticket: &str) -> Machine {
    let pusher = repository("cli/packaging/attic-node-push.service.in");
    std::fs::copy(pusher, lab.files.path().join("pusher")).unwrap();
    let machine = lab.machine();
    machine.root_ok(&format!(
        r#"touch /etc/NIXOS; mkdir -p /etc/static /run/current-system /var/lib/sw/bin
        generate() {{ cat > "/tmp/${{1##*/}}"; ln -sf "$(nix-store --add "/tmp/${{1##*/}}")" "/etc/static/${{1##*/}}"; ln -sf "/etc/static/${{1##*/}}" "$1"; }}
        for program in nix nix-store nix-instantiate systemctl; do ln -s "$(command -v $program)" /var/lib/sw/bin; done
        unit() {{ sed 's|^.Service.$|&\nEnvironment=PATH=/var/lib/sw/bin|' | generate "/etc/systemd/system/$1.service"; }}
        unit attic-node < /lib/systemd/system/attic-node.service
        sed 's|^ExecStart=.*|& --file {FOLLOWED} --cache=main --cache=mian --private=team|' /lib/systemd/system/attic-node-follow.service | unit attic-node-follow
        sed 's|@PROGRAM@|/usr/bin/attic-node|; s|@CACHE@|main|' /mnt/pusher | unit attic-node-push
        for pair in multi-user.target:attic-node attic-node.service:attic-node-push; do
          mkdir -p "/etc/systemd/system/${{pair%:*}}.wants"; ln -s "../${{pair#*:}}.service" "/etc/systemd/system/${{pair%:*}}.wants"
        done
        usermod --append --groups nix-users attic-node
        install -m 600 -o attic-node /dev/null /etc/ticket; echo {ticket} > /etc/ticket
        printf 'data-dir = "/var/lib/attic-node"\n[mesh]\nticket-file = "/etc/ticket"\n' | generate /etc/attic-node/config.toml
        attic-node queue hook --queue /var/lib/attic-node/queue - > /etc/push-hook; chmod 755 /etc/push-hook
        {{ cat /etc/nix/nix.conf; printf 'substituters =\npost-build-hook = /etc/push-hook\n!include {FOLLOWED}\n'; }} | generate /etc/nix/nix.conf
        systemctl daemon-reload; systemctl restart nix-daemon; systemctl start attic-node"#
    ));
    machine
}

/// Waits until the daemon has read a file with this key.
fn await_key(machine: &Machine, key: &str) {
    until("the follower", || {
        trusts(machine, key)
            && machine
                .user("attic-node doctor main")
                .stdout
                .contains(PROVEN)
    });
}

#[test]
fn a_machine_of_the_module_joins_pushes_and_follows_a_rotation_that_it_missed() {
    let mut lab = Lab::new();
    let debian = lab.machine();
    debian.root_ok(
        "attic-node install; attic-node cluster init; attic-node cache create team --private",
    );
    let ticket = printed(debian.root("attic-node invite --write main --read '*' --read team"));
    let mut nixos = like_nixos(&mut lab, &ticket);
    await_key(&nixos, &printed(debian.root("attic-node key show main")));
    fetch(&debian, &build(&nixos, "of-nixos"));

    let secret = build(&debian, "secret");
    debian.root_ok(&format!("attic-node push team {secret}"));
    until("the private cache", || {
        let ask = "nix-store --option narinfo-cache-negative-ttl 0 --realise";
        nixos.root(&format!("{ask} {secret}")).status.success()
    });
    shows(
        nixos.root("attic-node doctor team"),
        "✅ Nix substitutes from \"team\"",
    );
    shows(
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

    for command in [
        "install",
        "uninstall",
        "unuse main --system",
        "build-once on",
    ] {
        let refused = nixos
            .root(&format!("attic-node {command} 2>&1"))
            .exits_with(1);
        shows(refused, "services.attic-node");
    }
    assert!(trusts(&nixos, &new));
}

/// With `nix.enable = false`, the module generates its own files, and nix.conf stays the owner's.
#[test]
fn a_module_that_does_not_manage_nix_is_recognised() {
    let mut lab = Lab::new();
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
        shows(refused.exits_with(1), "services.attic-node");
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
    shows(machine.user("attic-node doctor"), PROVEN);

    machine.root_ok("echo 'post-build-hook = /nix/store/gone-hook' >> /etc/nix/nix.conf");
    shows(
        machine.user("attic-node doctor").fails(),
        "its post-build-hook is missing: /nix/store/gone-hook",
    );
}

const FOLLOWED: &str = "/var/lib/attic-node-follow/nix.conf";
