//! Tests how machines with `build-once` split the builds that they all need.

use std::time::{Duration, Instant};

use testnet::machine::DebianContainer;
use testnet::program::{self, until};

use super::{BootFn, builds, office, slow_derivation, start, start_waiting, status, with_each_nix};
use crate::long::machines::{MachineLab, derivation, printed};

with_each_nix!(three_machines_split_a_graph_and_a_latecomer_builds_nothing);

fn three_machines_split_a_graph_and_a_latecomer_builds_nothing(boot: BootFn) {
    let mut lab = MachineLab::new();
    let machines = office(&mut lab, boot, ["anna", "ben", "cleo"], "--share-builds");
    a_graph_is_split(&machines);
    a_latecomer_builds_nothing(&machines[0], &machines[1]);
}

fn a_graph_is_split(machines: &[DebianContainer; 3]) {
    let parts = format!(
        "builtins.genList (number: {}) 30",
        slow_derivation("part-${toString number}")
    );
    let top = derivation("top", "/bin/sleep 1; /bin/cat ${toString parts} > $out");
    let graph = format!("let parts = {parts}; in {top}");
    let started = Instant::now();
    let running = machines.each_ref().map(|machine| start(machine, &graph));
    let outcomes = running.map(|command| command.wait().succeeds());
    let together = started.elapsed();
    let counts = outcomes.each_ref().map(builds);
    println!("{counts:?} builds in {together:?}");
    assert!(
        (31..=34).contains(&counts.iter().sum::<usize>()),
        "{}",
        outcomes[0]
    );
    // A machine alone sleeps for this long.
    assert!(together < 31 * Duration::from_secs(1));
}

fn a_latecomer_builds_nothing(anna: &DebianContainer, ben: &DebianContainer) {
    let saved = status(ben).saved_seconds;
    let (building, waiting) = start_waiting(anna, ben, "late");
    ben.root_ok("attic-node status")
        .prints("anna has been building late for ");
    ben.user("attic-node status")
        .succeeds()
        .prints("anna has been building a derivation for ");
    anna.root_ok("attic-node status")
        .prints("this machine has been building late for ");
    anna.root_ok("rm /etc/hold");
    building.wait().succeeds();
    let built = Instant::now();
    let outcome = waiting.wait().succeeds();
    println!("the result came after {:?}", built.elapsed());
    assert!(built.elapsed() < Duration::from_secs(5));
    assert_eq!(
        outcome.stderr.matches("waiting for late").count(),
        1,
        "{outcome}"
    );
    assert_eq!((builds(&outcome), outcome.stdout.trim()), (0, "anna"));
    assert!(saved >= 10 && status(ben).saved_seconds >= saved, "{saved}");
    let metrics = "builtins.readFile (builtins.fetchurl http://127.0.0.1:7745/metrics)";
    let metrics = printed(ben.user(&format!("nix-instantiate --eval -E '{metrics}'")));
    for name in ["claimed", "fetched", "saved_seconds"] {
        let (_, value) = metrics
            .split_once(&format!("\\nattic_node_builds_{name}_total "))
            .expect(name);
        assert!(!value.starts_with('0'), "{name}");
    }
}

#[test]
fn builds_without_a_free_build_user_are_left_to_others() {
    let mut lab = MachineLab::new();
    let [anna, ben] = office(
        &mut lab,
        MachineLab::machine,
        ["anna", "ben"],
        "--share-builds",
    );
    anna.root_ok("gpasswd -M nixbld1,nixbld2 nixbld; touch /etc/hold");
    let parts = format!(
        "builtins.genList (number: {}) 4",
        slow_derivation("part-${toString number}")
    );
    let script = format!("cat $(nix-build --max-jobs 4 --no-out-link -E '{parts}')");
    let building = program::start(&mut anna.command("alice", &script));
    until("the claims", || {
        status(&ben)
            .under_way
            .iter()
            .any(|build| build.seconds >= 2)
    });
    assert_eq!(status(&ben).under_way.len(), 2);
    let helping = start(&ben, &parts);
    until("the other builds to be fetched", || {
        status(&anna).fetched == 2
    });
    anna.root_ok("rm /etc/hold");
    assert_eq!(
        [building, helping].map(|command| builds(&command.wait().succeeds())),
        [2, 2]
    );
}

#[test]
fn pushed_builds_are_waited_for_and_withheld_ones_are_not() {
    let mut lab = MachineLab::new();
    let [anna, ben] = office(
        &mut lab,
        MachineLab::machine,
        ["anna", "ben"],
        "--push main --exclude image",
    );
    let (building, waiting) = start_waiting(&anna, &ben, "pushed");
    let opted_out = format!(
        "cat $(nix-build --option substitute false -E '{}')",
        slow_derivation("opted-out")
    );
    let withheld =
        ["opted-out", "private-source", "image"].map(|name| start(&anna, &slow_derivation(name)));
    for command in &withheld {
        command.wait_for_stderr("building '");
    }
    until("both claims", || status(&ben).under_way.len() == 2);
    assert_eq!(printed(ben.user(&opted_out)), "ben");
    assert_eq!(
        printed(start(&ben, &slow_derivation("private-source")).wait()),
        "ben"
    );
    assert_eq!(
        printed(start(&ben, &slow_derivation("image")).wait()),
        "ben"
    );
    assert_eq!(status(&ben).under_way.len(), 2);

    anna.root_ok("rm /etc/hold");
    assert_eq!(
        [building, waiting].map(|command| printed(command.wait())),
        ["anna"; 2]
    );
    assert_eq!(withheld.map(|command| printed(command.wait())), ["anna"; 3]);
}

with_each_nix!(a_build_behind_small_local_ones_is_claimed_when_it_begins);

fn a_build_behind_small_local_ones_is_claimed_when_it_begins(boot: BootFn) {
    let mut lab = MachineLab::new();
    let [anna, ben] = office(&mut lab, boot, ["anna", "ben"], "--share-builds");
    // The files sort before the libraries, and are slow for as long as `/etc/busy` exists.
    let file = derivation(
        "file-${toString number}",
        "[ ! -e /etc/busy ] || /bin/sleep 0.1; echo > $out",
    )
    .replace(
        " }",
        " preferLocalBuild = true; allowSubstitutes = false; }",
    );
    let target = derivation("library-a", "/bin/sleep 1; /bin/cat /etc/who > $out").replacen(
        "{ ",
        "{ src = /etc/skel; ",
        1,
    );
    let other = slow_derivation("library-b");
    let system = format!("[ ({target}) ({other}) ] ++ builtins.genList (number: {file}) 200");
    anna.root_ok("touch /etc/busy /etc/hold");
    let script = format!("nix-build --max-jobs 2 --no-out-link -E '{system}'");
    let building = program::start(&mut anna.command("alice", &script));
    building.wait_for_stderr("-file-11.drv'...");

    assert_eq!(printed(start(&ben, &target).wait()), "ben");

    anna.root_ok("rm /etc/busy");
    until("the claim of the other library", || {
        status(&ben)
            .under_way
            .iter()
            .any(|build| build.seconds >= 2)
    });
    let waiting = start(&ben, &other);
    waiting.wait_for_stderr("waiting for library-b");
    anna.root_ok("rm /etc/hold");
    assert_eq!(printed(waiting.wait()), "anna");
    assert_eq!(builds(&building.wait().succeeds()), 201);
}
