//! `demo`, the first command of the README.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use attic_node_core::api::PREFIX;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::{Signal, kill_process};
use tempfile::TempDir;
use testnet::http::Request;
use testnet::mount::MountedFileSystem;
use testnet::program::{self, ProgramOutcome, RunningProgram, until};
use testnet::sys::{NOBODY, dir_of_nobody, in_parallel, temp_dir};
use testnet::tools;

use crate::docs::{MarkdownPage, repository};

/// An ordinary user, whose `PATH` begins with a folder of its own.
struct DemoUser {
    bin: TempDir,
    /// Also the temporary folder.
    home: PathBuf,
}

impl DemoUser {
    fn new() -> DemoUser {
        let bin = temp_dir();
        // Too long for a socket, and no valid part of a URL.
        let home = dir_of_nobody(bin.path(), &"my files ".repeat(15));
        fs::copy(program::attic_node(), bin.path().join("attic-node")).unwrap();
        DemoUser { bin, home }
    }

    fn whose_nix_runs(script: &str) -> DemoUser {
        let user = DemoUser::new();
        let file = user.bin.path().join("nix-store");
        fs::write(&file, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(file, Permissions::from_mode(0o755)).unwrap();
        user
    }

    fn command(&self, program: &str) -> Command {
        let path = format!("{}:/usr/bin:/bin", self.bin.path().display());
        let mut command = Command::new(program);
        command.uid(NOBODY).gid(NOBODY).current_dir(&self.home);
        command.env_clear().env("PATH", path);
        command.env("HOME", &self.home).env("TMPDIR", &self.home);
        command
    }

    fn demo(&self) -> Command {
        // A test run below `nohup` would pass on that SIGHUP is ignored.
        let mut command = self.command("/usr/bin/env");
        command.args(["--default-signal", "attic-node", "demo"]);
        command
    }

    /// Returns the demo once a process of this name runs in its folder.
    fn start_demo_until(&self, name: &str) -> RunningProgram {
        let demo = program::start(&mut self.demo());
        until(name, || self.children().contains(name));
        demo
    }

    /// The names of the processes that work in a demo's folder, one a line.
    fn children(&self) -> String {
        let mut names = String::new();
        for process in fs::read_dir("/proc").unwrap().flatten() {
            let dir = fs::read_link(process.path().join("cwd"));
            if dir.is_ok_and(|dir| dir.parent() == Some(&self.home)) {
                names += &fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            }
        }
        names
    }

    #[track_caller]
    fn assert_nothing_stays(&self) {
        assert_eq!(self.children(), "");
        let files: Vec<_> = fs::read_dir(&self.home).unwrap().collect();
        assert!(files.is_empty(), "{files:?}");
    }
}

#[track_caller]
fn assert_nix_fetches(demo: &mut Command) -> ProgramOutcome {
    let outcome = program::run(demo).succeeds();
    assert_eq!(outcome.stderr, "");
    outcome.prints("stored 0 paths").prints("with Nix")
}

#[test]
fn it_needs_no_file_but_the_program_and_its_libraries() {
    let root = temp_dir();
    let listed = program::run(Command::new("ldd").arg(program::attic_node())).succeeds();
    for library in listed
        .stdout
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
    {
        let copy = root.path().join(&library[1..]);
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(library, copy).unwrap();
    }
    fs::copy(program::attic_node(), root.path().join("attic-node")).unwrap();
    let mut demo = Command::new("chroot");
    demo.arg(root.path())
        .args(["/attic-node", "demo"])
        .env_remove("TMPDIR");
    let outcome = program::run(&mut demo).succeeds();
    assert_eq!(outcome.stderr, "");
    outcome.prints("without Nix (it is not installed)");
}

#[test]
fn it_prints_the_lines_of_the_readme_and_leaves_nothing() {
    let user = DemoUser::new();
    let outcome = assert_nix_fetches(&mut user.demo());
    user.assert_nothing_stays();

    let without_figures = |text: &str| {
        let text = text.replace("KiB", "").replace("MiB", "");
        text.replace(|letter: char| letter.is_ascii_digit(), "")
    };
    let readme = MarkdownPage::read(&repository("README.md"));
    let mut blocks = readme.blocks("console");
    let shown = blocks.find(|block| block.contains("SIGKILL")).unwrap();
    let printed = without_figures(&outcome.stdout);
    for line in shown.lines() {
        assert!(
            printed.contains(&without_figures(line)),
            "{line}\n{outcome}"
        );
    }
}

#[test]
fn two_run_at_once() {
    let user = DemoUser::new();
    in_parallel(0..2, |_| assert_nix_fetches(&mut user.demo()));
    user.assert_nothing_stays();
}

mod long {
    use super::*;

