//! A team works under the README's recipe, with a distribution that has the shape of nixpkgs.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use attic_node_core::config::keys::NIXOS_KEY;
use testnet::machine::DebianContainer;
use testnet::nix::{NixClient, NixKeyPair};
use testnet::program::{self, until};

use super::build_once::await_members;
use super::nixos_cache::FakeNixosCache;
use super::{BY_SUDO, MachineLab, await_path, enter_ticket, printed, wait_for_output};
use crate::docs::{recipe, repository};

#[test]
fn main_gets_all_public_builds_of_a_team_and_nothing_else() {
    let team = TeamMachines::new();
    let mut record = WorkweekLog::default();
    let steps: [WorkweekStep; 9] = [
        a_build,
        a_shell,
        edits,
        a_private_project_before_and_after_a_public_one,
        a_home_generation,
        an_image_and_its_test,
        a_public_job,
        an_update_of_stdenv,
        a_collection,
    ];
    for step in steps {
        step(&team, &mut record);
    }
    assert!(record.faults.is_empty(), "{}", record.faults.join("\n"));

    let compiled = &record.compiled;
    assert!(!compiled.is_empty());
    assert!(compiled.values().all(|times| *times == 1), "{compiled:#?}");
    until("the server to have all copies", || {
        listed(&team.server, "main") == record.main
    });
    for machine in team.members() {
        let queue = machine.root_ok("attic-node queue list");
        queue.prints("Nothing is queued");
        machine.root_ok("attic-node doctor");
    }
}

type WorkweekStep = fn(&TeamMachines, &mut WorkweekLog);

const PARSER: [&str; 3] = ["parser", "parser-dev", "parser-man"];
const HOST: [&str; 3] = ["host", "host-hostname", "host-registry"];

fn a_build(team: &TeamMachines, record: &mut WorkweekLog) {
    record.run(&team.anna, "nix-build app -A app");
    record.expect(team, "a build", &[&PARSER[..], &["app"]].concat());
    record.run(&team.ben, "nix-build app -A app");
    record.expect(team, "the same build elsewhere", &[]);
}

/// The shell's environment refers to the working tree, which stays out, and to the sources of `stdenv`.
fn a_shell(team: &TeamMachines, record: &mut WorkweekLog) {
    record.run(&team.anna, "echo password > app/.env");
    record.run(&team.anna, "nix print-dev-env -L -f app development");
    let hooks: Vec<String> = (0..13).map(|number| format!("hook-{number}.sh")).collect();
    let mut expected = vec!["linter", "compiler-flags-1"];
    expected.extend(hooks.iter().map(String::as_str));
    record.expect(team, "a shell", &expected);
    record.run(&team.ben, "echo password > app/.env");
    record.run(&team.ben, "nix print-dev-env -L ./app#development");
    record.expect(team, "the shell of a flake", &[]);
    record.run(
        &team.anna,
        "nix print-dev-env -L -f app shell; nix-build app -A shell",
    );
    record.expect(team, "a shell that reads .env", &[]);
}

/// With `.env` in it, the project's folder is a working tree.
fn edits(team: &TeamMachines, record: &mut WorkweekLog) {
    record.run(&team.anna, "nix-build app -A app");
    record.expect(team, "a build from a working tree", &[]);
    for laptop in [&team.anna, &team.ben] {
        record.run(laptop, "rm app/.env");
    }
    for word in ["second", "third"] {
        let script = format!(
            "echo the {word} version > app/main.txt; \
             nix print-dev-env -L -f app development; nix-build app -A app"
        );
        record.run(&team.anna, &script);
        record.expect(team, "an edit", &["app"]);
    }
}

