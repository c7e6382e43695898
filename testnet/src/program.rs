//! Runs programs with captured output, a timeout and descriptive failures.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, ExitStatus, Output, Stdio};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, mem, thread};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::sys::env_flag;

/// Longest a program may run before the test that started it fails. With NARs of 4 GiB, some
/// programs compress one for a quarter of an hour.
pub fn time_max() -> Duration {
    let has_long_timeout = is_large_run() || HAS_LONG_TIMEOUT.load(Ordering::Relaxed);
    Duration::from_secs(if has_long_timeout { 3600 } else { 300 })
}

/// Gives all later programs as much time as slow tests do.
pub fn use_long_timeout() {
    HAS_LONG_TIMEOUT.store(true, Ordering::Relaxed);
}

static HAS_LONG_TIMEOUT: AtomicBool = AtomicBool::new(false);

/// The result of running a program.
#[derive(Debug)]
pub struct ProgramOutcome {
    command: String,
    /// The exit status.
    pub status: ExitStatus,
    /// Everything it wrote to its standard output.
    pub stdout: String,
    /// Everything it wrote to its standard error.
    pub stderr: String,
}

impl ProgramOutcome {
    /// Panics with the output unless the program succeeded.
    #[track_caller]
    pub fn succeeds(self) -> ProgramOutcome {
        assert!(self.status.success(), "{self}");
        self
    }

    /// Panics with the output unless the program exited with `code`.
    #[track_caller]
    pub fn exits_with(self, code: i32) -> ProgramOutcome {
        assert_eq!(self.status.code(), Some(code), "{self}");
        self
    }

    /// Panics with the output unless the program exited with a nonzero code.
    #[track_caller]
    pub fn fails(self) -> ProgramOutcome {
        let has_failed = matches!(self.status.code(), Some(1..));
        assert!(has_failed || self.is_nix_crash_after_error(), "{self}");
        self
    }

    /// On a busy machine, Nix 2.34 sometimes crashes while it exits, after it has reported a failed download.
    fn is_nix_crash_after_error(&self) -> bool {
        let last_line = self.stderr.lines().last();
        self.command.starts_with("nix")
            && self.status.signal() == Some(Signal::SEGV.as_raw())
            && last_line.is_some_and(|line| line.starts_with("error: "))
    }

    /// Panics with the output unless stdout or stderr contains `text`.
    #[track_caller]
    pub fn prints(self, text: &str) -> ProgramOutcome {
        self.prints_any(&[text])
    }

    /// Like [`ProgramOutcome::prints`], for a message that versions of Nix word differently.
    #[track_caller]
    pub fn prints_any(self, texts: &[&str]) -> ProgramOutcome {
        let found = texts
            .iter()
            .any(|text| self.stdout.contains(text) || self.stderr.contains(text));
        assert!(found, "expected to read {texts:?} in\n{self}");
        self
    }

    /// The lines of its standard output.
    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.stdout.lines()
    }

    /// The lines of its standard output, owned.
    pub fn into_lines(self) -> Vec<String> {
        self.lines().map(str::to_owned).collect()
    }

    /// Its standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}\n{self}"))
    }
}

impl Display for ProgramOutcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        writeln!(f, "$ {}\n{}", self.command, self.status)?;
        write!(
            f,
            "--- stdout\n{}\n--- stderr\n{}",
            self.stdout, self.stderr
        )
    }
}

/// A running program.
#[derive(Debug)]
pub struct RunningProgram {
    command: String,
    pid: Pid,
    output: Receiver<Output>,
    /// Standard error so far.
    stderr: Arc<Mutex<Vec<u8>>>,
    started: Instant,
}

impl RunningProgram {
    /// Its process id.
    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// Waits until it has written `text` to standard error.
    #[track_caller]
    pub fn wait_for_stderr(&self, text: &str) {
        until(&format!("`{}` to print {text:?}", self.command), || {
            let stderr = self.stderr.lock().expect("no panic under this lock");
            String::from_utf8_lossy(&stderr).contains(text)
        });
    }