    #[test]
    fn it_fetches_with_newer_nix() {
        for nix in tools::newer_nix() {
            let mut demo = Command::new(program::attic_node());
            let path = format!("{}:/usr/bin:/bin", nix.bin.display());
            assert_nix_fetches(demo.arg("demo").env("PATH", path));
        }
    }
}

#[test]
fn it_checks_the_bytes_itself_if_nix_is_missing() {
    let user = DemoUser::new();
    let outcome = program::run(user.demo().env("PATH", user.bin.path())).succeeds();
    outcome.prints("without Nix (it is not installed)");
    user.assert_nothing_stays();
}

#[test]
fn it_checks_the_bytes_itself_if_nix_does_not_work() {
    for (script, reason) in [
        ("echo no store >&2; exit 1", "it failed: no store"),
        ("exit 0", "it failed"),
        (HANG, "it did not finish"),
    ] {
        let user = DemoUser::whose_nix_runs(script);
        let outcome = program::run(&mut user.demo()).succeeds();
        outcome.prints(&format!("without Nix ({reason}"));
        user.assert_nothing_stays();
    }
}

#[test]
fn it_fails_if_the_bytes_do_not_arrive() {
    let user = DemoUser::whose_nix_runs("find bob -type f -size +100k -exec shred {} +; exit 1");
    let outcome = program::run(&mut user.demo()).exits_with(1);
    assert!(!outcome.stdout.contains("Checked"), "{outcome}");
    outcome.prints("error: fetch ");
    user.assert_nothing_stays();
}

#[test]
fn it_ignores_settings_and_variables() {
    let user = DemoUser::new();
    for file in ["attic-node/config.toml", "nix/nix.conf"] {
        let file = user.home.join(".config").join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "broken").unwrap();
    }
    assert_nix_fetches(user.demo().envs([
        ("ATTIC_NODE_CA_FILE", ""),
        ("ATTIC_NODE_ENDPOINT", "broken"),
        ("ATTIC_NODE_MESH_REPLICAS", "1"),
        ("ATTIC_NODE_TOKEN", "broken"),
        ("NIX_CONFIG", "broken"),
        ("NIX_STORE_DIR", "/broken"),
        ("SSL_CERT_FILE", "/broken"),
        ("http_proxy", "broken://"),
    ]));
}

#[test]
fn it_works_on_a_disk_too_full_for_copies() {
    let disk = MountedFileSystem::tmpfs(640 << 20);
    let filler = File::create(disk.path().join("filler")).unwrap();
    fallocate(filler, FallocateFlags::empty(), 0, 500 << 20).unwrap();
    let mut demo = Command::new(program::attic_node());
    assert_nix_fetches(demo.arg("demo").env("TMPDIR", disk.path())).prints("too full");
}

#[test]
fn a_closed_pipe_does_not_cut_it_short() {
    let user = DemoUser::whose_nix_runs("touch ../reached");
    let (_, closed) = io::pipe().unwrap();
    assert!(user.demo().stdout(closed).status().unwrap().success());
    fs::remove_file(user.home.join("reached")).unwrap();
    user.assert_nothing_stays();
}

#[test]
fn a_signal_leaves_nothing() {
    let user = DemoUser::whose_nix_runs(HANG);
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        for child in ["attic-node", "tail"] {
            let demo = user.start_demo_until(child);
            kill_process(demo.pid(), signal).unwrap();
            demo.wait().exits_with(130);
            user.assert_nothing_stays();
        }
    }
}

#[test]
fn the_nodes_end_with_a_killed_demo() {
    let user = DemoUser::new();
    user.start_demo_until("attic-node").kill();
    until("the nodes to end", || user.children().is_empty());
}

#[test]
fn on_a_terminal_the_page_stays_until_ctrl_c() {
    let user = DemoUser::new();
    let mut script = user.command("script");
    script.args(["-qec", "exec attic-node demo", "/dev/null"]);
    script.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = script.spawn().unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    let screen = BufReader::new(terminal.stdout.take().unwrap());
    let mut lines = screen.lines().map(Result::unwrap);

    let line = lines.find(|line| line.starts_with("Open")).unwrap();
    let address = line.split('/').nth(2).unwrap().parse().unwrap();
    let token = line.split_whitespace().last().unwrap();
    let status = Request::get(&format!("{PREFIX}status")).token(token);
    let responses = [Request::get("/"), status].map(|request| request.send(address));
    keyboard.write_all(b"\x03").unwrap();

    assert!(terminal.wait().unwrap().success());
    assert_eq!(responses.map(|sent| sent.unwrap().status), [200, 200]);
    user.assert_nothing_stays();
}

const HANG: &str = "exec tail -f /dev/null";
