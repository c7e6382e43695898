//! `install` takes cache.nixos.org out of Nix only if Nix cannot reach it.

use testnet::machine::DebianContainer;

use super::nixos_cache::FakeNixosCache;
use super::{MachineLab, printed};

const MOVE: &str = "which Nix cannot reach";

#[test]
fn a_machine_that_reaches_cache_nixos_org_keeps_it() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    assert_kept_if_reachable(&mut lab, &machine);
}

#[test]
fn a_machine_that_reaches_cache_nixos_org_keeps_it_with_debians_nix() {
    let mut lab = MachineLab::new();
    let machine = lab.machine_with_debians_nix();
    assert_kept_if_reachable(&mut lab, &machine);
}

fn assert_kept_if_reachable(lab: &mut MachineLab, machine: &DebianContainer) {
    let substituters =
        "nix --extra-experimental-features nix-command show-config | grep ^substituters";
    let has_it = || printed(machine.root(substituters)).contains("cache.nixos.org");
    machine.root_ok("attic-node install").prints(MOVE);
    assert!(!has_it());

    let cache = FakeNixosCache::serve(lab);
    cache.resolve_on(machine);
    let untrusted = machine.root_ok("attic-node install --dry-run");
    untrusted.prints("let Nix ask cache.nixos.org itself");
    machine.root_ok(FakeNixosCache::TRUST);
    machine.root_ok("attic-node install");
    assert!(has_it());
    machine.root_ok("! grep upstream /etc/attic-node/config.toml");
}

#[test]
fn a_machine_with_a_proxy_keeps_cache_nixos_org() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let moves = |script: &str| machine.root_ok(script).stderr.contains(MOVE);
    let install = "attic-node install --dry-run";
    assert!(moves(install));
    // As with sudo, only a parent has the variable.
    assert!(!moves(&format!(
        "HTTPS_PROXY=http://127.0.0.1:9 sh -c 'env -u HTTPS_PROXY {install}; :'"
    )));
    machine.root_ok(
        "echo 'https_proxy=\"http://127.0.0.1:9\"' > /etc/default/nix; \
         sed -i '/^KillMode/a EnvironmentFile=/etc/default/nix' /lib/systemd/system/nix-daemon.service; \
         systemctl daemon-reload; systemctl stop nix-daemon.service",
    );
    assert!(!moves(install));
}

#[test]
fn the_substituters_of_an_including_file_stay() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("printf 'extra-substituters = file:///srv\\n!include nix.custom.conf\\n' >> /etc/nix/nix.conf");
    assert!(
        !machine
            .root_ok("attic-node install --dry-run")
            .stderr
            .contains(MOVE)
    );
}
