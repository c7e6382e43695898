//! Tests that a build succeeds despite any fault of the node, the hook, the network or the building member.

use testnet::machine::DebianContainer;
use testnet::program::until;

use super::{
    BootFn, await_members, office, slow_derivation, start, start_waiting, status, with_each_nix,
};
use crate::long::machines::{MachineLab, printed};

/// Ben waits for Anna's build, which does not end by itself. After `fault` he builds it too.
#[track_caller]
fn assert_build_survives(
    [anna, ben]: &[DebianContainer; 2],
    name: &str,
    fault: impl FnOnce(),
    repair: impl FnOnce(),
) {
    let (building, waiting) = start_waiting(anna, ben, name);
    fault();
    assert_eq!(printed(waiting.wait()), "ben", "{name}");
    anna.root_ok("rm -f /etc/hold");
    building.wait();
    repair();
    await_members(anna, 1);
    await_members(ben, 1);
}

/// Commands for [`assert_build_survives`].
fn on<'a>(machine: &'a DebianContainer, script: &'a str) -> impl FnOnce() + 'a {
    move || drop(machine.root_ok(script))
}

const FREEZE: &str = "systemctl kill --signal STOP attic-node";
const THAW: &str = "systemctl kill --signal CONT attic-node";

with_each_nix!(no_fault_of_this_machine_costs_a_build);

fn no_fault_of_this_machine_costs_a_build(boot: BootFn) {
    let mut lab = MachineLab::new();
    let machines = office(&mut lab, boot, ["anna", "ben"], "--share-builds");
    let [anna, ben] = &machines;
    let stop = on(ben, "systemctl stop attic-node");
    assert_build_survives(&machines, "stopped", stop, || {
        assert_eq!(
            printed(start(ben, &slow_derivation("still-stopped")).wait()),
            "ben"
        );
        ben.root_ok("systemctl start attic-node");
    });
    assert_build_survives(&machines, "hung", on(ben, FREEZE), on(ben, THAW));
    let kill = "hook=$(grep -lsaP '^/usr/bin/attic-node\\x00build-hook' /proc/[0-9]*/cmdline | cut -d/ -f3); kill -KILL $hook";
    assert_build_survives(&machines, "crashed", on(ben, kill), || {});

    let (building, waiting) = start_waiting(anna, ben, "upgraded");
    for machine in &machines {
        machine.root_ok("dpkg -i /mnt/attic-node.deb");
    }
    anna.root_ok("rm /etc/hold");
    for build in [waiting, building] {
        build.wait().succeeds();
    }

    let program = "/usr/bin/attic-node";
    for (name, damage) in [
        ("deleted", format!("mv {program} /root")),
        ("empty", format!("install /dev/null {program}")),
        (
            "truncated",
            format!("head -c 100000 /root/attic-node > {program}"),
        ),
    ] {
        ben.root_ok(&damage);
        assert_eq!(printed(start(ben, &slow_derivation(name)).wait()), "ben");
    }
    ben.root("/root/attic-node doctor")
        .fails()
        .prints("Nix does not call the build hook");
}

with_each_nix!(no_fault_of_the_builder_costs_a_build);

fn no_fault_of_the_builder_costs_a_build(boot: BootFn) {
    let mut lab = MachineLab::new();
    let machines = office(&mut lab, boot, ["anna", "ben"], "--share-builds");
    let [anna, ben] = &machines;
    assert_build_survives(
        &machines,
        "failing",
        on(anna, "mv /etc/hold /etc/fail"),
        on(anna, "rm /etc/fail"),
    );
    assert_build_survives(&machines, "asleep", on(anna, FREEZE), on(anna, THAW));
    assert_build_survives(
        &machines,
        "cut",
        || lab.network.cut(0),
        || lab.network.heal(0),
    );

    // Anna has said that she has the result, and then has not.
    until("earlier claims to end", || status(ben).under_way.is_empty());
    anna.root_ok("touch /etc/hold");
    let gone = start(anna, &slow_derivation("gone"));
    until("the claim", || {
        status(ben).under_way.iter().any(|build| build.seconds >= 1)
    });
    anna.root_ok("rm /etc/hold");
    gone.wait().succeeds();
    until("the result", || status(ben).under_way.is_empty());
    until("the deletion", || {
        anna.root("nix-store --delete /nix/store/*-gone")
            .status
            .success()
    });
    let outcome = start(ben, &slow_derivation("gone"))
        .wait()
        .prints("fetching gone, which anna has built in ");
    assert_eq!(printed(outcome), "ben");

    // Anna claims it for ever.
    ben.root_ok("printf '[build-once]\\nwait-max = \"3s\"\\n' >> /etc/attic-node/config.toml; systemctl restart attic-node");
    await_members(ben, 1);
    assert_build_survives(&machines, "endless", || {}, || {});
}