    /// Waits for the exit and also returns peak resident memory in bytes.
    #[track_caller]
    pub fn wait_measuring_memory(self) -> (ProgramOutcome, u64) {
        let mut peak = 0;
        while let Some(now) = rss_peak(self.pid) {
            peak = now;
            thread::sleep(Duration::from_millis(5));
        }
        (self.wait(), peak)
    }

    /// Sends SIGKILL and returns the output so far.
    pub fn kill(self) -> ProgramOutcome {
        // The process may have exited already.
        let _ = kill_process(self.pid, Signal::KILL);
        self.wait()
    }

    /// Asks the program to end, as `kill` does, and waits until it has.
    #[track_caller]
    pub fn terminate(self) -> ProgramOutcome {
        let _ = kill_process(self.pid, Signal::TERM);
        self.wait()
    }

    /// Waits for its end. Panics when it runs for longer than [`time_max`].
    #[track_caller]
    pub fn wait(self) -> ProgramOutcome {
        let time_max = time_max();
        let left = time_max.saturating_sub(self.started.elapsed());
        let output = match self.output.recv_timeout(left) {
            Ok(output) => output,
            Err(RecvTimeoutError::Disconnected) => panic!("lost `{}`", self.command),
            Err(RecvTimeoutError::Timeout) => {
                let _ = kill_process(self.pid, Signal::KILL);
                let stderr = self.stderr.lock().expect("no panic under this lock");
                let stderr = String::from_utf8_lossy(&stderr);
                panic!(
                    "`{}` ran for more than {time_max:?}\n{stderr}",
                    self.command
                );
            }
        };
        ProgramOutcome {
            command: self.command.clone(),
            status: output.status,
            stdout: String::from_utf8_lossy_owned(output.stdout),
            stderr: without_slow_steps(&String::from_utf8_lossy(&output.stderr)),
        }
    }
}

/// The program names these steps only if they take long, which depends on the machine's load.
fn without_slow_steps(stderr: &str) -> String {
    let steps = [
        "Checking the node and Nix…\n",
        "Connecting to the other members…\n",
        "Waiting for the node…\n",
    ];
    stderr
        .split_inclusive('\n')
        .filter(|line| !steps.contains(line))
        .collect()
}

/// A failed test leaves no process behind.
impl Drop for RunningProgram {
    fn drop(&mut self) {
        if thread::panicking() && matches!(self.output.try_recv(), Err(TryRecvError::Empty)) {
            let _ = kill_process(self.pid, Signal::KILL);
        }
    }
}

/// A server that appends its output to a log file, killed when dropped.
#[derive(Debug)]
pub struct ServerProcess {
    child: Child,
    log: PathBuf,
}

impl ServerProcess {
    /// Starts `command` without input.
    #[track_caller]
    pub fn start(command: &mut Command, log: &Path) -> ServerProcess {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("open a log");
        let log = log.to_owned();
        command.stdout(file.try_clone().expect("log")).stderr(file);
        let child = command
            .stdin(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("start {command:?}: {error}"));
        ServerProcess { child, log }
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("signal a server");
    }

    #[track_caller]
    pub(crate) fn stop(mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        soon("a server to stop", || self.child.try_wait().expect("wait"))
    }

    /// Like [`soon`], but fails at once when the server exits.
    #[track_caller]
    pub(crate) fn wait_for<T>(&self, what: &str, mut ready: impl FnMut() -> Option<T>) -> T {
        let log = || fs::read_to_string(&self.log).unwrap_or_default();
        soon(what, || {
            assert!(rss_peak(self.pid()).is_some(), "it exited:\n{}", log());
            ready()
        })
    }

