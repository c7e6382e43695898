//! Spares Nix the wait for cache.nixos.org on a machine without internet.
//!
//! Nix wants the priority of every substituter before it asks the first, and tries to fetch those
//! that it does not remember. This has it remember that of cache.nixos.org. The file is only a
//! cache of Nix, so any failure here just brings the wait back.
//!
//! **Source**: `nar-info-disk-cache.cc` of Nix.

use std::path::Path;

use rusqlite::{Connection, OpenFlags};

use crate::nix::program::nix_command;
use crate::system::changes::Changes;

/// `reachable` is the URL of any cache; asking it makes Nix create the file.
pub(crate) fn remember_default_cache(changes: &Changes, reachable: &str) {
    let is_noted = |database: &Connection| {
        database
            .query_one(
                "SELECT 1 FROM BinaryCaches WHERE url = ? AND timestamp = ?",
                ENTRY,
                |_| Ok(()),
            )
            .is_ok()
    };
    let known = databases();
    if !known.is_empty() && known.iter().all(is_noted)
        || !changes.step(format_args!(
            "note the priority of {URL} in Nix's cache, so that Nix does not wait for it offline"
        ))
    {
        return;
    }

    let mut ask = nix_command("nix-store");
    ask.env("HOME", HOME).env_remove("XDG_CACHE_HOME");
    let _ = ask
        .args(["--store", reachable, "--check-validity"])
        .output();
    execute(
        "INSERT INTO BinaryCaches (url, timestamp, storeDir, wantMassQuery, priority) \
         VALUES (?1, ?2, '/nix/store', 1, 40) ON CONFLICT (url) DO UPDATE SET timestamp = ?2",
    );
}

/// Lets the entry expire like any other.
pub(crate) fn forget_default_cache() {
    execute("UPDATE BinaryCaches SET timestamp = 0 WHERE url = ? AND timestamp = ?");
}

fn execute(statement: &str) {
    for database in databases() {
        let _ = database.execute(statement, ENTRY);
    }
}

/// Each format of the cache has a file of its own.
fn databases() -> Vec<Connection> {
    let files = Path::new(HOME)
        .join(".cache/nix")
        .read_dir()
        .into_iter()
        .flatten()
        .flatten();
    let is_cache = |name: &str| name.starts_with("binary-cache-") && name.ends_with(".sqlite");
    let caches = files.filter(|file| file.file_name().to_str().is_some_and(is_cache));
    caches
        .filter_map(|file| {
            Connection::open_with_flags(file.path(), OpenFlags::SQLITE_OPEN_READ_WRITE).ok()
        })
        .collect()
}

const URL: &str = "https://cache.nixos.org";
/// With a time in the future, since newer versions of Nix drop an entry after a week.
const ENTRY: (&str, u32) = (URL, u32::MAX);
/// The daemon runs as root.
const HOME: &str = if cfg!(target_os = "macos") {
    "/var/root"
} else {
    "/root"
};
