//! Keeps a week of records in a directory, one file per day, named by the days since 1970. It blocks on the disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Opens today's file for appending, so that writers need no lock.
pub(super) fn open_todays(dir: &Path, now: u64) -> io::Result<File> {
    fs::create_dir_all(dir)?;
    let file = dir.join((now / DAY).to_string());
    File::options().create(true).append(true).open(file)
}

/// Lists the files of the last seven days, and deletes the older ones.
pub(super) fn prune_and_list(dir: &Path, now: u64) -> Vec<PathBuf> {
    let (recent, old) = split_by_age(dir, now);
    for file in old {
        let _ = fs::remove_file(file);
    }
    recent
}

/// Returns the files of the last seven days, and the older ones.
pub(super) fn split_by_age(dir: &Path, now: u64) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let mut recent = Vec::new();
    let mut old = Vec::new();
    for file in fs::read_dir(dir).into_iter().flatten().flatten() {
        match file.file_name().to_string_lossy().parse::<u64>() {
            Ok(day) if day.abs_diff(now / DAY) > DAYS_KEPT => old.push(file.path()),
            Ok(_) => recent.push(file.path()),
            Err(_) => {}
        }
    }
    (recent, old)
}

pub(super) const DAY: u64 = 86_400;
pub(super) const DAYS_KEPT: u64 = 7;
