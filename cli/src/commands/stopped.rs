//! `stopped`, which systemd runs as root after the node has ended.
//!
//! Nix skips a substituter that it cannot open. But Nix 2.8 aborts a build if it remembers the
//! substituter and then gets no answer, even with `fallback = true`. So Nix is made to forget the node.
//!
//! **Source**: `nar-info-disk-cache.cc` and `http-binary-cache-store.cc` of Nix.

use std::fs;

use rusqlite::{Connection, OpenFlags};

use crate::system::conf::SystemConf;
use crate::system::substituters;

/// The files are only caches of Nix, one for each format, so failures are ignored.
pub(super) fn run() {
    let SystemConf::File(conf) = SystemConf::find() else {
        return;
    };
    let caches = substituters::read(&conf).caches();
    let is_wanted = |name: &str| name.starts_with("binary-cache-") && name.ends_with(".sqlite");
    let files = fs::read_dir("/root/.cache/nix")
        .into_iter()
        .flatten()
        .flatten();
    let files = files.filter(|file| file.file_name().to_str().is_some_and(is_wanted));
    for database in files.flat_map(|file| {
        Connection::open_with_flags(file.path(), OpenFlags::SQLITE_OPEN_READ_WRITE)
    }) {
        for (_, url) in &caches {
            // A running Nix still refers to the row, so it is renamed and not deleted.
            let _ = database.execute(
                "UPDATE BinaryCaches SET url = url || '#' || id WHERE url = ?",
                [url],
            );
        }
    }
}
