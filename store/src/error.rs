//! The errors of the on-disk store and of NAR imports, grouped by what the caller can do about them.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::frame::FrameError;
use crate::hash::{ChunkId, NarHash};
use crate::locator::LocatorError;
use crate::manifest::ManifestError;
use crate::nar::NarError;
use crate::store_path::StorePath;

pub(crate) type Result<T, E = StoreError> = std::result::Result<T, E>;

#[derive(Debug, Error)]
pub enum StoreError {
    /// The disk, a quota or the size cap leaves no space. Nothing was changed; reads still work.
    #[error("no space left: {what}")]
    NoSpace {
        /// Describes the write that did not fit.
        what: String,
        /// The size cap in bytes, if the cap is the cause.
        cap: Option<u64>,
        source: Option<io::Error>,
    },
    /// The path being published refers to a recently evicted path. Nothing was changed.
    #[error(
        "{path} refers to {reference}, which was evicted to stay below the size cap of {cap} bytes"
    )]
    ReferenceEvicted {
        path: StorePath,
        reference: StorePath,
        cap: u64,
    },
    #[error("store {0} is in use by another process")]
    Locked(PathBuf),
    /// A file could not be read or written.
    #[error("{action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The chunk locator table failed; it can be rebuilt from the packs.
    #[error("chunk locator table")]
    Locator(#[source] LocatorError),
    /// The index failed; it can be rebuilt from the packs.
    #[error("index")]
    Index(#[source] sled::Error),
    /// The index has a row that does not decode; it can be rebuilt from the packs.
    #[error("index row {0} does not decode")]
    IndexRow(&'static str),
    /// The files of the index changed, or it cannot be read; it can be rebuilt from the packs.
    #[error("index: {0}")]
    IndexDamaged(String),
    /// The store directory is of a version this program does not know.
    #[error("store {path} has format {found}, this program reads {known}")]
    Format {
        path: PathBuf,
        found: String,
        known: &'static str,
    },
    /// A stored chunk is gone or damaged. The bad copy is no longer used, and pushing the path again heals it.
    #[error("chunk {0} is missing or damaged")]
    Chunk(ChunkId),
    /// The NAR of the path being published is missing or has a different size.
    #[error("NAR {0} is not in the store with that size")]
    NarAbsent(NarHash),
}

impl StoreError {
    pub(crate) fn no_space(what: String, cap: Option<u64>) -> Self {
        let source = None;
        Self::NoSpace { what, cap, source }
    }

    pub(crate) fn disk_full(dir: &Path, needed: u64) -> Self {
        let dir = dir.display();
        let what = format!("less than {needed} bytes free on the disk of {dir}");
        Self::no_space(what, None)
    }

    /// Wraps an I/O error, mapping a full disk to `NoSpace`.
    pub(crate) fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        if is_disk_full(&source) {
            let what = format!("{action} {}", path.display());
            let cap = None;
            let source = Some(source);
            return Self::NoSpace { what, cap, source };
        }
        Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }
}

/// Adds the failed action and its file to an I/O error.
pub(crate) trait IoContext<T> {
    fn context(self, action: &'static str, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> IoContext<T> for Result<T, E> {
    fn context(self, action: &'static str, path: &Path) -> Result<T> {
        self.map_err(|error| StoreError::io(action, path, error.into()))
    }
}

impl From<LocatorError> for StoreError {
    fn from(error: LocatorError) -> Self {
        match error {
            LocatorError::Write { path, source } if is_disk_full(&source) => {
                Self::io("write locator table", &path, source)
            }
            error => Self::Locator(error),
        }
    }
}

impl From<sled::Error> for StoreError {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Io(source) if is_disk_full(&source) => Self::NoSpace {
                what: "write index".to_owned(),
                cap: None,
                source: Some(source),
            },
            // The index was halted, nearly always because of a full disk. It is reopened as soon as there is space.
            sled::Error::FailPoint => Self::no_space("write index".to_owned(), None),
            error => Self::Index(error),
        }
    }
}

/// Whether a write failed because the disk or a quota is full, or the file is too large.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}

/// A NAR, frame or chunk list could not be imported.
#[derive(Debug, Error)]
pub enum ImportError {
    #[error("not a valid NAR")]
    Nar(#[from] NarError),
    /// The NAR exceeds the store's size limit.
    #[error("NAR is larger than {0} bytes")]
    TooLarge(u64),
    #[error("read NAR")]
    Source(#[source] io::Error),
    /// A frame is damaged or does not match its declared length.
    #[error("frame of chunk {id}")]
    Frame {
        /// The chunk it was sent for.
        id: ChunkId,
        source: FrameError,
    },
    /// A frame's contents do not match the chunk id it was sent with.
    #[error("frame sent for chunk {0} holds another chunk")]
    WrongChunk(ChunkId),
    /// The frames differ from those that a manifest names, or from those that a store makes.
    #[error("the frames are not those of the manifest")]
    FrameMismatch,
    /// The NAR has too many chunks.
    #[error("manifest")]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    Store(#[from] StoreError),
}
