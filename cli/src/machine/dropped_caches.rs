//! Lists, in a file in the node's data directory, the caches that were taken out of nix.conf because they were
//! destroyed. If such a cache is created again, Nix does not trust it automatically, and the node warns of that.

use std::collections::BTreeSet;
use std::fs;

use attic_node_core::config::data_dir::DataDir;
use attic_store::CacheName;

use crate::files;
use crate::machine::conf::ConfScope;
use crate::machine::service::data_dir;

pub(crate) fn add(caches: impl Iterator<Item = CacheName>) {
    change(|dropped| dropped.extend(caches));
}

/// Removes the caches that the system's nix.conf has again.
pub(crate) fn forget_used() {
    change(|dropped| dropped.retain(|name| ConfScope::of_system().read().urls(name).is_empty()));
}

/// Edits the list, and ignores errors: the file only feeds a warning, and must not block the update of Nix's keys.
fn change(change: impl FnOnce(&mut BTreeSet<CacheName>)) {
    let file = DataDir::new(data_dir()).dropped_caches();
    // The node's user owns the directory, and could put a link or a pipe there.
    let is_plain = file.symlink_metadata().is_ok_and(|found| found.is_file());
    let text = if is_plain {
        fs::read_to_string(&file).unwrap_or_default()
    } else {
        String::new()
    };
    let before: BTreeSet<CacheName> = text.lines().filter_map(|line| line.parse().ok()).collect();
    let mut dropped = before.clone();
    change(&mut dropped);
    if dropped != before {
        let lines: Vec<&str> = dropped.iter().map(CacheName::as_str).collect();
        let _ = files::replace(&file, lines.join("\n").as_bytes(), 0o644);
    }
}
