//! Runs `attic-node hook` as a process. It only queues paths, and so needs neither a node nor Nix.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::program::{TempHome, check};

struct HookUser(TempHome);

impl HookUser {
    fn queue(&self) -> PathBuf {
        self.0.path().join("queue")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.0.command(line);
        command.env("ATTIC_NODE_QUEUE", self.queue());
        command
    }

    /// Calls the hook as Nix does.
    fn hook(&self, paths: &[String]) -> Command {
        let mut command = self.command("hook");
        command
            .env("OUT_PATHS", paths.join(" "))
            .env("DRV_PATH", format!("{}.drv", numbered(0)));
        command
    }

    fn queued(&self) -> Vec<Value> {
        let output = self.command("queue list --json").output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

fn numbered(number: u64) -> String {
    format!("/nix/store/{number:032}-path")
}

#[test]
fn a_tilde_in_the_queue_variable_is_the_home_directory() {
    let home = TempHome::new();
    let elsewhere = tempfile::tempdir().unwrap();
    let hook = |queue: &str, message: &str| {
        let mut command = home.command("hook");
        command
            .current_dir(&elsewhere)
            .env("OUT_PATHS", numbered(1));
        check(command.env("ATTIC_NODE_QUEUE", queue), 0, &[message]);
    };
    hook("~/q", "");
    assert!(home.path().join("q/incoming").exists());
    hook("$HOME", "variables are not expanded");
    assert_eq!(elsewhere.path().read_dir().unwrap().count(), 0);
}

/// Whatever is wrong, Nix goes on building.
#[test]
fn the_hook_reports_errors_but_always_exits_0() {
    let user = HookUser(TempHome::new());
    let check = |mut command: Command, expected: &str| check(&mut command, 0, &[expected]);
    let paths = [numbered(1), numbered(2)];
    check(user.hook(&paths), "");
    assert_eq!(user.queued().len(), 2);
    check(user.command("hook"), "OUT_PATHS is not set");
    check(user.command("hook --nonsense"), "--nonsense");
    let absent = "/nonexistent/queue";
    for (name, value, expected) in [
        (
            "OUT_PATHS",
            "/nix/store/x",
            "/nix/store/x is not a store path",
        ),
        ("OUT_PATHS", "", "OUT_PATHS is empty: read /nix/store/0000"),
        ("ATTIC_NODE_QUEUE", absent, absent),
        ("ATTIC_NODE_QUEUE", "/dev/null", "/dev/null"),
    ] {
        let mut command = user.hook(&paths);
        command.env(name, value);
        check(command, expected);
    }
    let mut nowhere = user.hook(&paths);
    nowhere.env_remove("ATTIC_NODE_QUEUE").env_remove("HOME");
    check(nowhere, "not queued to be pushed");
    let incoming = user.queue().join("incoming");
    fs::write(&incoming, vec![b'\n'; 9 << 20]).unwrap();
    check(user.hook(&paths), "hint: push the queue with");
    fs::remove_file(&incoming).unwrap();
    fs::create_dir(&incoming).unwrap();
    check(user.hook(&paths), "open ");
    let mode = fs::metadata(user.queue()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700, "it is its owner's alone");
}
