//! Tests the program's exit codes, output streams and hints while no node is running.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

/// A home of its own, so that nothing of the user's is read or written.
pub(crate) struct TempHome(TempDir);

impl TempHome {
    pub(crate) fn new() -> TempHome {
        TempHome(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_attic-node"));
        let path = std::env::var_os("PATH").unwrap_or_default();
        command.env_clear();
        command.env("HOME", self.path()).env("PATH", path);
        // Nothing listens on the loopback discard port.
        command.env("ATTIC_NODE_HTTP_LISTEN", "127.0.0.1:9");
        command.args(line.split_whitespace()).stdin(Stdio::null());
        command
    }

    fn check(&self, line: &str, code: i32, message: &str) -> String {
        check(&mut self.command(line), code, &[message])
    }
}

/// Runs `command`, checks the exit code and that stderr has all `messages`, and returns stdout.
pub(crate) fn check(command: &mut Command, code: i32, messages: &[&str]) -> String {
    println!("{command:?}");
    check_output(command.output().unwrap(), code, messages)
}

fn check_output(output: Output, code: i32, messages: &[&str]) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    for message in messages {
        assert_contains(&stderr, message);
    }
    assert!(!stderr.contains('\x1b'), "colours in a pipe: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// The stdout of another program, which must succeed.
pub(crate) fn succeed(command: &mut Command) -> Vec<u8> {
    let output = command.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{command:?}");
    output.stdout
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "no {expected:?} in: {text}");
}

#[test]
fn success_is_0() {
    let home = TempHome::new();
    let prints = |line: &str, expected| assert_contains(&home.check(line, 0, ""), expected);
    prints("--help", "Exit codes: 0 all done");
    assert!(home.check("--version", 0, "").starts_with("attic-node "));
    prints("config show --defaults", "listen = \"127.0.0.1:7745\"");
    prints("config show", "listen = \"127.0.0.1:9\"");
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        prints(&format!("completions {shell}"), "attic-node");
    }
}

#[test]
fn the_help_is_wrapped_for_a_person_and_not_for_a_script() {
    let home = TempHome::new();
    let width = |help: String| help.lines().map(str::len).max().unwrap();
    let mut help = home.command("push --help");
    assert!(width(check(&mut help, 0, &[])) > 100);
    assert!(width(check(help.env("COLUMNS", "80"), 0, &[])) <= 80);
}

#[test]
#[ignore = "needs Nix"]
fn unuse_of_an_unused_cache_is_a_success() {
    TempHome::new().check("unuse main", 0, "\"main\" was not in use");
}

#[test]
fn wrong_usage_is_2() {
    let home = TempHome::new();
    home.check("", 2, "Usage: attic-node");
    home.check("pushh main x", 2, "'push'");
    home.check("push main", 2, "--stdin");
    home.check("status --endpoint ftp://x", 2, "not of the form");
    home.check("status --endpoint nonsense", 2, "http://host:port");
    home.check("cache configure main", 2, "nothing to change");
    let by_hash = "pin add main x psz32zc269jz40cx0spbf4rz4k0q39dj";
    home.check(by_hash, 2, "name the path in full");
}

#[test]
fn config_check_refuses_unknown_keys_with_a_suggestion() {
    let home = TempHome::new();
    home.check("config check", 0, "the defaults are valid");
    let file = home.path().join("config.toml");
    fs::write(&file, "[http]\nlisten = '127.0.0.1:1'\n").unwrap();
    let [check, status, up] = ["config check", "status", "up"]
        .map(|subcommand| format!("{subcommand} --config {}", file.display()));
    home.check(&check, 0, "is valid");
    fs::write(&file, "[http]\nlisen = '127.0.0.1:1'\n").unwrap();
    home.check(&check, 2, "did you mean `http.listen`?");
    home.check(&status, 2, "config.toml:2");
    fs::write(&file, "[log]\nlevel = 'inof'\n").unwrap();
    home.check(&check, 2, "config.toml:2: `log.level` is `inof`, wanted");
    home.check(&up, 2, "`log.level` is `inof`");
    let cap = "[store]\nnar-size-max = '1.5 GiB'\nsize-cap = 0\n";
    fs::write(&file, cap).unwrap();
    let too_small = "config.toml:3: `store.size-cap` is `0`, wanted 1 MiB or more";
    home.check(&check, 2, too_small);
    home.check("config check --config /nonexistent", 2, "/nonexistent");
}

