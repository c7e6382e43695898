//! Machines that need the same derivation let one of them build it, with each version of Nix.

use attic_node_core::api::builds::BuildsStatus;
use testnet::machine::DebianContainer;
use testnet::program::{self, ProgramOutcome, RunningProgram, until};
use testnet::tools;

use super::{MachineLab, derivation, printed};

mod faults;
mod setup;
mod splitting;
mod withheld;

/// Declares a test for Debian's Nix, for one that ignores `build-hook` in nix.conf, and for the one under test.
macro_rules! with_each_nix {
    ($test:ident) => {
        mod $test {
            use crate::long::machines::MachineLab;
            use crate::long::machines::build_once::machine_with_middle_nix;

            #[test]
            fn with_debians_nix() {
                super::$test(MachineLab::machine_with_debians_nix);
            }

            #[test]
            fn in_the_middle_with_newer_nix() {
                super::$test(machine_with_middle_nix);
            }

            #[test]
            fn with_the_nix_under_test() {
                super::$test(MachineLab::machine);
            }
        }
    };
}
use with_each_nix;

type BootFn = fn(&mut MachineLab) -> DebianContainer;

fn machine_with_middle_nix(lab: &mut MachineLab) -> DebianContainer {
    lab.machine_with(&tools::newer_nix()[0].version)
}

/// A cluster of machines with these names, each of which builds one derivation at a time.
fn office<const N: usize>(
    lab: &mut MachineLab,
    boot: BootFn,
    names: [&str; N],
    options: &str,
) -> [DebianContainer; N] {
    let machines = names.map(|_| boot(lab));
    let mut ticket = String::new();
    for (machine, name) in machines.iter().zip(names) {
        machine.root_ok(&format!(
            "echo {name} > /etc/who; echo 'max-jobs = 1' >> /etc/nix/nix.conf; \
             printf '[mesh]\\nname = \"{name}\"\\ndeadline = \"3s\"\\n' >> /etc/attic-node/config.toml; \
             attic-node install --build-once {options} {ticket}"
        ));
        ticket = printed(machines[0].root("attic-node invite --write main"));
    }
    for machine in machines.iter() {
        await_members(machine, N - 1);
    }
    machines
}

pub(super) fn await_members(machine: &DebianContainer, others: usize) {
    until("the members to connect", || {
        machine
            .root("attic-node status")
            .stdout
            .contains(&format!("({} connected", others + 1))
    });
}

fn status(machine: &DebianContainer) -> BuildsStatus {
    serde_json::from_str(&printed(
        machine.root("attic-node build-once status --json"),
    ))
    .unwrap()
}

/// Takes a second, and on a machine with `/etc/hold` until that is gone. Fails on one with
/// `/etc/fail`. The output names the machine that built it. Its `src` makes it a package.
fn slow_derivation(name: &str) -> String {
    derivation(
        name,
        "/bin/sleep 1; while [ -e /etc/hold ]; do /bin/sleep 0.1; done; [ ! -e /etc/fail ] && /bin/cat /etc/who > $out",
    )
    .replacen("{ ", "{ src = /etc/skel; ", 1)
}

/// Prints the contents of the output.
fn start(machine: &DebianContainer, expression: &str) -> RunningProgram {
    let script = format!("out=$(nix-build --no-out-link -E '{expression}'); cat $out");
    program::start(&mut machine.command("alice", &script))
}

/// Starts a build that `builder` holds, and then the same on `waiter`, until that says that it waits.
pub(super) fn start_waiting(
    builder: &DebianContainer,
    waiter: &DebianContainer,
    name: &str,
) -> (RunningProgram, RunningProgram) {
    until("earlier claims to end", || {
        status(waiter).under_way.is_empty()
    });
    builder.root_ok("touch /etc/hold");
    let building = start(builder, &slow_derivation(name));
    until("the claim to spread", || {
        status(waiter)
            .under_way
            .iter()
            .any(|build| build.seconds >= 2)
    });
    let waiting = start(waiter, &slow_derivation(name));
    waiting.wait_for_stderr(&format!(
        "waiting for {name}, which anna has been building for "
    ));
    (building, waiting)
}

fn builds(outcome: &ProgramOutcome) -> usize {
    outcome.stderr.matches("building '/nix/store/").count()
}

#[test]
fn a_user_who_sets_store_to_daemon_takes_part() {
    let mut lab = MachineLab::new();
    let [anna] = office(&mut lab, MachineLab::machine, ["anna"], "");
    anna.root_ok(
        "attic-node share on --builds; touch /etc/hold; mkdir -p .config/nix; echo 'store = daemon' > .config/nix/nix.conf",
    );
    let script = format!(
        "nix-build --no-out-link -E '{}'",
        slow_derivation("claimed")
    );
    let building = program::start(&mut anna.command("root", &script));
    until("the claim", || !status(&anna).under_way.is_empty());
    anna.root_ok("rm /etc/hold");
    building.wait().succeeds();
}
