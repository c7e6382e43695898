//! Tests upgrading and purging the Debian package, and evaluates the modules of the flake.

use testnet::nix::NixClient;
use testnet::tools;

use super::{MachineLab, PROVEN, build, derivation, printed, wait_for_output};
use crate::docs::repository;

#[test]
fn only_a_purge_deletes_the_data() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("cd /usr/share; ls man/man1/attic-node-push.1.gz bash-completion/completions/attic-node attic-node/alerts.yml");
    let conf = printed(machine.root("cat /etc/nix/nix.conf"));
    let path = build(&machine, "kept");
    machine.root_ok(&format!("attic-node install; attic-node push main {path}"));
    wait_for_output(
        machine.root("dpkg -i /mnt/attic-node.deb; attic-node doctor; attic-node ls main"),
        &path,
    );

    machine.root_ok("dpkg -r attic-node; ! systemctl is-active attic-node");
    assert_eq!(printed(machine.root("cat /etc/nix/nix.conf")), conf);
    wait_for_output(
        machine.root("dpkg -i /mnt/attic-node.deb; attic-node install; attic-node ls main"),
        &path,
    );
    machine.root_ok("dpkg -P attic-node; test ! -e /var/lib/attic-node; test ! -e /etc/attic-node");
}

#[test]
fn an_upgrade_replaces_the_old_settings_and_starts_nothing() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let conf = || printed(machine.root("cat /etc/nix/nix.conf"));
    machine.root_ok("attic-node install; systemctl stop attic-node");
    let current = conf();
    machine.root_ok(
        "sed -i '/^# See a colleague/d; /^narinfo-cache/d' /etc/nix/nix.conf; cat >> /etc/nix/nix.conf <<END
# attic-node use --system: begin
# See a colleague's new path at once.
narinfo-cache-negative-ttl = 0
# A stopped node fails no build.
fallback = true
# Give up quickly on a cache that cannot be reached.
download-attempts = 2
connect-timeout = 30
# attic-node use --system: end
END",
    );
    machine
        .root_ok("dpkg -i /mnt/attic-node.deb")
        .prints("restart nix-daemon");
    assert_eq!(conf(), format!("{current}\nconnect-timeout = 30"));
    machine.root("systemctl is-active attic-node").fails();
    wait_for_output(
        machine.root("systemctl start attic-node; attic-node doctor"),
        PROVEN,
    );
}

#[test]
fn a_purge_takes_the_post_build_hook_out_of_nix() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(
        "attic-node install; attic-node queue hook --queue /var/lib/attic-node/queue '/etc/nix/the hook'; \
         echo post-build-hook = /etc/nix/the hook >> /etc/nix/nix.conf; systemctl restart nix-daemon",
    );
    let queued = build(&machine, "queued");
    let list = machine.root("attic-node queue list --queue /var/lib/attic-node/queue");
    wait_for_output(list, queued.trim_start_matches("/nix/store/"));
    machine.root_ok("dpkg -P attic-node");
    let after = derivation("after", "echo > $out");
    let built = machine
        .user(&format!("nix-build --no-substitute -E '{after}'"))
        .succeeds();
    assert!(!built.stderr.contains("hook"), "{built}");
}

#[test]
fn the_nixos_and_darwin_modules_evaluate_with_nixpkgs() {
    let tests = repository("cli/packaging/nix/test.nix");
    let lib = format!("import {:?}", tools::nixpkgs_lib());
    let failed = NixClient::host().run(
        "nix-instantiate",
        &[
            "--eval",
            "--strict",
            tests.to_str().unwrap(),
            "--arg",
            "lib",
            &lib,
        ],
    );
    assert_eq!(printed(failed), "[ ]");
}