#[test]
fn failure_is_1_with_a_hint() {
    let home = TempHome::new();
    let hint = "hint: start a node with: attic-node up";
    for subcommand in [
        "status",
        "cache list",
        "ls main",
        "gc",
        "use main",
        "key show main",
        "peers",
        "invite",
        "leave",
    ] {
        assert_eq!(home.check(subcommand, 1, hint), "", "stdout is data");
    }
    home.check("push main /nonexistent/path", 1, "read /nonexistent/path");
    home.check("push main /etc/passwd", 1, "not in /nix/store");
    home.check("key import main /nonexistent", 1, "read key /nonexistent");
    home.check("verify", 1, "lock");
    home.check("verify", 1, &format!("{hint}, or name its"));
}

/// `join` starts a node if none is running, but an invalid ticket must not leave a node behind.
#[test]
fn join_starts_no_node_for_a_malformed_ticket() {
    let home = TempHome::new();
    let mut command = home.command("join attic1nonsense");
    command.env("ATTIC_NODE_HTTP_LISTEN", "127.0.0.1:0");
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!stderr.contains("Serving"), "{stderr}");
    check_output(output, 1, &["error: ", "hint: copy the whole ticket"]);
    let data = home.path().join(".local/share/attic-node");
    assert!(!data.exists(), "nothing was made");
}

#[test]
fn a_token_that_others_can_read_is_refused() {
    let home = data_dir_with_token();
    let token = home.path().join("admin-token");
    fs::set_permissions(&token, Permissions::from_mode(0o644)).unwrap();
    let line = format!("status --data-dir {}", home.path().display());
    home.check(&line, 1, "hint: chmod 600");
    fs::set_permissions(&token, Permissions::from_mode(0o600)).unwrap();
    home.check(&line, 1, "hint: start a node");
}

#[test]
fn a_missing_token_file_is_not_taken_for_a_missing_node() {
    let home = TempHome::new();
    let endpoint = format!("unix:{}/socket", home.path().display());
    let line = format!("--token-file absent --endpoint {endpoint} status");
    let output = home.command(&line).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!stderr.contains("start a node"), "{stderr}");
    check_output(output, 1, &["read absent: No such file"]);
}

#[test]
fn an_empty_token_is_called_empty() {
    let home = TempHome::new();
    let token = home.path().join("ci-token");
    fs::write(&token, "\n").unwrap();
    fs::set_permissions(&token, Permissions::from_mode(0o600)).unwrap();
    let file = token.display();
    let endpoint = format!("unix:{}/socket", home.path().display());
    let line = format!("--token-file {file} --endpoint {endpoint} status");
    let error = format!("the token in {file} is empty");
    check(&mut home.command(&line), 1, &[&error, "token create"]);
    let line = format!("--token-file {file} login office {endpoint}");
    home.check(&line, 2, "token is empty");
}

fn data_dir_with_token() -> TempHome {
    let home = TempHome::new();
    let token = home.path().join("admin-token");
    fs::write(&token, "secret\n").unwrap();
    fs::set_permissions(&token, Permissions::from_mode(0o600)).unwrap();
    home
}

/// A killed node leaves its address file behind, and any process may bind that port or the default
/// port.
#[test]
fn the_token_is_not_sent_while_no_node_runs() {
    let home = data_dir_with_token();
    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    stranger.set_nonblocking(true).unwrap();
    let address = stranger.local_addr().unwrap().to_string();
    let check = |subcommands: &[&str], message: &str| {
        for subcommand in subcommands {
            let line = format!("{subcommand} --data-dir {}", home.path().display());
            let mut command = home.command(&line);
            command.env("ATTIC_NODE_HTTP_LISTEN", &address);
            check(&mut command, 1, &[message]);
            let accepted = stranger.accept().map(|_| ()).map_err(|e| e.kind());
            assert_eq!(accepted, Err(ErrorKind::WouldBlock), "{line} connected");
        }
    };
    let not_running = format!("no node runs in {}", home.path().display());
    let subcommands = ["status", "cache list", "gc", "key show main"];
    check(&subcommands, &not_running);
    check(&subcommands, "hint: start a node with: attic-node up");
    let lock = File::create(home.path().join("lock")).unwrap();
    check(&subcommands, &not_running);
    lock.lock().unwrap();
    // Each command waits several seconds.
    check(&["status"], "is starting or stopping");
    lock.unlock().unwrap();
    fs::write(home.path().join("address"), &address).unwrap();
    check(&subcommands, &not_running);
}

