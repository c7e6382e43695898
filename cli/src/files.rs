//! Edits users' files while preserving their links, owner and permissions, and writes files with secrets safely.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use attic_store::atomic_file::{AtomicFile, PRIVATE_MODE};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{Pid, geteuid, test_kill_process};
use tempfile::TempDir;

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
/// **Errors**: [`ErrorKind::ReadOnlyFilesystem`] for a file in the Nix store; a device or a pipe.
pub(crate) fn write(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let target = writable_target(path)?;
    let Ok(old) = target.metadata() else {
        return rename_over(&target, contents, mode, None);
    };
    // A rename would detach other hard links to the file, so such a file is overwritten in place.
    if old.nlink() == 1 {
        match rename_over(&target, contents, old.mode(), Some(&old)) {
            // A rename fails in another user's directory, for another user's file, and for one mounted in a container.
            Err(error) if NO_RENAME.contains(&error.kind()) => {}
            renamed => return renamed,
        }
    }
    let mut file = File::options().write(true).open(target)?;
    file.write_all(contents)?;
    file.set_len(contents.len() as u64)?;
    file.sync_all()
}

/// Replaces whatever is at `path`, even a link, by a new file.
pub(crate) fn replace(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    rename_over(path, contents, mode, None)
}

/// Atomically replaces whatever is at `path` by a link.
pub(crate) fn link(path: &Path, target: &Path) -> io::Result<()> {
    let dir = directory_of(path);
    fs::create_dir_all(dir)?;
    let temporary = temporary_in(dir);
    let _ = fs::remove_file(&temporary);
    symlink(target, &temporary)?;
    fs::rename(temporary, path)
}

/// This user's directory for what outlasts a command, but is no node's data.
pub(crate) fn state_home() -> Option<PathBuf> {
    let path_in = |name| std::env::var_os(name).map(PathBuf::from);
    let dir = |name| path_in(name).filter(|dir| dir.is_absolute());
    let base = dir("XDG_STATE_HOME").or_else(|| Some(dir("HOME")?.join(".local/state")))?;
    Some(base.join("attic-node"))
}

/// Creates `dir` and its missing parents, so that only this user can enter them.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Creates a directory with a random name in `parent`, which only this user can enter.
pub(crate) fn private_temp_dir(parent: &Path, prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new()
        .prefix(prefix)
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)
}

/// The accounts that may read a file with a secret.
#[derive(Clone, Copy)]
pub(crate) enum SecretReaders {
    Owner,
    /// Also the group, if the file allows that already.
    OwnerAndGroup,
}

/// Writes a secret into a file of this user. A file that others could read is replaced by a new one,
/// since they may have it open.
///
/// **Errors**: those of [`check_secret_file`] and [`write()`].
pub(crate) fn write_secret(path: &Path, secret: &[u8], readers: SecretReaders) -> io::Result<()> {
    check_secret_file(path)?;
    let others = match readers {
        SecretReaders::Owner => 0o077,
        SecretReaders::OwnerAndGroup => 0o007,
    };
    if path.metadata().is_ok_and(|old| old.mode() & others != 0) {
        match rename_over(&writable_target(path)?, secret, PRIVATE_MODE, None) {
            Err(error) if NO_RENAME.contains(&error.kind()) => {
                // A file system without permissions, as on a USB stick, may refuse this.
                let _ = fs::set_permissions(path, Permissions::from_mode(PRIVATE_MODE));
            }
            renamed => return renamed,
        }
    }
    write(path, secret, PRIVATE_MODE)
}

/// Refuses to put a secret into a device, a pipe, or a file or link of another user.
pub(crate) fn check_secret_file(path: &Path) -> io::Result<()> {
    writable_target(path)?;
    let me = geteuid().as_raw();
    let is_foreign_link = path
        .symlink_metadata()
        .is_ok_and(|link| link.uid() != me && link.uid() != 0);
    if is_foreign_link || path.metadata().is_ok_and(|file| file.uid() != me) {
        return Err(io::Error::other(
            "it belongs to another user, who could read the secret: name a new file, or run this as that user",
        ));
    }
    Ok(())
}

/// Removes the file that `path` is or links to.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    let target = writable_target(path)?;
    remove_leftovers(directory_of(&target));
    fs::remove_file(target)
}

/// Whether a process holds an exclusive lock on the file.
pub(crate) fn is_locked(lock: &Path) -> bool {
    File::open(lock).is_ok_and(|lock| lock.try_lock_shared().is_err())
}

/// Whether the file is known to have changed after `time`, and not in the future.
pub(crate) fn is_newer(path: &Path, time: SystemTime) -> bool {
    let modified = path.metadata().and_then(|file| file.modified());
    modified.is_ok_and(|modified| time < modified && modified <= SystemTime::now())
}

/// Whether the file or folder is root's, and no other user may change it or what root has put into it.
pub(crate) fn is_root_only(metadata: &Metadata) -> bool {
    let is_sticky_folder = metadata.is_dir() && metadata.mode() & 0o1000 != 0;
    metadata.uid() == 0 && (metadata.mode() & 0o022 == 0 || is_sticky_folder)
}

/// The innermost folder through which a user other than root could replace `file`, or its link's target.
pub(crate) fn first_user_writable_dir(file: &Path) -> Option<PathBuf> {
    let target = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let mut folders = file.ancestors().skip(1).chain(target.ancestors().skip(1));
    let open = folders.find(|folder| folder.metadata().is_ok_and(|folder| !is_root_only(&folder)));
    open.map(Path::to_owned)
}