/// The private cache is the first to get the helper of `buildEnv`, and the setup hook.
fn a_private_project_before_and_after_a_public_one(team: &TeamMachines, record: &mut WorkweekLog) {
    record.build_privately(team, &team.anna, "acme", 1);
    record.expect(team, "a private project", &[]);
    record.run(&team.ben, "nix-build app -A tests");
    record.expect(team, "a public project after a private one", &["tests"]);
    record.build_privately(team, &team.ben, "globex", 1);
    record.expect(team, "a private project after a public one", &[]);
}

fn a_home_generation(team: &TeamMachines, record: &mut WorkweekLog) {
    record.run(&team.ben, "nix-build home");
    record.expect(team, "a home generation", &["editor"]);
}

/// The test says that its empty result is shared. The system that it has tested stays.
fn an_image_and_its_test(team: &TeamMachines, record: &mut WorkweekLog) {
    record.run(&team.anna, "nix-build app -A image");
    record.expect(team, "an image with a ramdisk", &[]);
    record.run(&team.anna, "nix-build app -A hostTest");
    record.expect(team, "a machine test", &["host-test"]);
    record.run(
        &team.ben,
        "echo the third version > app/main.txt; rm -f app/flake.lock",
    );
    record.run(&team.ben, "nix-build app -A hostTest");
    record.expect(team, "the same test elsewhere", &[]);
}

fn a_public_job(team: &TeamMachines, record: &mut WorkweekLog) {
    let ticket = printed(
        team.server
            .root("attic-node invite --read '*' --write main --open"),
    );
    let ci =
        |subcommand| format!("{BY_SUDO} ATTIC_NODE_TICKET={ticket} attic-node ci {subcommand}");
    team.runner.root_ok(&ci("start main"));
    let script = "echo the release > app/main.txt; nix-build app -A host -A tests";
    record.run(&team.runner, script);
    let finished = team.runner.root(&ci("finish"));
    if !finished.status.success() {
        record.fault(format!("the public job fails: {}", finished.stderr));
    }
    let expected = [&HOST[..], &["app", "distribution"]].concat();
    record.expect(team, "a public job", &expected);
}

/// This time the public project comes first, and the private cache is the first to get a source of `stdenv`.
fn an_update_of_stdenv(team: &TeamMachines, record: &mut WorkweekLog) {
    record.run(&team.ben, "nix-build app -A tests --arg release 2");
    let expected = [&PARSER[..], &["tests"]].concat();
    record.expect(team, "an update", &expected);
    record.build_privately(team, &team.anna, "acme", 2);
    record.expect(team, "a private project after the update", &[]);
    record.run(&team.anna, "nix-build app -A host --arg release 2");
    record.expect(team, "a system after the update", &["app"]);
    let script = "nix print-dev-env -L -f app development --arg release 2";
    record.run(&team.ben, script);
    let expected = ["linter", "compiler-flags-2"];
    record.expect(team, "a shell after the update", &expected);
}

/// Nix's collector removes tools and `dev` outputs, and keeps what the system refers to.
fn a_collection(team: &TeamMachines, record: &mut WorkweekLog) {
    for machine in team.members() {
        machine.root_ok("nix-collect-garbage; attic-node gc");
    }
    let left = printed(team.anna.user("ls /nix/store"));
    assert!(
        left.contains("-parser\n") && !left.contains("-parser-dev"),
        "{left}"
    );
    record.expect(team, "a collection", &[]);
    let script = "echo the next release > app/main.txt; nix-build app -A host --arg release 2";
    record.run(&team.anna, script);
    record.expect(team, "a build after a collection", &["app"]);
}

/// Each machine has the public project in `app`, and the private one in `customer`.
struct TeamMachines {
    server: DebianContainer,
    anna: DebianContainer,
    ben: DebianContainer,
    runner: DebianContainer,
    _upstream: FakeNixosCache,
    _lab: MachineLab,
}