    /// Waits for a value in the log, between `start` and `end`.
    #[track_caller]
    pub(crate) fn wait_for_logged<T: FromStr>(&self, start: &str, end: char) -> T {
        self.wait_for(start, || {
            let log = fs::read_to_string(&self.log).ok()?;
            let (value, _) = log.split_once(start)?.1.split_once(end)?;
            value.trim().parse().ok()
        })
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts `command`, with nothing on its standard input.
#[track_caller]
pub fn start(command: &mut Command) -> RunningProgram {
    start_reading(command, Stdio::null())
}

/// Starts `command`, which reads `stdin`.
#[track_caller]
pub fn start_reading(command: &mut Command, stdin: Stdio) -> RunningProgram {
    let text = describe(command);
    let mut child = command
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("start `{text}`: {error}"));
    let pid = Pid::from_child(&child);
    let stderr = Arc::new(Mutex::new(Vec::new()));
    let copied = {
        let pipe = child.stderr.take().expect("it is piped");
        let stderr = stderr.clone();
        thread::spawn(move || copy(pipe, &stderr))
    };
    let (sender, output) = channel();
    let all = stderr.clone();
    thread::spawn(move || {
        let mut output = child.wait_with_output().expect("a child can be waited for");
        copied.join().expect("the copier does not panic");
        output.stderr = mem::take(&mut all.lock().expect("no panic under this lock"));
        sender.send(output)
    });
    RunningProgram {
        command: text,
        pid,
        output,
        stderr,
        started: Instant::now(),
    }
}

fn copy(mut pipe: ChildStderr, all: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 4096];
    while let Ok(len @ 1..) = pipe.read(&mut buffer) {
        let mut all = all.lock().expect("no panic under this lock");
        all.extend_from_slice(&buffer[..len]);
    }
}

/// Runs `command` to its end.
#[track_caller]
pub fn run(command: &mut Command) -> ProgramOutcome {
    start(command).wait()
}

/// Runs `command` on a terminal of 80 by 24. All that it shows there is the outcome's `stdout`.
#[track_caller]
pub fn run_on_terminal(command: &Command) -> ProgramOutcome {
    let mut line = "stty cols 80 rows 24; exec".to_owned();
    for word in std::iter::once(command.get_program()).chain(command.get_args()) {
        line.extend([" '", word.to_str().expect("UTF-8"), "'"]);
    }
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => script.env(name, value),
            None => script.env_remove(name),
        };
    }
    run(script.env("TERM", "xterm"))
}

/// The program under test: `ATTIC_NODE_BIN`, or what cargo has built with the running test's profile.
pub fn attic_node() -> PathBuf {
    if let Some(path) = env::var_os("ATTIC_NODE_BIN") {
        return PathBuf::from(path);
    }
    let exe = env::current_exe().expect("a program knows where it is");
    // A test lies in `build/PACKAGE/HASH/out` below the profile's folder.
    let dirs = exe.ancestors().skip(1).take(5);
    let found = dirs.map(|dir| dir.join("attic-node")).find(|p| p.is_file());
    found.expect("no attic-node beside this program\nhint: cargo build --workspace --bins")
}

/// Waits until `ready` gives something. Panics, naming `what`, when that takes longer than `limit`.
///
/// For events in other processes: it polls, less often the longer it waits.
#[track_caller]
pub fn eventually<T>(what: &str, limit: Duration, mut ready: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = ready() {
            return found;
        }
        assert!(started.elapsed() < limit, "waited {limit:?} for {what}");
        // Frequent polling would take CPU from the awaited process.
        thread::sleep(
            (started.elapsed() / 8).clamp(Duration::from_millis(5), Duration::from_millis(250)),
        );
    }
}

/// Like [`eventually`], for something that takes seconds on an idle machine.
#[track_caller]
pub fn soon<T>(what: &str, ready: impl FnMut() -> Option<T>) -> T {
    eventually(what, Duration::from_secs(90), ready)
}

/// Like [`soon`], for a condition.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    soon(what, || condition().then_some(()));
}

/// The directory in which the scripts put test data and programs.
pub fn user_cache() -> PathBuf {
    let home = || PathBuf::from(env::var_os("HOME").expect("HOME is set")).join(".cache");
    env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from)
}

/// Most memory the process ever had resident, in bytes; `None` once it has ended.
pub fn rss_peak(pid: Pid) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
    let (kib, _) = status.split_once("VmHWM:")?.1.split_once(" kB")?;
    let kib: u64 = kib.trim().parse().ok()?;
    Some(kib << 10)
}

/// Formats a command line, without shell quoting.
pub fn describe(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Whether slow tests are enabled, with NARs of up to 4 GiB.
pub fn is_large_run() -> bool {
    env_flag("ATTIC_NODE_TEST_LARGE")
}
