//! Nix's collector spares the builds that the service has yet to push.

use testnet::program::until;

use super::{MachineLab, build, printed};

#[test]
fn a_queued_build_outlasts_a_collection_and_no_root_stays() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let roots = || printed(machine.root("nix-store --gc --print-roots | grep queue || true"));
    machine.root_ok("attic-node install --push main; systemctl stop attic-node");
    let path = build(&machine, "spared");
    machine.user("rm result; nix-store --gc").succeeds();
    machine.root_ok(&format!("test -e {path}; systemctl start attic-node"));
    until("the push to end its root", || roots().is_empty());
    assert!(printed(machine.root("attic-node ls main")).contains("spared"));

    for off in ["install --no-push", "uninstall"] {
        machine.root_ok("attic-node install --push main; systemctl stop attic-node-push");
        let path = build(&machine, &off.replace(' ', ""));
        assert!(roots().contains(&path));
        machine.root_ok(&format!("attic-node {off}"));
        assert_eq!(roots(), "");
    }
}
