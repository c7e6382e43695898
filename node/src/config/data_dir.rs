//! The layout of the data directory, and its lock.
//!
//! ```text
//! admin-token         text, 0600: authorizes every operation
//! identity.key        the node's key, 0600
//! former-ids          text: the ids that the node gave up to rejoin a cluster; their tokens stay valid here
//! lock                held while a process uses the directory
//! address             text: the TCP address of the running node
//! node.sock           unix socket
//! served              empty: marks that the next start is not the first
//! public-url.json     what the node has found out about the way through `http.public-url`
//! caches/<name>.toml  settings of a cache
//! keys/<name>.key     its secret signing key in Nix's text form, 0600
//! ended-keys          text: the public signing keys that were retired, and are never accepted again
//! private-paths       text: the paths and keys that private caches have had, 0600
//! removed/<name>      text: the paths that were removed from a cache outside a cluster
//! store/              the chunks of NARs in pack files, and their index
//! queue/              paths that a post-build-hook left to be pushed
//! cluster/            certificate, keys and logs of its cluster; absent while it is in none
//! left/<cluster id>/  keys that prove ownership of caches in a cluster that the node left, for a rejoin, 0600
//! ```

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use attic_store::CacheName;

use crate::sys::file::{FileError, blank_file, make_dir};

/// Paths within the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDir {
    root: PathBuf,
}

impl DataDir {
    /// The directory at `root`. Does not touch disk.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Makes the directory and its subdirectories where they are missing, for the owner only.
    pub fn create(&self) -> Result<(), FileError> {
        let dirs = [self.root.clone(), self.caches(), self.keys(), self.store()];
        dirs.iter().try_for_each(|dir| make_dir(dir))?;
        if fs::metadata(&self.root).is_ok_and(|root| root.mode() & SET_GROUP_ID != 0) {
            self.revoke_group_access(&self.root);
        }
        Ok(())
    }

    /// Removes the group's permissions. With `fsGroup`, Kubernetes opens all files to a group at each mount, and sets
    /// the set-group-ID bit on directories. A secret whose permissions cannot be restored is refused when it is read.
    fn revoke_group_access(&self, dir: &Path) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            let mode = metadata.mode();
            // A file that is open to all users is no secret, so only those that are open to just the group are closed.
            if mode & 0o070 != 0 && mode & 0o007 == 0 && !metadata.is_symlink() {
                let _ = fs::set_permissions(&path, Permissions::from_mode(mode & 0o700));
            }
            if metadata.is_dir() && path != self.store() {
                self.revoke_group_access(&path);
            }
        }
    }

    /// Locks the directory for this process, and clears any address left by a killed process.
    ///
    /// Retries for up to 0.1 s, in case another process is only probing ([`DataDir::is_in_use`]).
    pub fn lock(&self) -> Result<DataDirLock, FileError> {
        let path = self.lock_file();
        let mut options = OpenOptions::new();
        let open = options.write(true).create(true).mode(0o600).open(&path);
        let file = open.map_err(|source| FileError::new("open", &path, source))?;
        for _ in 0..LOCK_ATTEMPTS_MAX {
            match file.try_lock() {
                Ok(()) => {
                    blank_file(&self.address())?;
                    return Ok(DataDirLock { _file: file });
                }
                Err(TryLockError::WouldBlock) => thread::sleep(LOCK_PAUSE),
                Err(TryLockError::Error(source)) => {
                    return Err(FileError::new("lock", &path, source));
                }
            }
        }
        Err(FileError::Locked(self.root.clone()))
    }

    /// Whether a process has locked the directory. A missing directory is not in use.
    pub fn is_in_use(&self) -> Result<bool, FileError> {
        let path = self.lock_file();
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened.map_err(|source| FileError::new("open", &path, source))?,
        };
        // The lock is shared, so that concurrent probes do not mistake each other for a running node.
        match file.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(source)) => Err(FileError::new("lock", &path, source)),
        }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    fn lock_file(&self) -> PathBuf {
        self.root.join("lock")
    }

    /// Name prefix of the files that record the pushes of each token subject.
    pub fn pushers(&self) -> PathBuf {
        self.root.join("pushers.jsonl")
    }

    /// File of issued and revoked tokens.
    pub fn tokens(&self) -> PathBuf {
        self.root.join("tokens.json")
    }

    pub(crate) fn public_url(&self) -> PathBuf {
        self.root.join("public-url.json")
    }

    pub fn admin_token(&self) -> PathBuf {
        self.root.join("admin-token")
    }

    pub fn identity(&self) -> PathBuf {
        self.root.join("identity.key")
    }

    pub(crate) fn former_ids(&self) -> PathBuf {
        self.root.join("former-ids")
    }

    /// File that names the running node's TCP address.
    pub fn address(&self) -> PathBuf {
        self.root.join("address")
    }

    /// The empty file that exists once a node has served from this directory.
    pub fn served(&self) -> PathBuf {
        self.root.join("served")
    }

    /// The hash of the last ticket from `mesh.ticket-file`, so that it is used once.
    pub(crate) fn used_ticket(&self) -> PathBuf {
        self.root().join("used-ticket")
    }

    /// File of the operator's choice whether to share the Nix store, and of the current pause.
    pub fn sharing(&self) -> PathBuf {
        self.root.join("sharing.json")
    }

    /// The paths of the Nix store that were found damaged.
    pub(crate) fn damaged_store_paths(&self) -> PathBuf {
        self.root.join("damaged-store-paths.json")
    }

    pub(crate) fn removed(&self) -> PathBuf {
        self.root.join("removed")
    }

    /// The bytes that the node has served and saved.
    pub(crate) fn traffic(&self) -> PathBuf {
        self.root.join("traffic.json")
    }

    /// The unix socket, unless the configuration names another.
    pub fn socket(&self) -> PathBuf {
        self.root.join("node.sock")
    }

    /// Directory of the packs and the index.
    pub fn store(&self) -> PathBuf {
        self.root.join("store")
    }

    /// Directory of the queue of paths to push, unless the command line names another. The node itself
    /// only reads it, for its health.
    pub fn queue(&self) -> PathBuf {
        self.root.join("queue")
    }

    pub fn cluster(&self) -> PathBuf {
        self.root.join("cluster")
    }

    /// Directory of state retained from clusters the node left.
    pub fn left(&self) -> PathBuf {
        self.root.join("left")
    }

    /// Directory of the caches' settings.
    pub fn caches(&self) -> PathBuf {
        self.root.join("caches")
    }

    /// Directory of the caches' secret keys.
    pub fn keys(&self) -> PathBuf {
        self.root.join("keys")
    }

    pub(crate) fn ended_keys(&self) -> PathBuf {
        self.root.join("ended-keys")
    }

    pub(crate) fn private_paths(&self) -> PathBuf {
        self.root.join("private-paths")
    }

    pub fn cache_settings(&self, name: &CacheName) -> PathBuf {
        self.caches().join(format!("{name}.toml"))
    }

    /// Backup of a cache's settings, which is read if the main file is damaged. Earlier releases do not update it.
    pub fn cache_settings_copy(&self, name: &CacheName) -> PathBuf {
        self.caches().join(format!("{name}.toml.copy"))
    }

    /// File in which root lists, one per line, the caches that this machine's Nix used until they were destroyed.
    pub fn dropped_caches(&self) -> PathBuf {
        self.root.join("dropped-caches")
    }

    pub fn cache_key(&self, name: &CacheName) -> PathBuf {
        self.keys().join(format!("{name}.key"))
    }

    /// A cache's old secret keys that are still valid.
    pub fn cache_old_keys(&self, name: &CacheName) -> PathBuf {
        self.keys().join(format!("{name}.old-keys"))
    }
}

