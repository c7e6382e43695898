//! Reads and replaces small text files, secrets among them.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use attic_p2p::identity::has_unix_permissions;
use attic_store::atomic_file::{AtomicFile, sync_parent};
use rustix::fs::StatVfsMountFlags;
use thiserror::Error;

use crate::sys::text;

/// A small file could not be used.
#[derive(Debug, Error)]
pub enum FileError {
    #[error("{action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A secret is accessible to other users, so it must be assumed leaked.
    #[error("{} has mode {mode:04o}, wanted 0600", path.display())]
    Mode {
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    #[error("{} is longer than {} bytes", .0.display(), .1)]
    Long(PathBuf, u64),
    #[error("data directory {} is in use by another process", .0.display())]
    Locked(PathBuf),
}

impl FileError {
    pub(crate) fn new(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::InvalidData,
            Self::Long(..) => true,
            Self::Mode { .. } | Self::Locked(_) => false,
        }
    }

    pub fn is_not_found(&self) -> bool {
        self.kind() == io::ErrorKind::NotFound
    }

    pub(crate) fn kind(&self) -> io::ErrorKind {
        match self {
            Self::Io { source, .. } => source.kind(),
            Self::Mode { .. } | Self::Long(..) | Self::Locked(_) => io::ErrorKind::Other,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSecrecy {
    Secret = 0o600,
    Public = 0o644,
}

/// Makes a directory and those above it where they are missing, for the owner only.
pub(crate) fn make_dir(dir: &Path) -> Result<(), FileError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|source| FileError::new("create", dir, source))
}

/// Atomically replaces `path` with `text`; durable on return.
///
/// The temporary file's name is fixed, so this relies on the data directory's lock.
pub(crate) fn replace_file(
    path: &Path,
    text: &str,
    file_mode: FileSecrecy,
) -> Result<(), FileError> {
    let write = || {
        let mode = file_mode as u32;
        let mut file = AtomicFile::create(path, mode)?;
        // The mode is set again, so that the umask does not affect it.
        file.file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())?;
        file.commit().map(drop)
    };
    write().map_err(|source| FileError::new("write", path, source))
}

/// Writes `text` over the file at `path`, in place. This works on a full disk, but a crash may leave it half written.
pub(crate) fn overwrite_file(path: &Path, text: &str) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

/// Overwrites a small file with spaces, keeping its allocation in case the disk is full. A missing file is no error.
pub(crate) fn blank_file(path: &Path) -> Result<(), FileError> {
    let blank = || {
        let file = OpenOptions::new().write(true).open(path)?;
        let len = file.metadata()?.len().min(SMALL_FILE_MAX);
        file.write_all_at(&vec![b' '; len as usize], 0)
    };
    match blank() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        blanked => blanked.map_err(|source| FileError::new("write", path, source)),
    }
}

/// Removes a file durably. A missing file is not an error.
pub(crate) fn remove_file(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path).and_then(|()| sync_parent(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|source| FileError::new("remove", path, source)),
    }
}

pub(crate) fn read_file(path: &Path) -> Result<String, FileError> {
    let file = File::open(path).map_err(|source| FileError::new("open", path, source))?;
    read_text(path, file, SMALL_FILE_MAX)
}

/// Reads a list that the node wrote itself, and that grows with its tokens, peers or packs.
pub(crate) fn read_list(path: &Path) -> Result<String, FileError> {
    let file = File::open(path).map_err(|source| FileError::new("open", path, source))?;
    read_text(path, file, LIST_FILE_MAX)
}

/// Reads a small text file that only its owner may access.
///
/// The user cannot change the mode of a mounted secret, so the check skips files owned by another
/// user (as OpenSSH does), files without write bits, and read-only file systems.
///
/// **Errors**: [`FileError::Mode`] if others have access and the file system supports modes.
pub fn read_secret(path: &Path) -> Result<String, FileError> {
    let io = |source| FileError::new("open", path, source);
    let file = File::open(path).map_err(io)?;
    let metadata = file.metadata().map_err(io)?;
    let mode = metadata.permissions().mode() & 0o7777;
    let is_ours = metadata.uid() == rustix::process::geteuid().as_raw() && mode & 0o222 != 0;
    if mode & 0o077 != 0 && is_ours && !is_mounted_read_only(&file) && has_unix_permissions(path) {
        let path = path.to_owned();
        return Err(FileError::Mode { path, mode });
    }
    read_text(path, file, SMALL_FILE_MAX)
}

fn is_mounted_read_only(file: &File) -> bool {
    let mounted = rustix::fs::fstatvfs(file);
    mounted.is_ok_and(|mounted| mounted.f_flag.contains(StatVfsMountFlags::RDONLY))
}

fn read_text(path: &Path, file: File, len_max: u64) -> Result<String, FileError> {
    text::read(file, len_max).map_err(|source| match source.kind() {
        io::ErrorKind::FileTooLarge => FileError::Long(path.to_owned(), len_max),
        _ => FileError::new("read", path, source),
    })
}

/// The settings of a cache have lists of keys. This is enough for a thousand of them.
const SMALL_FILE_MAX: u64 = 128 << 10;
/// This is enough for a list of twenty million packs that are to be deleted.
const LIST_FILE_MAX: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_replaced_atomically_with_the_right_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        for (text, file_mode, mode) in [
            ("a", FileSecrecy::Public, 0o644),
            ("b", FileSecrecy::Secret, 0o600),
            ("", FileSecrecy::Secret, 0o600),
        ] {
            replace_file(&path, text, file_mode).unwrap();
            assert_eq!(read_file(&path).unwrap(), text);
            assert_eq!(path.metadata().unwrap().mode() & 0o7777, mode);
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        remove_file(&path).unwrap();
        remove_file(&path).unwrap();
        assert!(read_file(&path).unwrap_err().is_not_found());
    }

    #[test]
    fn a_secret_that_others_can_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        replace_file(&path, "secret", FileSecrecy::Public).unwrap();
        assert!(matches!(
            read_secret(&path),
            Err(FileError::Mode { mode: 0o644, .. })
        ));
        replace_file(&path, "secret", FileSecrecy::Secret).unwrap();
        assert_eq!(read_secret(&path).unwrap(), "secret");
    }

    /// Containers and service managers mount secrets read-only, with a mode the user can't change.
    #[test]
    fn a_secret_that_was_mounted_is_read_whatever_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        fs::write(&path, "secret").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o444)).unwrap();
        assert_eq!(read_secret(&path).unwrap(), "secret");
    }

    #[test]
    fn an_endless_file_is_refused() {
        assert!(matches!(
            read_file(Path::new("/dev/zero")),
            Err(FileError::Long(..))
        ));
    }
}
