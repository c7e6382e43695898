//! Replaces a file atomically: the contents go to a temporary file beside it, which is then
//! renamed. A reader sees the old contents or the new ones, never a part.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Replaces the file at `path` with `contents`; durable on return. See [`AtomicFile::create`].
pub fn replace(path: &Path, contents: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut file = AtomicFile::create(path, mode)?;
    file.write_all(contents.as_ref())?;
    file.commit().map(drop)
}

/// Like [`replace`], but does not wait for the disk: a power failure may leave the file torn.
pub fn replace_unsynced(path: &Path, contents: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut file = AtomicFile::create(path, mode)?;
    file.write_all(contents.as_ref())?;
    file.commit_unsynced().map(drop)
}

/// Makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// The next version of a file, while it is written. Dropping it without a commit removes it.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    temporary: TempFileGuard,
    path: PathBuf,
}

impl AtomicFile {
    /// Starts the next version of `path` in `<path>.tmp`, with `mode` less the umask.
    ///
    /// The name is fixed so that crashes do not pile up files. The caller keeps other writers out.
    pub fn create(path: &Path, mode: u32) -> io::Result<Self> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!(".{TEMPORARY_EXTENSION}"));
        Self::create_via(temporary.into(), path, mode)
    }

    /// Like [`AtomicFile::create`], with the caller's temporary name in the same directory. Any file there is removed.
    pub fn create_via(temporary: PathBuf, path: &Path, mode: u32) -> io::Result<Self> {
        // A leftover is not reused: it has its own mode, and may be a link.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed?,
        }
        let mut options = File::options();
        options.read(true).write(true).create_new(true).mode(mode);
        Ok(Self {
            file: options.open(&temporary)?,
            temporary: TempFileGuard {
                path: temporary,
                is_renamed: false,
            },
            path: path.to_owned(),
        })
    }

    /// The temporary file, open for reading and writing.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Puts the file in place and returns it, still open; durable on return.
    ///
    /// **Errors** leave the old version in place, unless only the sync of the directory failed.
    pub fn commit(mut self) -> io::Result<File> {
        self.file.sync_all()?;
        self.temporary.rename_to(&self.path)?;
        sync_parent(&self.path)?;
        Ok(self.file)
    }

    /// Like [`AtomicFile::commit`], but does not wait for the disk.
    pub fn commit_unsynced(mut self) -> io::Result<File> {
        self.temporary.rename_to(&self.path)?;
        Ok(self.file)
    }

    /// Like [`AtomicFile::commit`], but a file that exists stays, which is not an error.
    pub fn commit_if_absent(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        // Linking, unlike renaming, fails when the name is taken.
        match fs::hard_link(&self.temporary.path, &self.path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            // exFAT and many network shares have no links.
            Err(_) if !self.path.exists() => self.temporary.rename_to(&self.path)?,
            linked => linked?,
        }
        drop(self.temporary);
        sync_parent(&self.path)
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A file that is removed on drop unless it was renamed.
#[derive(Debug)]
struct TempFileGuard {
    path: PathBuf,
    is_renamed: bool,
}

impl TempFileGuard {
    fn rename_to(&mut self, path: &Path) -> io::Result<()> {
        fs::rename(&self.path, path)?;
        self.is_renamed = true;
        Ok(())
    }
}

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The mode of an ordinary file: the umask alone decides who may use it.
pub const DEFAULT_MODE: u32 = 0o666;
/// The mode of a file that only its owner may use.
pub const PRIVATE_MODE: u32 = 0o600;
pub(crate) const TEMPORARY_EXTENSION: &str = "tmp";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    fn contents(dir: impl AsRef<Path>) -> Vec<String> {
        let paths = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut texts: Vec<_> = paths
            .map(|path| fs::read_to_string(path).unwrap())
            .collect();
        texts.sort();
        texts
    }

    #[test]
    fn the_old_version_stays_until_the_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        replace(&path, "old", DEFAULT_MODE).unwrap();
        let write = || {
            let mut file = AtomicFile::create(&path, DEFAULT_MODE).unwrap();
            file.write_all(b"new").unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), "old");
            file
        };
        drop(write());
        assert_eq!(contents(&dir), ["old"]);
        write().commit().unwrap();
        assert_eq!(contents(&dir), ["new"]);
    }

    #[test]
    fn a_leftover_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let other = dir.path().join("other");
        fs::write(&other, "other").unwrap();
        symlink(&other, dir.path().join("x.tmp")).unwrap();
        replace_unsynced(&path, "secret", PRIVATE_MODE).unwrap();
        assert_eq!(contents(&dir), ["other", "secret"]);
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn the_first_commit_if_absent_wins() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["first", "second"] {
            let mut file = AtomicFile::create(&dir.path().join("x"), DEFAULT_MODE).unwrap();
            file.write_all(text.as_bytes()).unwrap();
            file.commit_if_absent().unwrap();
            assert_eq!(contents(&dir), ["first"]);
        }
    }
}
