//! With `--packages-only`, automatic pushes skip the builds that are not made from source code, since those may contain
//! secrets. This records such builds for a week in the push queue's directory, so that `attic-node status` counts them.
//!
//! **Shape** of `stayed/`: a file for each day, named by the days since 1970, with the hash of one build on each line.
//! A count would not do, because a later package may refer to the build, which is then pushed after all.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use attic_store::{StorePath, StorePathHash};

use crate::push_queue::daily_files::{open_todays, prune_and_list};

/// Adds builds to the record of a queue.
pub fn add(queue: &Path, builds: &[&StorePath], now: u64) -> io::Result<()> {
    if builds.is_empty() {
        return Ok(());
    }
    let dir = queue.join(DIR);
    // This deletes the old files, which `read` would never do on a machine where no node runs.
    prune_and_list(&dir, now);
    let mut lines = String::new();
    for build in builds {
        lines += &format!("{}\n", build.hash());
    }
    open_todays(&dir, now)?.write_all(lines.as_bytes())
}

/// The recorded builds of a queue. Blocks.
pub(crate) fn read(queue: &Path, now: u64) -> BTreeSet<StorePathHash> {
    let mut builds = BTreeSet::new();
    for file in prune_and_list(&queue.join(DIR), now) {
        let text = fs::read_to_string(file).unwrap_or_default();
        let hashes = text.lines().map(str::parse::<StorePathHash>);
        builds.extend(hashes.flatten());
    }
    builds
}

const DIR: &str = "stayed";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::push_queue::daily_files::DAY;

    #[test]
    fn a_build_is_recorded_once_and_for_a_week() {
        let queue = tempfile::tempdir().unwrap();
        let queue = queue.path();
        let [first, second] = [1, 2].map(|number| format!("{number:032}-rc").parse().unwrap());
        add(queue, &[&first, &second], 100 * DAY).unwrap();
        add(queue, &[&first], 103 * DAY).unwrap();
        let counts = [107, 108, 111].map(|day| read(queue, day * DAY).len());
        assert_eq!(counts, [2, 1, 0]);
    }
}
