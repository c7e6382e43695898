//! The Debian package, `install` and `doctor`, on machines with systemd and a multi-user Nix.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use tempfile::TempDir;
use testnet::cluster::SwitchedNetwork;
use testnet::machine::DebianContainer;
use testnet::program::{self, ProgramOutcome, until};
use testnet::sys::temp_dir;

use crate::docs::repository;
use crate::workstation::{derivation, package};

mod admins;
mod advice;
mod build_once;
mod ci;
mod data;
mod doctor;
mod generated;
mod install;
mod jobs;
mod launchd;
mod nixos_cache;
mod offline;
mod one_owner;
mod packages;
mod proxies;
mod recovery;
mod rewritten;
mod roots;
mod sharing;
mod stolen;
mod sudo;
mod team;
mod team_caches;
mod token;
mod tutorial;
mod with_chromium;
mod workweek;

/// A network without internet, whose machines find the program and its package in `/mnt`.
struct MachineLab {
    network: SwitchedNetwork,
    files: TempDir,
}

impl MachineLab {
    fn new() -> MachineLab {
        let files = temp_dir();
        fs::set_permissions(&files, Permissions::from_mode(0o755)).unwrap();
        let pack = r#"strip -o attic-node "$1"; "$0" ./attic-node "$(dpkg --print-architecture)" attic-node.deb"#;
        let mut command = Command::new("sh");
        command
            .args(["-ec", pack])
            .arg(repository("cli/packaging/deb.sh"))
            .arg(program::attic_node())
            .env("DPKG_DEB_COMPRESSOR_TYPE", "none");
        program::run(command.current_dir(&files)).succeeds();
        MachineLab {
            network: SwitchedNetwork::new(),
            files,
        }
    }

    fn bare_machine(&mut self) -> DebianContainer {
        DebianContainer::boot(&mut self.network, self.files.path())
    }

    fn machine(&mut self) -> DebianContainer {
        let machine = self.bare_machine();
        machine.root_ok("dpkg -i /mnt/attic-node.deb");
        machine
    }

    fn machine_with_debians_nix(&mut self) -> DebianContainer {
        let machine = DebianContainer::boot_with_debians_nix(&mut self.network, self.files.path());
        machine.root_ok("dpkg -i /mnt/attic-node.deb");
        machine
    }

    fn machine_with(&mut self, version: &str) -> DebianContainer {
        let machine = self.machine();
        machine.use_nix(version);
        machine
    }
}

fn build(machine: &DebianContainer, name: &str) -> String {
    printed(machine.user(&format!(
        "nix-build --no-substitute -E '{}'",
        package(name, "echo > $out")
    )))
}

#[track_caller]
fn printed(outcome: ProgramOutcome) -> String {
    outcome.succeeds().stdout.trim().to_owned()
}

#[track_caller]
fn wait_for_output(outcome: ProgramOutcome, text: &str) -> ProgramOutcome {
    assert!(outcome.stdout.contains(text), "no {text:?} in {outcome}");
    outcome
}

/// Waits until a machine's node knows a path, without involving its Nix daemon.
#[track_caller]
fn await_path(machine: &DebianContainer, path: &str) {
    let curl = format!(
        "nix --extra-experimental-features nix-command path-info --store http://127.0.0.1:7745/main --option narinfo-cache-negative-ttl 0 {path}"
    );
    until("the path to spread", || {
        machine.user(&curl).status.success()
    });
}

/// Waits until an ordinary user of `machine` has fetched the path.
#[track_caller]
fn fetch(machine: &DebianContainer, path: &str) {
    await_path(machine, path);
    machine
        .user(&format!("nix-store --realise {path}"))
        .succeeds();
}

/// Runs a command on a terminal, and types `ticket` there in two lines, as a mail would have wrapped it.
#[track_caller]
fn enter_ticket(machine: &DebianContainer, command: &str, ticket: &str) {
    let (start, rest) = ticket.split_at(70);
    machine
        .root_ok(&format!(
            "printf '%s\\n' {start} {rest} | script -qec '{command}' /dev/null"
        ))
        .prints("Paste the ticket");
}

/// Whether the system's settings trust this key.
fn trusts(machine: &DebianContainer, key: &str) -> bool {
    let settings = machine.root("nix --extra-experimental-features nix-command show-config");
    printed(settings).contains(key)
}

/// Gives `main` a new key and ends the old one. Returns both, the old one first.
fn replace_key(machine: &DebianContainer) -> [String; 2] {
    let current = || printed(machine.root("attic-node key show main | head -1"));
    let old = current();
    let name = old.split(':').next().unwrap();
    machine.root_ok(&format!(
        "attic-node key rotate main --no-confirm; attic-node key retire main {name} --no-confirm"
    ));
    [old, current()]
}

const PROVEN: &str = "✅ Nix substitutes from \"main\": it fetched";
/// What `sudo` sets when the machines' user runs it.
const BY_SUDO: &str = "SUDO_USER=alice SUDO_UID=$(id -u alice)";