/// Keeps other processes out of a data directory until it is dropped.
#[derive(Debug)]
pub struct DataDirLock {
    _file: File,
}

const SET_GROUP_ID: u32 = 0o2000;
/// The lock is tried this often, in case the process that has it is only probing.
const LOCK_ATTEMPTS_MAX: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::file::{read_file, read_secret};

    #[test]
    fn a_second_process_is_kept_out_until_the_first_lets_go() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path().join("new"));
        data.create().unwrap();
        assert_eq!(data.root().metadata().unwrap().mode() & 0o777, 0o700);
        assert!(!data.is_in_use().unwrap());
        let lock = data.lock().unwrap();
        assert!(matches!(data.lock(), Err(FileError::Locked(_))));
        assert!(data.is_in_use().unwrap());
        drop(lock);
        assert!(!data.is_in_use().unwrap());
        data.lock().unwrap();
    }

    /// A killed node leaves its address behind, where another process may now be listening.
    #[test]
    fn an_address_does_not_outlive_the_process_that_wrote_it() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        fs::write(data.address(), "127.0.0.1:1").unwrap();
        let _lock = data.lock().unwrap();
        assert_eq!(read_file(&data.address()).unwrap().trim(), "");
    }

    #[test]
    fn probing_the_lock_does_not_prevent_locking() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        data.lock().unwrap();
        let probe = File::open(data.lock_file()).unwrap();
        probe.lock_shared().unwrap();
        assert!(!data.is_in_use().unwrap());
        let probed = thread::spawn(move || {
            thread::yield_now();
            drop(probe);
        });
        data.lock().unwrap();
        probed.join().unwrap();
    }

    #[test]
    fn secrets_that_a_mount_has_opened_to_the_group_are_closed_again() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        data.create().unwrap();
        let set_mode =
            |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        let key = data.cache_key(&"main".parse().unwrap());
        for (file, mode) in [(&key, 0o660), (&data.admin_token(), 0o664)] {
            fs::write(file, "secret").unwrap();
            set_mode(file, mode);
        }
        set_mode(dir.path(), 0o2770);
        data.create().unwrap();
        assert_eq!(read_secret(&key).unwrap(), "secret");
        assert!(matches!(
            read_secret(&data.admin_token()),
            Err(FileError::Mode { .. })
        ));
    }
}
