//! Writes the NAR of a file-system tree, as `nix-store --dump` does.
//!
//! Names are sorted bytewise, the owner's execute bit marks executables, links are not followed, and other metadata is
//! ignored. Memory use is one read buffer plus the listings of the current file's ancestor directories.
//!
//! With `use-case-hack`, Nix adds a suffix to names on disk that differ only in case, and leaves it out of the NAR.
//! Whether the process that wrote a path had this setting is unknown here. So when a name has the suffix, the NAR size
//! that Nix has recorded decides whether to strip it.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, FileType, Metadata};
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::vec;

use attic_store::nar::{NarWriteError, NarWriter};
use thiserror::Error;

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
    /// A device, socket or pipe: a NAR cannot contain one.
    #[error("{} is a {}, which no NAR can hold", .0.display(), .1)]
    Unsupported(PathBuf, &'static str),
    #[error("{} changed while it was read", .0.display())]
    Changed(PathBuf),
    /// A name or link target that a NAR cannot contain.
    #[error("archive {}", .0.display())]
    Unwritable(PathBuf, #[source] NarWriteError),
    /// `sink` returned `Break`.
    #[error("stopped")]
    Stopped,
}

impl DumpError {
    pub(super) fn read_error(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        Self::Read { path, source }
    }
}

/// A tree whose NAR was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpSummary {
    /// Bytes of the NAR.
    pub len: u64,
    /// A file that makes Nix refuse to unpack the NAR: nested too deeply, or with too long a name.
    pub refused_file: Option<PathBuf>,
}

