//! A test user with a home directory and a Nix store, on a machine without a node.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use testnet::nix::EMPTY_TREE;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome};
use testnet::sys::temp_dir;

pub(crate) struct Workstation(TempDir);

impl Workstation {
    pub(crate) fn new() -> Workstation {
        let station = Workstation(temp_dir());
        for dir in ["etc", "nix"] {
            fs::create_dir(station.file(dir)).unwrap();
        }
        fs::write(station.file("etc/nix.conf"), NIX_CONF).unwrap();
        station
    }

    /// With the login `work`.
    pub(crate) fn logged_in(node: &TestNode, token: &str) -> Workstation {
        let station = Workstation::new();
        station.run_ok(&format!(
            "attic-node login work http://{} {token}",
            node.address()
        ));
        station
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a shell script in the home, with a `/nix` of its own.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> ProgramOutcome {
        let path = format!(
            "{}:{}",
            program::attic_node().with_file_name("").display(),
            std::env::var("PATH").unwrap()
        );
        let mut command = Command::new("unshare");
        command
            .args([
                "--mount",
                "sh",
                "-ec",
                &format!("mount --bind nix /nix; {script}"),
            ])
            .current_dir(&self.0)
            .env_clear()
            .env("PATH", path)
            .env("HOME", self.0.path())
            .env("TMPDIR", self.0.path())
            .env("NIX_CONF_DIR", self.file("etc"));
        program::run(&mut command)
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, script: &str) -> ProgramOutcome {
        self.run(script).succeeds()
    }

    /// Builds `./result`, and returns its path.
    #[track_caller]
    pub(crate) fn build(&self, name: &str, script: &str) -> String {
        let built = self.run_ok(&format!(
            "nix-build --no-substitute -E '{}'",
            derivation(name, script)
        ));
        built.stdout.trim().to_owned()
    }

    /// Whether Nix gets the path into an emptied store, whatever it has remembered.
    pub(crate) fn can_fetch(&self, path: &str) -> bool {
        self.run_ok("rm -rf result .cache; nix-store --gc");
        self.run(&format!("nix-store --realise {path}"))
            .status
            .success()
    }
}

/// Its paths differ between tests, since Nix deletes no path that any process on the host has in its environment.
pub(crate) fn derivation(name: &str, script: &str) -> String {
    format!(
        r#"derivation {{ name = "{name}"; system = "{}-linux"; builder = "/bin/sh"; args = [ "-c" "{script}" ]; testProcess = {}; }}"#,
        std::env::consts::ARCH,
        std::process::id()
    )
}

/// A [`derivation`] with a `src`, which automatic pushes send.
pub(crate) fn package(name: &str, script: &str) -> String {
    derivation(name, script).replacen("{ ", &format!("{{ src = {EMPTY_TREE}; "), 1)
}

const NIX_CONF: &str = "\
build-users-group =
sandbox = false
substituters =
accept-flake-config = true
experimental-features = nix-command flakes
gc-reserved-space = 0
";
