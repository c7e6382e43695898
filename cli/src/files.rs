//! Replaces files that belong to people, changing nothing but the contents.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use attic_store::atomic_file::{AtomicFile, PRIVATE_MODE};
use rustix::fs::{Access, access};

/// `None` if there is no such file.
pub(crate) fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Writes the file, which gets `mode` if it is new. Links, owner, group and permissions stay.
///
/// The change is atomic unless a rename would lose one of those, or cannot be done at all.
///
/// **Errors**: [`ErrorKind::ReadOnlyFilesystem`] for a file in the Nix store.
pub(crate) fn write(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let target = writable_target(path)?;
    let Ok(old) = target.metadata() else {
        return rename_over(&target, contents, mode, None);
    };
    if old.nlink() == 1 {
        match rename_over(&target, contents, old.mode(), Some(&old)) {
            // Another user's file or directory, or a file that is mounted into a container.
            Err(error) if NO_RENAME.contains(&error.kind()) => {}
            renamed => return renamed,
        }
    }
    let mut file = File::options().write(true).open(target)?;
    file.write_all(contents)?;
    file.set_len(contents.len() as u64)?;
    file.sync_all()
}

/// Removes the file that `path` is or links to.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(writable_target(path)?)
}

/// Whether a process holds an exclusive lock on the file.
pub(crate) fn is_locked(lock: &Path) -> bool {
    File::open(lock).is_ok_and(|lock| lock.try_lock_shared().is_err())
}

/// Whether this user may change the file, or create it.
pub(crate) fn is_writable(path: &Path) -> bool {
    writable_target(path).is_ok_and(|target| {
        let nearest = target.ancestors().find(|path| path.exists());
        nearest.is_some_and(|path| access(path, Access::READ_OK | Access::WRITE_OK).is_ok())
    })
}

/// Follows links, also one to a file that does not exist yet.
fn writable_target(path: &Path) -> io::Result<PathBuf> {
    let target = match (path.canonicalize(), path.read_link()) {
        (Ok(target), _) => target,
        (Err(error), _) if error.kind() != ErrorKind::NotFound => return Err(error),
        (Err(_), Ok(link)) => writable_target(&directory_of(path).join(link))?,
        (Err(_), Err(_)) => path.to_owned(),
    };
    if target.starts_with("/nix/store") {
        return Err(ErrorKind::ReadOnlyFilesystem.into());
    }
    Ok(target)
}

fn rename_over(path: &Path, contents: &[u8], mode: u32, old: Option<&Metadata>) -> io::Result<()> {
    let dir = directory_of(path);
    fs::create_dir_all(dir)?;
    let temporary = dir.join(format!(".attic-node.{}", std::process::id()));
    let mut next = AtomicFile::create_via(temporary, path, PRIVATE_MODE)?;
    if let Some(old) = old {
        fchown(next.file(), Some(old.uid()), Some(old.gid()))?;
    }
    next.file().set_permissions(Permissions::from_mode(mode))?;
    next.write_all(contents)?;
    next.commit().map(drop)
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

const NO_RENAME: [ErrorKind; 3] = [
    ErrorKind::PermissionDenied,
    ErrorKind::ResourceBusy,
    ErrorKind::ReadOnlyFilesystem,
];