/// Streams the NAR of `root` to `sink` and returns its length in bytes.
///
/// `nar_size` is Nix's record of that length; without one, all names are taken as they are.
/// Blocks on the file system. Returns soon after `sink` breaks, without calling it again.
///
/// **Errors**: any [`DumpError`]; `sink` has then received an incomplete NAR.
pub fn dump(
    root: &Path,
    nar_size: Option<u64>,
    sink: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<u64, DumpError> {
    Ok(dump_and_check(root, nar_size, sink)?.len)
}

/// Like `dump`, but also checks whether Nix can unpack the NAR.
pub fn dump_and_check(
    root: &Path,
    nar_size: Option<u64>,
    sink: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<DumpSummary, DumpError> {
    walk(root, nar_size, sink, ContentsMode::Read(vec![0; READ_LEN]))
}

/// Like [`dump`], but opens no file. Instead of writing a file's contents, it calls `skipped` with its path and length.
pub(super) fn dump_framing(
    root: &Path,
    nar_size: Option<u64>,
    sink: &mut dyn FnMut(&[u8]),
    skipped: &mut dyn FnMut(&Path, u64),
) -> Result<u64, DumpError> {
    let sink = |bytes: &[u8]| {
        sink(bytes);
        ControlFlow::Continue(())
    };
    Ok(walk(root, nar_size, sink, ContentsMode::Skip(skipped))?.len)
}

fn walk(
    root: &Path,
    nar_size: Option<u64>,
    mut sink: impl FnMut(&[u8]) -> ControlFlow<()>,
    contents: ContentsMode<'_>,
) -> Result<DumpSummary, DumpError> {
    let stopped = Cell::new(false);
    let writer = NarWriter::new(|bytes: &[u8]| {
        if !stopped.get() {
            stopped.set(sink(bytes).is_break());
        }
    });
    NarTreeWriter {
        writer,
        root,
        case_hack: nar_size.map_or(CaseHack::Off, |nar_size| CaseHack::Unknown { nar_size }),
        path: root.to_owned(),
        open_dirs: Vec::new(),
        refused_file: None,
        stopped: &stopped,
        contents,
    }
    .run()
}

struct NarTreeWriter<'a, 'c, S> {
    writer: NarWriter<S>,
    root: &'a Path,
    case_hack: CaseHack,
    /// The node being written.
    path: PathBuf,
    /// For each directory above it, the names not yet written.
    open_dirs: Vec<vec::IntoIter<OsString>>,
    refused_file: Option<PathBuf>,
    stopped: &'a Cell<bool>,
    contents: ContentsMode<'c>,
}

enum ContentsMode<'c> {
    /// The contents are read through this buffer.
    Read(Vec<u8>),
    Skip(&'c mut dyn FnMut(&Path, u64)),
}

#[derive(Clone, Copy)]
enum CaseHack {
    /// No name has had the suffix so far.
    Unknown {
        nar_size: u64,
    },
    Off,
    On,
}

impl<S: FnMut(&[u8])> NarTreeWriter<'_, '_, S> {
    fn run(mut self) -> Result<DumpSummary, DumpError> {
        self.write_node()?;
        while let Some(names) = self.open_dirs.last_mut() {
            if let Some(name) = names.next() {
                self.path.push(&name);
                if self.refused_file.is_none()
                    && (self.open_dirs.len() >= DEPTH_MAX || name.len() > NAME_LEN_MAX)
                {
                    self.refused_file = Some(self.path.clone());
                }
                let begun = self.writer.entry(self.case_hack.name_in_nar(&name));
                begun.map_err(|source| self.write_error(source))?;
                self.write_node()?;
            } else {
                self.open_dirs.pop();
                let ended = self.writer.directory_end();
                ended.map_err(|source| self.write_error(source))?;
                self.path.pop();
            }
        }
        let path = self.path;
        let refused_file = self.refused_file;
        let finished = self.writer.finish();
        let len = finished.map_err(|source| DumpError::Unwritable(path, source))?;
        Ok(DumpSummary { len, refused_file })
    }

    /// Writes a file or link and pops it from the path, or opens a directory.
    fn write_node(&mut self) -> Result<(), DumpError> {
        if self.stopped.get() {
            return Err(DumpError::Stopped);
        }
        let metadata =
            fs::symlink_metadata(&self.path).map_err(|source| self.read_error(source))?;
        let kind = metadata.file_type();
        if kind.is_dir() {
            return self.begin_directory();
        }
        if kind.is_file() {
            self.write_file(&metadata)?;
        } else if kind.is_symlink() {
            self.write_link()?;
        } else {
            return Err(DumpError::Unsupported(self.path.clone(), describe(kind)));
        }
        self.path.pop();
        Ok(())
    }

    fn begin_directory(&mut self) -> Result<(), DumpError> {
        let mut names = names_in(&self.path).map_err(|source| self.read_error(source))?;
        if let CaseHack::Unknown { nar_size } = self.case_hack
            && names.iter().any(|name| before_suffix(name).is_some())
        {
            self.case_hack = CaseHack::detect(self.root, nar_size)?;
        }
        let case_hack = self.case_hack;
        names.sort_unstable_by(|a, b| case_hack.name_in_nar(a).cmp(case_hack.name_in_nar(b)));
        let begun = self.writer.directory_begin();
        begun.map_err(|source| self.write_error(source))?;
        self.open_dirs.push(names.into_iter());
        Ok(())
    }

    fn write_link(&mut self) -> Result<(), DumpError> {
        let target = fs::read_link(&self.path).map_err(|source| self.read_error(source))?;
        let written = self.writer.symlink(target.as_os_str().as_bytes());
        written.map_err(|source| self.write_error(source))
    }

    fn write_file(&mut self, metadata: &Metadata) -> Result<(), DumpError> {
        let path = &self.path;
        let read_error = |source| DumpError::read_error(path, source);
        let write_error = |source| DumpError::Unwritable(path.clone(), source);
        let is_executable = metadata.permissions().mode() & OWNER_EXECUTE != 0;
        let mut left = metadata.len();
        self.writer
            .regular(is_executable, left)
            .map_err(write_error)?;
        let buffer = match &mut self.contents {
            ContentsMode::Read(buffer) => buffer,
            ContentsMode::Skip(_) if left == 0 => return Ok(()),
            ContentsMode::Skip(skipped) => {
                skipped(path, left);
                return self.writer.skip_contents().map_err(write_error);
            }
        };
        let mut file = File::open(path).map_err(read_error)?;
        loop {
            let len = match file.read(buffer).map_err(read_error)? {
                0 if left == 0 => return Ok(()),
                len if (1..=left).contains(&(len as u64)) => len,
                _ => return Err(DumpError::Changed(path.clone())),
            };
            self.writer.contents(&buffer[..len]).map_err(write_error)?;
            if self.stopped.get() {
                return Err(DumpError::Stopped);
            }
            left -= len as u64;
        }
    }

    fn read_error(&self, source: io::Error) -> DumpError {
        DumpError::read_error(&self.path, source)
    }

    fn write_error(&self, source: NarWriteError) -> DumpError {
        DumpError::Unwritable(self.path.clone(), source)
    }
}

impl CaseHack {
    /// Turns the hack on unless the NAR has `nar_size` with all names as they are. The suffix is longer than a
    /// name's padding, so it always changes the size.
    fn detect(root: &Path, nar_size: u64) -> Result<Self, DumpError> {
        let len = dump_framing(root, None, &mut |_| {}, &mut |_, _| {})?;
        Ok(if len == nar_size { Self::Off } else { Self::On })
    }

    /// The name that a file has in the NAR.
    fn name_in_nar(self, name: &OsStr) -> &[u8] {
        match self {
            Self::On => before_suffix(name).unwrap_or(name.as_bytes()),
            Self::Off | Self::Unknown { .. } => name.as_bytes(),
        }
    }
}

fn before_suffix(name: &OsStr) -> Option<&[u8]> {
    let mut parts = name.as_bytes().windows(CASE_HACK_SUFFIX.len());
    let len = parts.position(|part| part == CASE_HACK_SUFFIX)?;
    Some(&name.as_bytes()[..len])
}

fn names_in(dir: &Path) -> io::Result<Vec<OsString>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
    names.collect()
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

/// Nix refuses to unpack deeper trees, and names longer than `NAME_LEN_MAX`, since 2.34.7 and its backports.
///
/// **Source**: `narMaxDepth` and `narMaxName` in Nix's `archive.cc`.
const DEPTH_MAX: usize = 64;
const NAME_LEN_MAX: usize = 255;
const CASE_HACK_SUFFIX: &[u8] = b"~nix~case~hack~";
const OWNER_EXECUTE: u32 = 0o100;

/// Bytes per read: enough to make system calls cheap, and few enough to stay in the CPU's cache for the sink.
const READ_LEN: usize = 256 << 10;
