//! Small system functions for tests: files, the environment, the clock, threads and names of store paths.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};
use std::{env, thread};

use tempfile::TempDir;

/// The user that owns nothing else.
pub const NOBODY: u32 = 65_534;

/// Panics unless this process runs as root.
#[track_caller]
pub fn require_root() {
    let hint = "hint: testnet/scripts/test.sh runs the end-to-end tests with sudo";
    assert!(
        rustix::process::geteuid().is_root(),
        "this needs root\n{hint}"
    );
}

/// A new directory, deleted when dropped.
pub fn temp_dir() -> TempDir {
    TempDir::new().expect("make a directory")
}

/// Makes a directory that belongs to [`NOBODY`], in a `parent` that all users may enter.
pub fn dir_of_nobody(parent: &Path, name: &str) -> PathBuf {
    require_root();
    let dir = parent.join(name);
    fs::set_permissions(parent, Permissions::from_mode(0o755)).expect("open the directory");
    fs::create_dir(&dir).expect("make a directory");
    chown(&dir, Some(NOBODY), Some(NOBODY)).expect("give it away, as root");
    dir
}

/// Writes a file that only its owner may read, with its directory. Returns its name.
pub fn write_private(file: &Path, text: &str) -> String {
    fs::create_dir_all(file.parent().expect("a directory")).expect("make a directory");
    fs::write(file, text).expect("write a file");
    fs::set_permissions(file, Permissions::from_mode(0o600)).expect("make it private");
    file.display().to_string()
}

pub(crate) fn read_trimmed(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    text.trim().to_owned()
}

/// Everything below `dir`, sorted. Skips the entries that a running node deletes meanwhile.
pub(crate) fn entries_below(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            paths.extend(entries_below(&entry.path()));
        }
        paths.push(entry.path());
    }
    paths.sort();
    paths
}

/// The regular files below `dir`, sorted.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = entries_below(dir).into_iter();
    entries.filter(|path| path.is_file()).collect()
}

/// The disk space that the files below `dir` take.
pub(crate) fn disk_bytes_below(dir: &Path) -> u64 {
    let metas = files_below(dir).into_iter().flat_map(fs::metadata);
    metas.map(|meta| meta.blocks() * 512).sum()
}

pub(crate) fn env_flag(name: &str) -> bool {
    env::var_os(name).is_some_and(|value| value == "1")
}

/// The number in an environment variable, or `default` if it is not set.
pub fn env_number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().expect(name))
}

/// The time since 1970.
pub fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().expect("the clock is after 1970")
}

/// A number in `/proc/<pid>/stat`. Fields count from the end of the command name, which may contain
/// anything.
pub(crate) fn process_stat(pid: &str, field: usize) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(field)?.parse().ok()
}

/// A /24 of loopback addresses in which `ports` are currently free at the address `host`. No other
/// caller, in any process, gets it until this process ends.
pub(crate) fn free_loopback(host: u8, ports: &[u16]) -> [u8; 3] {
    // A range is unbound until its server is up, and during restarts.
    static RESERVATIONS: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());
    for step in 0..1000 {
        let [.., high, low] = std::process::id().wrapping_add(step * 257).to_be_bytes();
        let high = high | 0x80;
        let name = format!("attic-node-testnet/127.{high}.{low}");
        let name = SocketAddr::from_abstract_name(name).expect("the name is short");
        let Ok(reservation) = UnixListener::bind_addr(&name) else {
            continue;
        };
        let address = Ipv4Addr::new(127, high, low, host);
        let is_free = |port: &u16| TcpListener::bind((address, *port)).is_ok();
        if ports.iter().all(is_free) {
            let mut reservations = RESERVATIONS.lock().expect("no panic under this lock");
            reservations.push(reservation);
            return [127, high, low];
        }
    }
    panic!("no loopback range is free");
}

/// Runs `work` for each of `numbers` on a thread of its own. Returns the results in order.
pub fn in_parallel<T: Send>(numbers: Range<usize>, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = numbers.map(|n| scope.spawn(move || work(n))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.expect("no panic")).collect()
    })
}

/// A store path without its directory.
pub fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The hash part of a store path or of its base name.
pub fn hash_part(path: &str) -> &str {
    &base_name(path)[..32]
}
