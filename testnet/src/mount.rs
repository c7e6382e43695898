//! File systems with limited size or features.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use tempfile::{NamedTempFile, TempDir};

use crate::program::{self, Outcome};

/// A tmpfs of fixed size, unmounted when dropped. Making one needs root.
#[derive(Debug)]
pub struct Tmpfs {
    mounted: Mounted,
}

impl Tmpfs {
    /// Mounts a tmpfs of `size_bytes`.
    #[track_caller]
    pub fn new(size_bytes: u64) -> Tmpfs {
        let size = format!("size={size_bytes}");
        let mounted = Mounted::new(&["-t", "tmpfs", "-o", &size, "attic-node-test"]);
        let mounted = mounted.unwrap_or_else(|said| panic!("{said}"));
        Tmpfs { mounted }
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.mounted.0.path()
    }
}

/// A file system of some other kind in a file, unmounted when dropped. Making one needs root.
#[derive(Debug)]
pub struct ImageDisk {
    mounted: Mounted,
    _image: NamedTempFile,
}

impl ImageDisk {
    /// A btrfs (copy-on-write) image. `None` as for [`ImageDisk::exfat`].
    #[track_caller]
    pub fn btrfs(size_bytes: u64, what: &str) -> Option<ImageDisk> {
        let make = ["mkfs.btrfs", "--quiet", "--mixed"];
        ImageDisk::new(size_bytes, &make, "btrfs", what)
    }

    /// An exFAT image: no permissions, links or sockets. If the tools are missing or mounting
    /// fails, reports `what` as skipped and returns `None`.
    #[track_caller]
    pub fn exfat(size_bytes: u64, what: &str) -> Option<ImageDisk> {
        ImageDisk::new(size_bytes, &["mkfs.exfat"], "exfat-fuse", what)
    }

    #[track_caller]
    fn new(size_bytes: u64, make: &[&str], kind: &str, what: &str) -> Option<ImageDisk> {
        let image = NamedTempFile::new().expect("make an image");
        image.as_file().set_len(size_bytes).expect("make it long");
        let made = Command::new(make[0])
            .args(&make[1..])
            .arg(image.path())
            .output();
        match made {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                eprintln!(
                    "SKIPPED {what}: no {}; testnet/scripts/prepare.sh installs it",
                    make[0]
                );
                return None;
            }
            made => assert!(made.expect("run it").status.success(), "{make:?}"),
        }
        let source = image.path().to_str().expect("UTF-8");
        match Mounted::new(&["-t", kind, "-o", "loop", source]) {
            Ok(mounted) => Some(ImageDisk {
                mounted,
                _image: image,
            }),
            Err(said) => {
                eprintln!("SKIPPED {what}: {said}");
                None
            }
        }
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.mounted.0.path()
    }
}

#[derive(Debug)]
struct Mounted(TempDir);

impl Mounted {
    /// **Errors**: the output of a failed `mount`.
    fn new(args: &[&str]) -> Result<Mounted, Outcome> {
        let dir = TempDir::new().expect("make a mount point");
        let outcome = program::run(Command::new("mount").args(args).arg(dir.path()));
        match outcome.status.success() {
            true => Ok(Mounted(dir)),
            false => Err(outcome),
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Lazily: a process that a failing test left behind may still hold files open.
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(self.0.path())
            .status();
    }
}
