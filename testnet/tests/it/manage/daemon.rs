//! `use` beside a Nix daemon, which takes most settings only from users that it trusts.

use std::fs;
use std::process::Command;

use tempfile::TempDir;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, RunningProgram, until};
use testnet::seed::TestRng;
use testnet::sys::temp_dir;
use testnet::upload::SyntheticUpload;

/// A private Nix daemon on the host store that does not trust the test's user.
struct UntrustingNixDaemon {
    dir: TempDir,
    process: Option<RunningProgram>,
}

impl UntrustingNixDaemon {
    fn start() -> UntrustingNixDaemon {
        let dir = temp_dir();
        let conf = "build-users-group =\nsubstituters =\ntrusted-users = nobody\n";
        fs::write(dir.path().join("nix.conf"), conf).expect("write nix.conf");
        let mut daemon = UntrustingNixDaemon { dir, process: None };
        daemon.start_again();
        daemon
    }

    fn start_again(&mut self) {
        if let Some(process) = self.process.take() {
            process.terminate();
        }
        let socket = self.dir.path().join("socket");
        // A daemon that was stopped leaves its socket.
        let _ = fs::remove_file(&socket);
        let mut command = Command::new("nix-daemon");
        // With `NIX_REMOTE` set, the daemon would connect to itself endlessly.
        let command = self.configure(&mut command).env_remove("NIX_REMOTE");
        self.process = Some(program::start(command));
        until("the daemon to listen", || socket.exists());
    }

    fn configure<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        let dir = self.dir.path();
        command
            .env("NIX_CONF_DIR", dir)
            .env("NIX_DAEMON_SOCKET_PATH", dir.join("socket"))
    }

    /// Points a command at this daemon and its settings.
    fn reach<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        self.configure(command).env("NIX_REMOTE", "daemon")
    }
}

impl Drop for UntrustingNixDaemon {
    fn drop(&mut self) {
        if let Some(process) = self.process.take() {
            process.terminate();
        }
    }
}

/// Following each hint in turn ends with Nix substituting from the cache.
#[test]
fn use_reports_whether_the_daemon_applies_the_setting() {
    let node = TestNode::start();
    let mut daemon = UntrustingNixDaemon::start();
    let use_main = |daemon: &UntrustingNixDaemon| -> ProgramOutcome {
        program::run(daemon.reach(&mut node.cli().command(&["use", "main"])))
    };
    let untrusted = use_main(&daemon)
        .exits_with(1)
        .prints("its daemon ignores such settings of users");
    assert!(!untrusted.stderr.contains('✅'), "{untrusted}");
    let mut lines = untrusted.stderr.lines();
    let hint = lines.find_map(|line| line.strip_prefix("hint: set it for all users: "));
    let hint = hint.unwrap_or_else(|| panic!("no hint: {untrusted}"));
    assert_eq!(
        untrusted.stderr.matches("--system").count(),
        1,
        "{untrusted}"
    );
    // A dry run, since the command would restart the host's daemon.
    let mut shell = Command::new("sh");
    let dry_run = format!("{} --dry-run", hint.trim_start_matches("sudo "));
    program::run(daemon.reach(shell.args(["-c", &dry_run]))).prints(&node.public_key("main"));
    let conf = daemon.dir.path().join("nix.conf");
    let lines = node.run_ok(&["use", "main", "--print"]).stdout;
    fs::write(&conf, fs::read_to_string(&conf).unwrap() + &lines).unwrap();
    let outdated = use_main(&daemon)
        .exits_with(1)
        .prints("its daemon was started before that was set");
    outdated.prints("hint: start it again: ");
    daemon.start_again();
    use_main(&daemon)
        .succeeds()
        .prints("✅ Nix substitutes from \"main\"");
}

#[test]
fn the_bytes_served_survive_a_restart() {
    let mut node = TestNode::start();
    let upload = SyntheticUpload::random(&mut TestRng::new(1), "counted", 1000);
    node.publish("main", &upload);
    node.read_complete(&upload.path());
    let before = node.status();
    assert!(before.sent.local > 1000);
    node.stop();
    node.start_again();
    let after = node.status();
    assert_eq!(
        (after.sent, after.counted_since),
        (before.sent, before.counted_since)
    );
}
