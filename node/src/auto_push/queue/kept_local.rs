//! Automatic pushes skip the builds that are not packages or come from a working tree, since those may contain secrets.
//! This records such builds for a week in the push queue's directory, for `status` and `queue list`.
//!
//! **Shape** of `stayed/`: a file for each day, named by the days since 1970, with one build on each line, and perhaps
//! a space and a reason. A later package may refer to a listed build, which is then pushed after all.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use attic_store::{StorePath, StorePathHash};

use crate::auto_push::queue::daily_files::{open_todays, prune_and_list, split_by_age};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptBuild {
    pub path: StorePath,
    /// Why it stays, unless that is simply because it is no package.
    pub reason: Option<String>,
}

impl KeptBuild {
    /// The reason of a script or a file of settings that is no package. A day's work makes dozens of them.
    pub const SMALL_TEXT: &str = "it is a small text";
}

pub fn add(queue: &Path, builds: &[&KeptBuild], now: u64) -> io::Result<()> {
    if builds.is_empty() {
        return Ok(());
    }
    let dir = queue.join(DIR);
    prune_and_list(&dir, now);
    let mut lines = String::new();
    for KeptBuild { path, reason } in builds {
        lines += &match reason {
            Some(reason) => format!("{path} {}\n", reason.replace('\n', " ")),
            None => format!("{path}\n"),
        };
    }
    open_todays(&dir, now)?.write_all(lines.as_bytes())
}

/// The recorded builds of a queue, by their hashes. Blocks.
pub fn read(queue: &Path, now: u64) -> BTreeMap<StorePathHash, KeptBuild> {
    let mut builds = BTreeMap::new();
    let (recent, _) = split_by_age(&queue.join(DIR), now);
    for file in recent {
        for line in fs::read_to_string(file).unwrap_or_default().lines() {
            let (path, reason) = line.split_once(' ').unzip();
            if let Ok(path) = path.unwrap_or(line).parse::<StorePath>() {
                let reason = reason.map(str::to_owned);
                builds.insert(*path.hash(), KeptBuild { path, reason });
            }
        }
    }
    builds
}

const DIR: &str = "stayed";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auto_push::queue::daily_files::DAY;

    #[test]
    fn a_build_is_recorded_once_and_for_a_week() {
        let queue = tempfile::tempdir().unwrap();
        let queue = queue.path();
        let [first, second] = [1, 2].map(|number| KeptBuild {
            path: format!("{number:032}-rc").parse().unwrap(),
            reason: (number == 2).then(|| "it has a name".to_owned()),
        });
        add(queue, &[&first, &second], 100 * DAY).unwrap();
        add(queue, &[&first], 103 * DAY).unwrap();
        let counts = [107, 108, 111].map(|day| read(queue, day * DAY).len());
        assert_eq!(counts, [2, 1, 0]);
    }
}
