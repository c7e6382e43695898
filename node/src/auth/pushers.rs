//! Records the paths that each subject has pushed, so that they can be removed later.
//!
//! **Shape**: [`FILES`] files, sharded by subject, so a heavy pusher displaces only its own history and that of few
//! others. Each has one JSON object per line in push order, with empty lines between. A full file is renamed to
//! `*.earlier.jsonl`. If that overwrites an older file, a [`CUT`] line is appended first to mark the loss.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};

use attic_store::{CacheName, StorePath, StorePathHash};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::sys::clock::unix_now;

/// The files that list the paths which each token subject has pushed. All methods block on the disk.
pub(crate) struct SubjectPushLog {
    /// The path from which the names of the shards derive.
    pub(crate) file: PathBuf,
    /// Held while a file is appended to or rotated.
    writing: Mutex<()>,
    /// The last `(subject, cache, paths)` sent to a peer. Peers fetch it in pages, which so need only one scan. It is
    /// locked while a peer is served, so that only one of the expensive scans runs at a time.
    pub(crate) last_reply: tokio::sync::Mutex<Option<(String, CacheName, PushedPaths)>>,
}

/// The paths a subject pushed to a cache.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PushedPaths {
    pub(crate) paths: BTreeSet<StorePathHash>,
    /// Whether older entries may have been lost to rotation.
    pub(crate) is_truncated: bool,
}

#[derive(Serialize, Deserialize)]
struct PushLogLine {
    /// In seconds since 1970.
    at: u64,
    /// Subject of the token.
    by: String,
    cache: CacheName,
    path: StorePath,
}

impl SubjectPushLog {
    pub(crate) fn new(file: PathBuf) -> Self {
        Self {
            file,
            writing: Mutex::default(),
            last_reply: tokio::sync::Mutex::default(),
        }
    }

    /// Records that `subject` pushed these paths. A system crash may lose the last lines.
    pub(crate) fn record(
        &self,
        subject: &str,
        cache: &CacheName,
        paths: Vec<StorePath>,
    ) -> io::Result<()> {
        let at = unix_now();
        // The leading newline ends a partial line that a crash or a full disk may have left.
        let mut lines = vec![b'\n'];
        for path in paths {
            let push = PushLogLine {
                at,
                by: subject.to_owned(),
                cache: cache.clone(),
                path,
            };
            serde_json::to_writer(&mut lines, &push)?;
            lines.push(b'\n');
        }
        let _writing = self.writing.lock();
        let path = self.shard_file(subject);
        let open = || File::options().create(true).append(true).open(&path);
        let mut file = open()?;
        if file.metadata()?.len() > LEN_MAX {
            let earlier = earlier(&path);
            if earlier.try_exists()? {
                writeln!(file, "\n{CUT}")?;
            }
            fs::rename(&path, earlier)?;
            file = open()?;
        }
        file.write_all(&lines)
    }

    pub(crate) fn pushed_by(&self, subject: &str, cache: &CacheName) -> io::Result<PushedPaths> {
        let mut pushed = PushedPaths::default();
        let own = self.shard_file(subject);
        // The newer file is read first. If it is rotated meanwhile, it is then read again as the earlier one.
        for file in [own.clone(), earlier(&own)] {
            let file = match File::open(file) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => file?,
            };
            for line in BufReader::new(file).split(b'\n') {
                let line = line?;
                pushed.is_truncated |= line == CUT.as_bytes();
                if let Ok(push) = serde_json::from_slice::<PushLogLine>(&line)
                    && push.by == subject
                    && push.cache == *cache
                {
                    pushed.paths.insert(*push.path.hash());
                }
            }
        }
        Ok(pushed)
    }

    fn shard_file(&self, subject: &str) -> PathBuf {
        let number = blake3::hash(subject.as_bytes()).as_bytes()[0] % FILES;
        self.file.with_extension(format!("{number}.jsonl"))
    }
}

fn earlier(file: &Path) -> PathBuf {
    file.with_extension("earlier.jsonl")
}

/// The number of files that subjects are spread over.
const FILES: u8 = 16;
/// The size in bytes at which a file is rotated: about two hundred thousand pushes.
const LEN_MAX: u64 = 32 << 20;
/// Marks that an older generation was dropped.
const CUT: &str = "\"cut\"";

#[cfg(test)]
mod tests {
    use super::*;

    fn path(number: u8) -> StorePath {
        StorePath::new(StorePathHash::from_bytes([number; 20]), "x").unwrap()
    }

    fn empty() -> (tempfile::TempDir, SubjectPushLog, CacheName) {
        let dir = tempfile::tempdir().unwrap();
        let pushers = SubjectPushLog::new(dir.path().join("pushers.jsonl"));
        (dir, pushers, "main".parse().unwrap())
    }

    #[track_caller]
    fn check(
        pushers: &SubjectPushLog,
        (by, cache): (&str, &CacheName),
        numbers: &[u8],
        is_truncated: bool,
    ) {
        let paths = numbers.iter().map(|number| *path(*number).hash()).collect();
        let expected = PushedPaths {
            paths,
            is_truncated,
        };
        assert_eq!(pushers.pushed_by(by, cache).unwrap(), expected, "{by:?}");
    }

    #[test]
    fn pushes_are_recorded_for_any_subject_name() {
        let (_dir, pushers, main) = empty();
        let other = "other".parse().unwrap();
        let odd = "a\n\"by\":\"ci\"\u{0}\n\"cut\"\n";
        check(&pushers, ("ci", &main), &[], false);
        pushers.record("ci", &main, vec![path(1), path(2)]).unwrap();
        pushers.record(odd, &main, vec![path(3)]).unwrap();
        pushers.record("ci", &other, vec![path(4)]).unwrap();
        check(&pushers, ("ci", &main), &[1, 2], false);
        check(&pushers, ("ci", &other), &[4], false);
        check(&pushers, (odd, &main), &[3], false);
        check(&pushers, ("", &main), &[], false);
    }

    /// A heavy pusher must not silently erase its own history, or that of all others.
    #[test]
    fn rotation_is_reported_and_spares_other_shards() {
        let (_dir, pushers, main) = empty();
        let file = pushers.shard_file("ci");
        let mut names = (0..).map(|number: u32| number.to_string());
        let other = names.find(|by| pushers.shard_file(by) != file).unwrap();
        pushers.record(&other, &main, vec![path(9)]).unwrap();
        for (number, known, is_truncated) in [
            (1, &[1][..], false),
            (2, &[1, 2], false),
            (3, &[2, 3], true),
            (4, &[3, 4], true),
        ] {
            pushers.record("ci", &main, vec![path(number)]).unwrap();
            check(&pushers, ("ci", &main), known, is_truncated);
            let file = File::options().append(true).open(&file).unwrap();
            file.set_len(LEN_MAX + 1).unwrap();
        }
        check(&pushers, (&other, &main), &[9], false);
    }

    /// An entry appended after a crash or full disk must not be lost with the torn line.
    #[test]
    fn a_torn_line_does_not_affect_others() {
        let (_dir, pushers, main) = empty();
        pushers.record("ci", &main, vec![path(1), path(2)]).unwrap();
        let file = File::options().append(true).open(pushers.shard_file("ci"));
        let file = file.unwrap();
        file.set_len(file.metadata().unwrap().len() - 10).unwrap();
        pushers.record("ci", &main, vec![path(3)]).unwrap();
        check(&pushers, ("ci", &main), &[1, 3], false);
    }
}
