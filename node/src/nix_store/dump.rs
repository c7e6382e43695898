//! The NAR of a file-system tree, as `nix-store --dump` writes it.
//!
//! Names are sorted bytewise, the owner's execute bit marks executables, links are not followed,
//! and other metadata is ignored. Memory use is one read buffer plus the listings of the current
//! file's ancestor directories.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, FileType};
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::vec;

use attic_store::nar::{NarWriteError, NarWriter};
use thiserror::Error;

/// An error serialising a tree.
#[derive(Debug, Error)]
pub enum DumpError {
    /// A file, link or directory cannot be read.
    #[error("read {}", path.display())]
    Read {
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A device, socket or pipe: a NAR cannot hold one.
    #[error("{} is a {}, which no NAR can hold", .0.display(), .1)]
    Unsupported(PathBuf, &'static str),
    /// A file shrank or grew while it was read.
    #[error("{} changed while it was read", .0.display())]
    Changed(PathBuf),
    /// A name or link target that a NAR cannot hold.
    #[error("archive {}", .0.display())]
    Unwritable(PathBuf, #[source] NarWriteError),
    /// `sink` returned `Break`.
    #[error("stopped")]
    Stopped,
}

/// A tree whose NAR was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dumped {
    /// Bytes of the NAR.
    pub len: u64,
    /// A file that makes Nix refuse to unpack the NAR: nested too deeply, or with too long a name.
    pub refused: Option<PathBuf>,
}

/// Streams the NAR of `root` to `sink` and returns its length in bytes.
///
/// Blocks on the file system. Returns soon after `sink` breaks, without calling it again.
///
/// **Errors**: any [`DumpError`]; `sink` has then received an incomplete NAR.
pub fn dump(root: &Path, sink: impl FnMut(&[u8]) -> ControlFlow<()>) -> Result<u64, DumpError> {
    Ok(dump_and_check(root, sink)?.len)
}

/// Like `dump`, but also checks whether Nix can unpack the NAR.
pub fn dump_and_check(
    root: &Path,
    sink: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<Dumped, DumpError> {
    dump_files(root, sink, &mut |_, _| {})
}

/// Like [`dump_and_check`], and calls `contents` with a file and its length just before its bytes.
pub(super) fn dump_files(
    root: &Path,
    mut sink: impl FnMut(&[u8]) -> ControlFlow<()>,
    contents: &mut dyn FnMut(&Path, u64),
) -> Result<Dumped, DumpError> {
    let stopped = Cell::new(false);
    let writer = NarWriter::new(|bytes: &[u8]| {
        if !stopped.get() {
            stopped.set(sink(bytes).is_break());
        }
    });
    let buffer = vec![0; READ_LEN];
    Walk {
        writer,
        path: root.to_owned(),
        open: Vec::new(),
        buffer,
        refused: None,
        stopped: &stopped,
        contents,
    }
    .run()
}

struct Walk<'a, S> {
    writer: NarWriter<S>,
    /// The node being written.
    path: PathBuf,
    /// For each directory above it, the names not yet written.
    open: Vec<vec::IntoIter<OsString>>,
    buffer: Vec<u8>,
    /// See [`Dumped::refused`].
    refused: Option<PathBuf>,
    stopped: &'a Cell<bool>,
    contents: &'a mut dyn FnMut(&Path, u64),
}

impl<S: FnMut(&[u8])> Walk<'_, S> {
    fn run(mut self) -> Result<Dumped, DumpError> {
        self.node()?;
        while let Some(names) = self.open.last_mut() {
            if let Some(name) = names.next() {
                self.path.push(&name);
                if self.refused.is_none()
                    && (self.open.len() >= DEPTH_MAX || name.len() > NAME_LEN_MAX)
                {
                    self.refused = Some(self.path.clone());
                }
                let begun = self.writer.entry(archived(&name));
                begun.map_err(|source| self.unwritable(source))?;
                self.node()?;
            } else {
                self.open.pop();
                let ended = self.writer.directory_end();
                ended.map_err(|source| self.unwritable(source))?;
                self.path.pop();
            }
        }
        let (path, refused) = (self.path, self.refused);
        let finished = self.writer.finish();
        let len = finished.map_err(|source| DumpError::Unwritable(path, source))?;
        Ok(Dumped { len, refused })
    }

    /// Writes a file or link and pops it from the path, or opens a directory.
    fn node(&mut self) -> Result<(), DumpError> {
        if self.stopped.get() {
            return Err(DumpError::Stopped);
        }
        let metadata = fs::symlink_metadata(&self.path).map_err(|source| self.unread(source))?;
        let kind = metadata.file_type();
        if kind.is_dir() {
            return self.directory();
        }
        if kind.is_file() {
            self.file()?;
        } else if kind.is_symlink() {
            self.link()?;
        } else {
            return Err(DumpError::Unsupported(self.path.clone(), describe(kind)));
        }
        self.path.pop();
        Ok(())
    }

    fn directory(&mut self) -> Result<(), DumpError> {
        let names = sorted_names(&self.path).map_err(|source| self.unread(source))?;
        let begun = self.writer.directory_begin();
        begun.map_err(|source| self.unwritable(source))?;
        self.open.push(names.into_iter());
        Ok(())
    }

    fn link(&mut self) -> Result<(), DumpError> {
        let target = fs::read_link(&self.path).map_err(|source| self.unread(source))?;
        let written = self.writer.symlink(target.as_os_str().as_bytes());
        written.map_err(|source| self.unwritable(source))
    }

    fn file(&mut self) -> Result<(), DumpError> {
        let mut file = File::open(&self.path).map_err(|source| self.unread(source))?;
        let metadata = file.metadata().map_err(|source| self.unread(source))?;
        let is_executable = metadata.permissions().mode() & OWNER_EXECUTE != 0;
        let begun = self.writer.regular(is_executable, metadata.len());
        begun.map_err(|source| self.unwritable(source))?;
        let mut left = metadata.len();
        if left > 0 {
            (self.contents)(&self.path, left);
        }
        loop {
            let read = file.read(&mut self.buffer);
            let len = match read.map_err(|source| self.unread(source))? {
                0 if left == 0 => return Ok(()),
                len if (1..=left).contains(&(len as u64)) => len,
                _ => return Err(DumpError::Changed(self.path.clone())),
            };
            let written = self.writer.contents(&self.buffer[..len]);
            written.map_err(|source| self.unwritable(source))?;
            if self.stopped.get() {
                return Err(DumpError::Stopped);
            }
            left -= len as u64;
        }
    }

    fn unread(&self, source: io::Error) -> DumpError {
        let path = self.path.clone();
        DumpError::Read { path, source }
    }

    fn unwritable(&self, source: NarWriteError) -> DumpError {
        DumpError::Unwritable(self.path.clone(), source)
    }
}

fn sorted_names(dir: &Path) -> io::Result<Vec<OsString>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort_unstable_by(|a, b| archived(a).cmp(archived(b)));
    Ok(names)
}

/// On macOS, Nix adds a suffix to names that differ only in case, and leaves it out of the NAR.
fn archived(name: &OsStr) -> &[u8] {
    let text = name.to_str().filter(|_| cfg!(target_os = "macos"));
    let stem = text.and_then(|text| text.split_once("~nix~case~hack~"));
    stem.map_or(name.as_bytes(), |(stem, _)| stem.as_bytes())
}

fn describe(kind: FileType) -> &'static str {
    match () {
        () if kind.is_socket() => "socket",
        () if kind.is_fifo() => "pipe",
        () if kind.is_char_device() => "character device",
        () if kind.is_block_device() => "block device",
        () => "special file",
    }
}

/// Levels below the root that Nix unpacks: 2.34.7 and later, and later versions of older lines.
///
/// **Source**: `narMaxDepth` and `narMaxName` in Nix's `archive.cc`.
const DEPTH_MAX: usize = 64;
const NAME_LEN_MAX: usize = 255;
const OWNER_EXECUTE: u32 = 0o100;

/// Bytes per read: large enough to make system calls cheap, small enough to stay in the cache until
/// the chunker has seen them.
const READ_LEN: usize = 256 << 10;
