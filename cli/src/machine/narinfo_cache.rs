//! Makes Nix forget a node that is down, or whose keys have changed.
//!
//! Nix skips a substituter that it cannot open. But before 2.32 it fails a build if it remembers the
//! substituter and then gets no answer.
//!
//! **Source**: `nar-info-disk-cache.cc` and `http-binary-cache-store.cc` of Nix.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags};
use rustix::process::geteuid;

use crate::machine::service::home_of;
use crate::nix::place::user_dir;
use crate::nix_conf::{cache_name, is_same_cache};

/// Forgets the caches of the nodes at these URLs. The files are only caches of Nix, one for each
/// format, so failures are ignored.
pub(crate) fn forget(nodes: &[String]) {
    let is_wanted = |name: &str| name.starts_with("binary-cache-") && name.ends_with(".sqlite");
    let files = directories().into_iter().flat_map(fs::read_dir).flatten();
    for file in files.flatten() {
        if file.file_name().to_str().is_some_and(is_wanted) {
            let _ = forget_in(&file.path(), nodes);
        }
    }
}

fn forget_in(file: &Path, nodes: &[String]) -> rusqlite::Result<()> {
    let database = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    let mut query = database.prepare("SELECT url FROM BinaryCaches WHERE url NOT LIKE '%#%'")?;
    let urls = query.query_map([], |row| row.get(0))?;
    for url in urls.collect::<Result<Vec<String>, _>>()? {
        let is_at = |node| is_same_cache(&url, &format!("{node}/{}", cache_name(&url)));
        if nodes.iter().any(is_at) {
            // A running Nix still refers to the row, so it is renamed and not deleted.
            let rename = "UPDATE BinaryCaches SET url = url || '#' || id WHERE url = ?";
            database.execute(rename, [&url])?;
        }
    }
    Ok(())
}

/// Nix's cache directories: this user's, and for root also the daemon's and that of the owner of a
/// single-user installation.
fn directories() -> Vec<PathBuf> {
    let mut all = Vec::from_iter(user_dir("CACHE", ".cache"));
    if geteuid().is_root() {
        all.extend(DAEMON_DIRS.map(PathBuf::from));
        all.extend(home_of_nix_owner().map(|home| home.join(".cache/nix")));
    }
    all
}

fn home_of_nix_owner() -> Option<PathBuf> {
    let owner = fs::metadata("/nix/var/nix").ok()?.uid();
    if owner == 0 {
        return None;
    }
    home_of(&owner.to_string())
}

/// Of Nix on Linux and on macOS, and of Lix.
const DAEMON_DIRS: [&str; 4] = [
    "/root/.cache/nix",
    "/var/root/.cache/nix",
    "/var/cache/nix",
    "/var/cache/nix/nix",
];
