//! The service's data in another place, and what a purge leaves.

use super::{Lab, await_path, build, printed};

#[test]
fn install_follows_the_data_to_another_place() {
    let mut lab = Lab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --push main; attic-node cluster init");
    let first = build(&machine, "first");
    await_path(&machine, &first);
    let mut old = "/var/lib/attic-node";
    for (name, new) in [("disk", "/srv/100% big"), ("home", "/home/cache")] {
        machine.root_ok(&format!(
r#"systemctl stop attic-node; mv '{old}' '{new}'; sed -i 's|^data-dir.*|data-dir = "{new}"|' {CONFIG}"#
));
        machine.root("systemctl start attic-node").fails();
        machine.root_ok("attic-node install");
        // Until then, the pusher may have started with its old unit.
        machine.root_ok("rm -rf /var/lib/attic-node/queue");
        await_path(&machine, &first);
        await_path(&machine, &build(&machine, name));
        machine.root_ok("test ! -e /var/lib/attic-node/queue");
        old = new;
    }
    machine.root_ok("journalctl -u attic-node | grep 'cannot write.*sudo attic-node install'");
    assert_eq!(machine.root_ok("attic-node install").stderr, "");
    let inside = "nsenter -m -t $(systemctl show -P MainPID attic-node)";
    machine
        .root(&format!("{inside} touch /srv/x"))
        .fails()
        .prints("Read-only");
    assert_eq!(
        printed(machine.root(&format!("{inside} ls -A /home"))),
        "cache"
    );

    machine
        .root("attic-node uninstall --purge --no-confirm")
        .exits_with(1)
        .prints("stay in /home/cache");
    machine.root_ok(
        "ls /var/backups/attic-node-*; test ! -e /etc/systemd/system/attic-node.service.d",
    );
    machine.root_ok("rm -r /home/cache; attic-node install");
}

#[test]
fn the_data_directory_may_be_a_link() {
    let mut lab = Lab::new();
    let machine = lab.machine();
    machine.root_ok(
        "mkdir /srv/big; ln -s /srv/big /var/lib/attic-node; attic-node install --push main",
    );
    await_path(&machine, &build(&machine, "linked"));
    machine
        .root("chown alice /srv; attic-node install")
        .exits_with(1)
        .prints("cannot be queued below /srv");
}

#[test]
fn a_purge_keeps_the_files_that_the_configuration_names() {
    let mut lab = Lab::new();
    let machine = lab.bare_machine();
    let key = "/var/lib/attic-node/token-key";
    machine.root_ok(&format!(
        r#"/mnt/attic-node install
        head -c 32 /dev/urandom | base64 > key; install -m 600 -o attic-node key {key}
        printf '[auth]\ntoken-keys = ["{key}"]\n' >> {CONFIG}"#
    ));
    machine
        .root_ok("attic-node uninstall --purge --no-confirm")
        .prints("token-key stays");
    assert_eq!(
        printed(machine.root("ls -A /var/lib/attic-node")),
        "token-key"
    );
    machine.root_ok("/mnt/attic-node install");
}

const CONFIG: &str = "/etc/attic-node/config.toml";
