//! Mounts file systems with limited size or features for tests.

use std::path::Path;
use std::process::Command;

use tempfile::{NamedTempFile, TempDir};

use crate::program;
use crate::sys::{require_root, temp_dir};

/// A mounted file system, unmounted when dropped. Making one needs root.
#[derive(Debug)]
pub struct MountedFileSystem {
    dir: TempDir,
    _image: Option<NamedTempFile>,
}

impl MountedFileSystem {
    /// A tmpfs of fixed size.
    #[track_caller]
    pub fn tmpfs(size_bytes: u64) -> MountedFileSystem {
        let size = format!("size={size_bytes}");
        MountedFileSystem::mount(&["-t", "tmpfs", "-o", &size, "attic-node-test"], None)
    }

    /// A btrfs (copy-on-write) image.
    #[track_caller]
    pub fn btrfs(size_bytes: u64) -> MountedFileSystem {
        MountedFileSystem::image(size_bytes, "btrfs", "mkfs.btrfs", &["--quiet", "--mixed"])
    }

    /// An exFAT image: no permissions, links or sockets.
    #[track_caller]
    pub fn exfat(size_bytes: u64) -> MountedFileSystem {
        MountedFileSystem::image(size_bytes, "exfat-fuse", "mkfs.exfat", &[])
    }

    #[track_caller]
    fn image(size_bytes: u64, kind: &str, mkfs: &str, options: &[&str]) -> MountedFileSystem {
        let image = NamedTempFile::new().expect("make an image");
        image.as_file().set_len(size_bytes).expect("make it long");
        let source = image.path().display().to_string();
        let made = Command::new(mkfs).args(options).arg(&source).output();
        let hint = "hint: `testnet/scripts/prepare.sh long` installs it";
        let made = made.unwrap_or_else(|error| panic!("run {mkfs}: {error}\n{hint}"));
        assert!(made.status.success(), "{mkfs}: {made:?}");
        MountedFileSystem::mount(&["-t", kind, "-o", "loop", &source], Some(image))
    }

    #[track_caller]
    fn mount(args: &[&str], image: Option<NamedTempFile>) -> MountedFileSystem {
        require_root();
        let dir = temp_dir();
        let mounted = program::run(Command::new("mount").args(args).arg(dir.path()));
        let hint = "hint: the kernel must have this file system, and loop devices";
        assert!(mounted.status.success(), "{mounted}\n{hint}");
        MountedFileSystem { dir, _image: image }
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for MountedFileSystem {
    fn drop(&mut self) {
        // Lazily: a process that a failing test left behind may still hold files open.
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}