impl TeamMachines {
    fn new() -> TeamMachines {
        let mut lab = MachineLab::new();
        let upstream = FakeNixosCache::serve(&mut lab);
        let key = NixKeyPair::generate("cache.nixos.org-1");
        prepare_files(&lab, &key);
        publish_channels(&lab, &upstream, &key);
        let [server, anna, ben, runner] = [(); 4].map(|()| machine(&mut lab, &upstream, &key));
        // As Determinate Nix and the usual Action set it.
        ben.root_ok("echo always-allow-substitutes = true >> /etc/nix/nix.conf");
        let team = TeamMachines {
            server,
            anna,
            ben,
            runner,
            _upstream: upstream,
            _lab: lab,
        };
        team.install();
        let info = team.anna.root_ok("attic-node cache info main 2>&1");
        wait_for_output(info, &key.public);
        team
    }

    fn members(&self) -> [&DebianContainer; 3] {
        [&self.server, &self.anna, &self.ben]
    }

    /// Follows the recipe, and adds the private cache `team`. The deadline allows for a busy processor.
    fn install(&self) {
        for machine in self.members() {
            machine.root_ok(
                r#"mkdir /etc/attic-node
                printf 'data-dir = "/var/lib/attic-node"\n[mesh]\ndeadline = "20s"\n' > /etc/attic-node/config.toml"#,
            );
        }
        // These machines have no sudo.
        let recipe = recipe()
            .replace("sudo ", "")
            .replace("--write main", "--write main --write team");
        let (on_server, on_laptop) = recipe.split_at(recipe.find("# on each laptop").unwrap());
        let ticket = self.server.root_ok(on_server).into_lines().pop().unwrap();
        self.server
            .root_ok("attic-node cache create team --private");
        for laptop in [&self.anna, &self.ben] {
            enter_ticket(laptop, on_laptop, &ticket);
            until("the private cache", || {
                laptop.root("attic-node cache info team").status.success()
            });
            laptop.root_ok(
                "attic-node token create --sub alice --validity 1d --pull team --push team > /etc/team-token",
            );
        }
        for machine in self.members() {
            await_members(machine, 2);
            machine.root_ok("! grep upstream /etc/attic-node/config.toml");
        }
    }
}

/// Fills `/mnt`. The program gets `key` in place of that of cache.nixos.org, so that it needs no
/// setting that users do not make.
fn prepare_files(lab: &MachineLab, key: &NixKeyPair) {
    let script = r#"cp -r "$1" "$2" .; LC_ALL=C sed -i "s|$3|$4|g" attic-node"#;
    let mut command = Command::new("sh");
    command
        .args(["-ec", script, "prepare"])
        .arg(repository("testnet/distribution"))
        .arg(repository("testnet/tests/it/long/machines/workweek"))
        .args([NIXOS_KEY, &key.public]);
    program::run(command.current_dir(&lab.files)).succeeds();
}

fn publish_channels(lab: &MachineLab, upstream: &FakeNixosCache, key: &NixKeyPair) {
    let nix = NixClient::host();
    let paths = nix.build(&format!(
        "builtins.concatMap (release: (import {}/distribution {{ inherit release; }}).channel) [ 1 2 ]",
        lab.files.path().display()
    ));
    let url = format!(
        "file://{}?compression=none&secret-key={}",
        upstream.root.display(),
        key.secret_file()
    );
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    nix.copy_to(&url, &paths).succeeds();
}

fn machine(lab: &mut MachineLab, upstream: &FakeNixosCache, key: &NixKeyPair) -> DebianContainer {
    let machine = lab.bare_machine();
    upstream.resolve_on(&machine);
    machine.root_ok(FakeNixosCache::TRUST);
    let settings = format!(
        "trusted-public-keys = {}\nmax-jobs = 2\nexperimental-features = nix-command flakes",
        key.public
    );
    machine.root_ok(&format!(
        "cp /mnt/attic-node /usr/local/bin; echo '{settings}' >> /etc/nix/nix.conf"
    ));
    machine.user("cp -r /mnt/workweek/* .").succeeds();
    machine
}