#[test]
fn the_admin_token_is_sent_only_to_the_data_directorys_node() {
    let home = data_dir_with_token();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let dir = home.path().display();
    let gets_token = |options: &str| {
        let mut command = home.command(format!("status --data-dir {dir} {options}").trim());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        let mut head = vec![0; 4096];
        let len = stream.read(&mut head).unwrap();
        // The stream is still open, so the command has not connected again.
        child.kill().unwrap();
        child.wait().unwrap();
        let head = String::from_utf8_lossy(&head[..len]).to_ascii_lowercase();
        head.contains("authorization: bearer secret")
    };
    let endpoint = format!("--endpoint http://{address}");
    let recorded = home.path().join("address");
    fs::write(&recorded, &address).unwrap();
    assert!(!gets_token(&endpoint), "no node runs");

    let lock = File::create(home.path().join("lock")).unwrap();
    lock.lock().unwrap();
    assert!(gets_token(""));
    assert!(gets_token(&endpoint));
    assert!(gets_token(&endpoint.replace("127.0.0.1", "localhost")));

    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    fs::write(&recorded, node.local_addr().unwrap().to_string()).unwrap();
    assert!(!gets_token(&endpoint), "the node listens elsewhere");
}

/// A node on an ephemeral port moves when it restarts. The client's error must name the new
/// address.
#[test]
fn error_names_the_new_port_of_a_restarted_node() {
    let home = data_dir_with_token();
    let first = TcpListener::bind("127.0.0.1:0").unwrap();
    let second = TcpListener::bind("127.0.0.1:0").unwrap();
    second.set_nonblocking(true).unwrap();
    let [before, now] = [&first, &second].map(|at| at.local_addr().unwrap().to_string());
    let lock = File::create(home.path().join("lock")).unwrap();
    lock.lock().unwrap();
    let address = home.path().join("address");
    fs::write(&address, &before).unwrap();
    let mut command = home.command(&format!("status --data-dir {}", home.path().display()));
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    // The node accepts the first request and exits before responding.
    let (stream, _) = first.accept().unwrap();
    fs::write(&address, &now).unwrap();
    drop(stream);
    let message = format!("error: the node serves at {now}, not at {before}\nhint: ");
    check_output(child.wait_with_output().unwrap(), 1, &[&message]);
    let accepted = second.accept().map(|_| ()).map_err(|error| error.kind());
    assert_eq!(accepted, Err(ErrorKind::WouldBlock), "nothing was sent");
}

#[test]
fn pushing_nothing_is_success() {
    let home = TempHome::new();
    home.check("push main --stdin", 0, "🤷 Nothing selected.");
}

/// Scripts rely on events even from an empty push.
#[test]
fn an_empty_push_emits_json_events() {
    let home = TempHome::new();
    let plan = json!({
        "event": "plan", "cache": "main", "send": 0, "cached": 0, "upstream": 0, "too_large": 0,
    });
    let done = json!({ "event": "done", "pushed": 0, "failed": 0, "cached": 0, "upstream": 0 });
    let events = |line| -> Vec<Value> {
        let stdout = home.check(line, 0, "");
        stdout.lines().map(|line| line.parse().unwrap()).collect()
    };
    assert_eq!(events("push main --stdin --json"), [plan.clone(), done]);
    assert_eq!(events("push main --stdin --json --dry-run"), [plan]);
}

/// `attic-node … | head` must not complain.
#[test]
fn a_closed_pipe_is_success() {
    let home = TempHome::new();
    let mut child = home
        .command("config show --defaults")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert!(output.stderr.is_empty());
}