/// Whether this user may change the file, or create it.
pub(crate) fn is_writable(path: &Path) -> bool {
    writable_target(path).is_ok_and(|target| {
        let nearest = target.ancestors().find(|path| path.exists());
        nearest.is_some_and(|path| access(path, Access::READ_OK | Access::WRITE_OK).is_ok())
    })
}

/// The usual home of root, on macOS or on Linux.
pub(crate) fn root_home() -> &'static Path {
    let of_macos = Path::new("/var/root");
    if of_macos.is_dir() {
        of_macos
    } else {
        Path::new("/root")
    }
}

/// Whether this process is root, and another user controls what is at `path`, or that cannot be determined.
pub(crate) fn is_foreign_to_root(path: &Path) -> bool {
    geteuid().is_root() && !controlling_user(path).is_ok_and(|user| user.is_none())
}

/// The user and group that decide what is at `path`: the owner of its first component, links included,
/// that is not root's. `None` if root owns all that exist.
pub(crate) fn controlling_user(path: &Path) -> io::Result<Option<(u32, u32)>> {
    let names = |path: &Path| -> Vec<OsString> {
        let names = path.components().rev();
        names.map(|name| name.as_os_str().to_owned()).collect()
    };
    let mut current = PathBuf::new();
    let mut left = names(&std::path::absolute(path)?);
    let mut links = 0;
    while let Some(name) = left.pop() {
        if name == ".." {
            current.pop();
            continue;
        }
        current.push(name);
        let metadata = match fs::symlink_metadata(&current) {
            Err(error) if error.kind() == ErrorKind::NotFound => break,
            metadata => metadata?,
        };
        if metadata.uid() != 0 {
            return Ok(Some((metadata.uid(), metadata.gid())));
        }
        if metadata.is_symlink() {
            links += 1;
            if links > LINKS_MAX {
                return Err(ErrorKind::InvalidInput.into());
            }
            let target = fs::read_link(&current)?;
            current.pop();
            left.extend(names(&target));
        }
    }
    Ok(None)
}

/// Follows links, also one to a file that does not exist yet.
fn writable_target(path: &Path) -> io::Result<PathBuf> {
    let is_special = |file: Metadata| !file.is_file() && !file.is_dir();
    if path.metadata().is_ok_and(is_special) {
        return Err(io::Error::other(
            "it is a device or a pipe: name a regular file",
        ));
    }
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

/// Writes a private temporary file, gives it `mode` and the owner of `old`, and renames it to `path`.
fn rename_over(path: &Path, contents: &[u8], mode: u32, old: Option<&Metadata>) -> io::Result<()> {
    let dir = directory_of(path);
    fs::create_dir_all(dir)?;
    remove_leftovers(dir);
    let mut next = AtomicFile::create_via(temporary_in(dir), path, PRIVATE_MODE)?;
    if let Some(old) = old {
        fchown(next.file(), Some(old.uid()), Some(old.gid()))?;
    }
    next.file().set_permissions(Permissions::from_mode(mode))?;
    next.write_all(contents)?;
    next.commit().map(drop)
}

fn temporary_in(dir: &Path) -> PathBuf {
    dir.join(format!("{TEMPORARY_PREFIX}{}", std::process::id()))
}

/// Removes the temporary files of processes that were killed. They may contain a token.
fn remove_leftovers(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let id = name
            .to_str()
            .and_then(|name| name.strip_prefix(TEMPORARY_PREFIX)?.parse::<u32>().ok());
        if let Some(process) = id.and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
            && test_kill_process(process) == Err(Errno::SRCH)
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

/// As many links as Linux follows.
const LINKS_MAX: u32 = 40;
const TEMPORARY_PREFIX: &str = ".attic-node.";
/// The errors of [`rename_over`] after which the file may still be writable in place.
const NO_RENAME: [ErrorKind; 3] = [
    ErrorKind::PermissionDenied,
    ErrorKind::ResourceBusy,
    ErrorKind::ReadOnlyFilesystem,
];

#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;

    use super::*;

    #[test]
    fn a_write_follows_a_link_and_keeps_the_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "new/target"].map(|name| dir.path().join(name));
        symlink(&target, &link).unwrap();
        write(&link, b"first", 0o640).unwrap();
        write(&link, b"second", 0o644).unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read(&target).unwrap(), b"second");
        assert_eq!(target.metadata().unwrap().mode() & 0o777, 0o640);
        remove(&link).unwrap();
        assert_eq!(directory_of(&target).read_dir().unwrap().count(), 0);
    }

    #[test]
    fn a_write_keeps_owner_group_and_hard_links() {
        let dir = tempfile::tempdir().unwrap();
        let [path, twin] = ["a", "b"].map(|name| dir.path().join(name));
        fs::write(&path, "first").unwrap();
        // Only root can give a file away.
        let _ = chown(&path, Some(65534), Some(65533));
        let owner = || {
            path.metadata()
                .map(|file| (file.uid(), file.gid()))
                .unwrap()
        };
        let before = owner();
        write(&path, b"second", 0o644).unwrap();
        assert_eq!(owner(), before);

        fs::hard_link(&path, &twin).unwrap();
        write(&path, b"third", 0o644).unwrap();
        assert_eq!(fs::read(&twin).unwrap(), b"third");
    }
}
