//! The life of the Debian package, and the modules of the flake.

use std::env;

use testnet::nix::NixClient;

use super::{Lab, build, printed, shows};
use crate::docs::repository;

#[test]
fn only_a_purge_deletes_the_data() {
    let mut lab = Lab::new();
    let machine = lab.machine();
    machine.root_ok("cd /usr/share; ls man/man1/attic-node-push.1.gz bash-completion/completions/attic-node attic-node/alerts.yml");
    let conf = printed(machine.root("cat /etc/nix/nix.conf"));
    let path = build(&machine, "kept");
    machine.root_ok(&format!("attic-node install; attic-node push main {path}"));
    shows(
        machine.root("dpkg -i /mnt/attic-node.deb; attic-node doctor; attic-node ls main"),
        &path,
    );

    machine.root_ok("dpkg -r attic-node; ! systemctl is-active attic-node");
    assert_eq!(printed(machine.root("cat /etc/nix/nix.conf")), conf);
    shows(
        machine.root("dpkg -i /mnt/attic-node.deb; attic-node install; attic-node ls main"),
        &path,
    );
    machine.root_ok("dpkg -P attic-node; test ! -e /var/lib/attic-node; test ! -e /etc/attic-node");
}

#[test]
fn the_nixos_and_darwin_modules_evaluate() {
    let beside = Some(repository("../shared/nixpkgs-lib")).filter(|dir| dir.exists());
    let Some(nixpkgs) = env::var_os("ATTIC_NODE_TEST_NIXPKGS")
        .map(Into::into)
        .or(beside)
    else {
        return eprintln!("SKIPPED: set ATTIC_NODE_TEST_NIXPKGS to a copy of nixpkgs");
    };
    let tests = repository("cli/packaging/nix/test.nix");
    let lib = format!("import {:?}", nixpkgs.join("lib"));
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
