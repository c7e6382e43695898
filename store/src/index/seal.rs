//! The *seal*: a checksum over the files of the sled index, written when it is closed and verified when it is opened.
//!
//! The sled database mistakes corruption for a torn write, and may silently drop later rows, panic or hang. Files that
//! changed since sled closed them are therefore never opened: the index is rebuilt instead.

use std::fs::{self, File};
use std::hash::Hasher;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use twox_hash::XxHash3_64;

use crate::error::{Result, StoreError};

/// Seals an index on drop. Must be dropped after the last database handle.
pub(super) struct IndexSealGuard {
    dir: PathBuf,
}

impl IndexSealGuard {
    /// Creates the guard for the open index in `dir`, and removes any old seal.
    pub(super) fn new(dir: &Path) -> Self {
        let _ = fs::remove_file(dir.join(FILE));
        Self {
            dir: dir.to_owned(),
        }
    }

    /// Verifies, removes and returns the seal of the index in `dir`. Reads all its files. `None` if the index is new,
    /// or the last process was killed.
    pub(super) fn take(dir: &Path) -> Result<Option<[u8; 8]>> {
        let seal = Self::read(dir);
        let _ = fs::remove_file(dir.join(FILE));
        if seal.is_some() && digest(dir).ok() != seal {
            let why = "its files changed since they were closed";
            return Err(StoreError::IndexDamaged(why.to_owned()));
        }
        Ok(seal)
    }

    /// Reads the seal. Returns `None` if it is missing, or empty as after a power cut.
    pub(super) fn read(dir: &Path) -> Option<[u8; 8]> {
        fs::read(dir.join(FILE)).ok()?.try_into().ok()
    }

    fn write(&self) -> io::Result<()> {
        let database = File::open(self.dir.join("db"))?;
        let until = Instant::now() + CLOSE_TIMEOUT;
        // A sled thread may still be writing, and keeps the file locked until it ends. On timeout, no seal is written.
        while database.try_lock().is_err() {
            if Instant::now() >= until {
                return Ok(());
            }
            thread::sleep(PAUSE);
        }
        fs::write(self.dir.join(FILE), digest(&self.dir)?)
    }
}

impl Drop for IndexSealGuard {
    fn drop(&mut self) {
        if self.write().is_err() {
            // Without a seal, the next start checks the index by reading every row.
            let _ = fs::remove_file(self.dir.join(FILE));
        }
    }
}

/// XXH3 of the names, lengths and contents of all files but the seal.
fn digest(dir: &Path) -> io::Result<[u8; 8]> {
    let mut files = Vec::new();
    list(dir, &mut files)?;
    files.sort();
    let mut hash = XxHash3_64::new();
    let mut buffer = vec![0; BUFFER_LEN];
    for path in files {
        let mut file = File::open(&path)?;
        let name = path.strip_prefix(dir).unwrap_or(&path);
        hash.write(name.as_os_str().as_encoded_bytes());
        hash.write(&file.metadata()?.len().to_le_bytes());
        while let len @ 1.. = file.read(&mut buffer)? {
            hash.write(&buffer[..len]);
        }
    }
    Ok(hash.finish().to_le_bytes())
}

fn list(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            list(&path, files)?;
        } else if !path.ends_with(FILE) {
            files.push(path);
        }
    }
    Ok(())
}

const FILE: &str = "seal";
const BUFFER_LEN: usize = 1 << 20;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(1);
