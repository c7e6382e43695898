//! The *spool* buffers the blocks of downloads on disk until their NAR is stored or served.
//!
//! Blocks are appended to files without a name. A file disappears with its last block, or with the process, so nothing
//! needs to be cleaned up. Small NARs share files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use attic_store::frame::checksum;
use bytes::Bytes;
use parking_lot::Mutex;

/// Appends blocks to unnamed temporary files. The spool has only a weak reference to a file; its extents keep it open.
pub(super) struct Spool {
    dir: PathBuf,
    /// The length in bytes at which a new file is begun.
    file_len: u64,
    /// The file that is appended to, and its length.
    current: Mutex<(Weak<File>, u64)>,
}

/// The location and checksum of one block in a spool file.
#[derive(Clone)]
pub(super) struct SpoolExtent {
    file: Arc<File>,
    offset: u32,
    len: u32,
    checksum: u64,
}

impl Spool {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            file_len: SHARED_FILE_LEN,
            current: Mutex::default(),
        }
    }

    /// Creates a separate spool if the NAR is large, so that its disk space is freed as soon as its download ends.
    pub(super) fn dedicated_spool(&self, len: u64) -> Option<Self> {
        (len >= SHARED_FILE_LEN).then(|| Self {
            file_len: DEDICATED_FILE_LEN,
            ..Self::new(self.dir.clone())
        })
    }

    /// Appends a block. This blocks on the disk.
    pub(super) fn write(&self, bytes: &[u8]) -> io::Result<SpoolExtent> {
        let (file, offset) = self.reserve(bytes.len() as u64)?;
        file.write_all_at(bytes, offset)?;
        Ok(SpoolExtent {
            file,
            offset: offset as u32,
            len: bytes.len() as u32,
            checksum: checksum(bytes),
        })
    }

    fn reserve(&self, len: u64) -> io::Result<(Arc<File>, u64)> {
        let mut current = self.current.lock();
        let (file, offset) = match current.0.upgrade() {
            Some(file) if current.1 < self.file_len => (file, current.1),
            _ => (Arc::new(tempfile::tempfile_in(&self.dir)?), 0),
        };
        *current = (Arc::downgrade(&file), offset + len);
        Ok((file, offset))
    }

    pub(super) fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.dir);
        disk.map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

impl SpoolExtent {
    /// Reads the block from the disk. Changed bytes are an error, because they may already count as verified.
    pub(super) fn read(&self) -> io::Result<Bytes> {
        let mut bytes = vec![0; self.len as usize];
        self.file.read_exact_at(&mut bytes, self.offset.into())?;
        if checksum(&bytes) != self.checksum {
            return Err(io::Error::other("the disk returned other bytes"));
        }
        Ok(bytes.into())
    }
}

/// This is a compromise: one remaining block keeps its entire file alive, but each file takes a descriptor.
const SHARED_FILE_LEN: u64 = 16 << 20;
/// The offsets of extents must fit into 32 bits.
const DEDICATED_FILE_LEN: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_bytes_are_not_returned() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::new(dir.path().to_owned());
        let one = spool.write(b"one").unwrap();
        let two = spool.write(b"two").unwrap();
        one.file.write_all_at(b"O", 0).unwrap();
        assert!(one.read().is_err());
        assert_eq!(two.read().unwrap(), &b"two"[..]);
    }

    #[test]
    fn a_file_has_no_name_and_ends_with_its_last_block() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::new(dir.path().to_owned());
        let extent = spool.write(b"one").unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        let file = Arc::downgrade(&extent.file);
        drop(extent);
        assert!(file.upgrade().is_none());
    }
}
