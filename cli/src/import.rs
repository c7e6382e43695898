//! Readers for other binary caches. Never prints, and never writes to the source.
//!
//! Each source lists its paths and provides their NARs ([`Nars`](crate::push::Nars)). The rest is
//! an ordinary push, and the node checks every hash.
//!
//! | source | is |
//! |---|---|
//! | [`attic`] | the database and the storage of attic, with caches, keys and settings |
//! | [`static_cache`] | a binary cache of narinfos and NARs, in a directory or on the web |

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::PathBuf;

use attic_node_core::objects::ObjectsError;
use attic_node_core::sys::web::WebError;
use attic_store::narinfo::NarInfoError;
use thiserror::Error;

use crate::nix::LocalPath;

pub mod attic;
pub mod static_cache;

/// The usable and unusable entries of a source.
#[derive(Debug, Default)]
pub struct Found {
    /// The paths, each once.
    pub paths: Vec<LocalPath>,
    /// Entries that cannot be imported.
    pub unusable: Vec<Unusable>,
}

/// A source entry that cannot be imported.
#[derive(Debug)]
pub struct Unusable {
    /// The entry's name in the source.
    pub name: String,
    /// The error message.
    pub reason: String,
}

/// Why something cannot be read from a source.
#[derive(Debug, Error)]
pub enum ImportError {
    /// A file or directory cannot be read.
    #[error("read {}", path.display())]
    File {
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The bucket client cannot be set up; not a server error.
    #[error(transparent)]
    Bucket(#[from] ObjectsError),
    /// The file is not an SQLite database.
    #[error("{} is not an SQLite database", .0.display())]
    NotSqlite(PathBuf),
    /// The database cannot be opened.
    #[error("open {}", path.display())]
    Open {
        /// Its file.
        path: PathBuf,
        /// Whether there is a write-ahead log that has not been checkpointed.
        has_log: bool,
        /// The SQLite error.
        source: rusqlite::Error,
    },
    /// The database is damaged, or lacks attic's schema of 2023 or later.
    #[error("read the database of attic")]
    Database(#[from] rusqlite::Error),
    /// Attic has no whole NAR for the path.
    #[error("attic has no valid NAR for it")]
    NoNar,
    /// A part of the NAR is gone from the storage, or was never there.
    #[error("chunk {number} of {count} is missing in attic's storage")]
    ChunkMissing {
        /// Position of the chunk, counted from 1.
        number: usize,
        /// Number of chunks in the NAR.
        count: usize,
    },
    /// A NAR, or a part of one, cannot be read or decompressed.
    #[error("read {file}")]
    Nar {
        /// Its file, as the source names it.
        file: String,
        /// The underlying error.
        source: io::Error,
    },
    /// An HTTP request failed.
    #[error("read {url}")]
    Web {
        /// The requested URL.
        url: String,
        /// The underlying error.
        source: WebError,
    },
    /// A narinfo is malformed.
    #[error(transparent)]
    NarInfo(#[from] NarInfoError),
    /// The source's data is inconsistent.
    #[error("{0}")]
    Malformed(String),
}

/// Streams `reader` to `sink` until EOF or until `sink` breaks.
fn pass(
    mut reader: impl Read,
    sink: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    let mut buffer = vec![0; READ_LEN];
    loop {
        let len = match reader.read(&mut buffer) {
            Ok(0) => return Ok(ControlFlow::Continue(())),
            Ok(len) => len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        if sink(&buffer[..len]).is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
}

const READ_LEN: usize = 128 << 10;
