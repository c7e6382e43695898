//! File systems with limited size or features.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use tempfile::{NamedTempFile, TempDir};

use crate::program::{self, Outcome};
use crate::sys::temp_dir;

/// A mounted file system, unmounted when dropped. Making one needs root.
#[derive(Debug)]
pub struct Disk {
    dir: TempDir,
    _image: Option<NamedTempFile>,
}

impl Disk {
    /// A tmpfs of fixed size.
    #[track_caller]
    pub fn tmpfs(size_bytes: u64) -> Disk {
        let size = format!("size={size_bytes}");
        let disk = Disk::mount(&["-t", "tmpfs", "-o", &size, "attic-node-test"], None);
        disk.unwrap_or_else(|failure| panic!("{failure}"))
    }

    /// A btrfs (copy-on-write) image. `None` as for [`Disk::exfat`].
    #[track_caller]
    pub fn btrfs(size_bytes: u64) -> Option<Disk> {
        Disk::image(size_bytes, "btrfs", "mkfs.btrfs", &["--quiet", "--mixed"])
    }

    /// An exFAT image: no permissions, links or sockets. If the tools are missing or mounting
    /// fails, reports a skip and returns `None`.
    #[track_caller]
    pub fn exfat(size_bytes: u64) -> Option<Disk> {
        Disk::image(size_bytes, "exfat-fuse", "mkfs.exfat", &[])
    }

    #[track_caller]
    fn image(size_bytes: u64, kind: &str, mkfs: &str, options: &[&str]) -> Option<Disk> {
        let image = NamedTempFile::new().expect("make an image");
        image.as_file().set_len(size_bytes).expect("make it long");
        let source = image.path().display().to_string();
        match Command::new(mkfs).args(options).arg(&source).output() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                eprintln!("SKIPPED {kind}: no {mkfs}; testnet/scripts/prepare.sh installs it");
                return None;
            }
            made => assert!(made.expect("run it").status.success(), "{mkfs}"),
        }
        let disk = Disk::mount(&["-t", kind, "-o", "loop", &source], Some(image));
        disk.map_err(|why| eprintln!("SKIPPED {kind}: {why}")).ok()
    }

    fn mount(args: &[&str], image: Option<NamedTempFile>) -> Result<Disk, Outcome> {
        let dir = temp_dir();
        let outcome = program::run(Command::new("mount").args(args).arg(dir.path()));
        match outcome.status.success() {
            true => Ok(Disk { dir, _image: image }),
            false => Err(outcome),
        }
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily: a process that a failing test left behind may still hold files open.
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}