/// The week's builds and faults so far. The team goes on after a fault, so that one does not hide the next.
#[derive(Default)]
struct WorkweekLog {
    main: BTreeSet<String>,
    /// How often each package was compiled.
    compiled: BTreeMap<String, usize>,
    faults: Vec<String>,
}

impl WorkweekLog {
    #[track_caller]
    fn run(&mut self, machine: &DebianContainer, script: &str) {
        let outcome = machine.user(script).succeeds();
        for line in outcome.stderr.lines() {
            if let Some((_, path)) = line.split_once("compiling ") {
                *self.compiled.entry(path.to_owned()).or_default() += 1;
            }
        }
    }

    /// Enters a customer's shell under `exec`, and waits until all members know of its builds.
    fn build_privately(
        &mut self,
        team: &TeamMachines,
        laptop: &DebianContainer,
        customer: &str,
        release: u32,
    ) {
        let before = listed(laptop, "team");
        let script = format!(
            "ATTIC_NODE_TOKEN=$(cat /etc/team-token) attic-node exec team -- \
             nix print-dev-env -L -f customer shell --argstr customer {customer} --arg release {release}"
        );
        self.run(laptop, &script);
        let pushed = &listed(laptop, "team") - &before;
        for part in ["program", "environment", "shell-env"] {
            let name = format!("{customer}-{part}");
            assert!(names(&pushed).contains(&name.as_str()), "{pushed:?}");
        }
        until("the server's copies", || {
            listed(&team.server, "team").is_superset(&pushed)
        });
        for machine in team.members() {
            for path in &pushed {
                await_private_path(machine, path);
            }
        }
    }

    /// Waits for the pushes of a step, and checks that `main` has gained just the paths of these names.
    fn expect(&mut self, team: &TeamMachines, step: &str, expected: &[&str]) {
        let mut main = BTreeSet::new();
        for machine in team.members() {
            await_queue(machine);
            main.extend(listed(machine, "main"));
        }
        let gained = &main - &self.main;
        let mut expected = expected.to_vec();
        expected.sort_unstable();
        if names(&gained) != expected {
            let gained = names(&gained);
            self.fault(format!("{step}: main gains {gained:?}, not {expected:?}"));
        }
        assert!(main.is_superset(&self.main), "{step}: main loses paths");
        // Nix remembers a miss, so nobody may ask for a path too early.
        for path in &gained {
            await_path(&team.anna, path);
            await_path(&team.ben, path);
        }
        self.main = main;
    }

    fn fault(&mut self, text: String) {
        eprintln!("fault: {text}");
        self.faults.push(text);
    }
}

/// Waits until all that is still queued is held back.
fn await_queue(machine: &DebianContainer) {
    until("the pushes", || {
        let queue = machine.root_ok("attic-node queue list --json").json();
        let mut reasons = queue
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| &entry["reason"]);
        reasons.all(|reason| reason.as_str().is_some_and(|text| text.contains("private")))
    });
}

fn await_private_path(machine: &DebianContainer, path: &str) {
    let hash = &path["/nix/store/".len()..][..32];
    let curl = format!(
        r#"curl -fsI -H "Authorization: Bearer $(cat /var/lib/attic-node/admin-token)" http://127.0.0.1:7745/team/{hash}.narinfo"#
    );
    until("the private path to spread", || {
        machine.root(&curl).status.success()
    });
}

/// The paths of a cache that a machine's node stores.
fn listed(machine: &DebianContainer, cache: &str) -> BTreeSet<String> {
    let paths = machine.root_ok(&format!("attic-node ls {cache}"));
    paths.into_lines().into_iter().collect()
}

/// Sorted, and without the hashes.
fn names(paths: &BTreeSet<String>) -> Vec<&str> {
    let mut names: Vec<&str> = paths
        .iter()
        .map(|path| path.split_once('-').unwrap().1)
        .collect();
    names.sort_unstable();
    names
}
