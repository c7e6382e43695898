//! Readers for other binary caches, whose paths `import` copies to a node. They never print, and never write.
//!
//! Each source lists its paths and provides their NARs ([`NarSource`]). The rest is
//! an ordinary push, and the node checks every hash.
//!
//! | source | is |
//! |---|---|
//! | [`attic`] | the database and the storage of attic, with caches, keys and settings |
//! | [`static_cache`] | a binary cache of narinfos and NARs, in a directory or on the web |

use std::fmt::Debug;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use attic_node_core::objects::BucketUrlError;
use attic_node_core::sys::web::WebError;
use attic_store::narinfo::NarInfoError;
use reqwest::Url;
use thiserror::Error;

use crate::format::suffix;
use crate::nix::LocalPath;

pub(crate) mod attic;
pub(crate) mod static_cache;

/// Provides NARs from somewhere other than the local Nix store.
pub(crate) trait NarSource: Debug + Send + Sync {
    /// Checks that the NAR of `path` exists, as far as possible without reading it. Blocks.
    fn check_exists(&self, path: &LocalPath) -> Result<(), ImportError>;

    /// Streams the uncompressed NAR of `path` to `sink`, returning soon after `sink` breaks. Runs
    /// on a runtime's blocking thread. The node verifies the data.
    ///
    /// **Errors**: `sink` has then received an incomplete NAR.
    fn read(&self, path: &LocalPath, sink: &mut NarSink<'_>) -> Result<(), ImportError>;
}

/// Receives a NAR in parts, and returns `Break` to stop the reading.
pub(crate) type NarSink<'a> = dyn FnMut(&[u8]) -> ControlFlow<()> + 'a;

type Result<T, E = ImportError> = std::result::Result<T, E>;

/// The paths that were read from a source, each once, and the entries that cannot be imported.
#[derive(Debug, Default)]
pub(crate) struct SourcePaths {
    pub(crate) paths: Vec<LocalPath>,
    pub(crate) unusable: Vec<UnusableEntry>,
}

/// The name of an entry that cannot be imported, and the reason.
pub(crate) type UnusableEntry = (String, String);

#[derive(Debug, Error)]
pub(crate) enum ImportError {
    #[error("read {}", .0.display())]
    File(PathBuf, #[source] io::Error),
    /// The bucket client cannot be set up; not a server error.
    #[error(transparent)]
    Bucket(#[from] BucketUrlError),
    #[error("{} is not an SQLite database", .0.display())]
    NotSqlite(PathBuf),
    #[error("open {}", path.display())]
    Open {
        path: PathBuf,
        /// Whether there is a write-ahead log that has not been checkpointed.
        has_log: bool,
        source: rusqlite::Error,
    },
    /// The database is damaged, or does not have attic's schema of 2023 or later.
    #[error("read the database of attic")]
    Database(#[from] rusqlite::Error),
    #[error("attic has no valid NAR for it")]
    NoNar,
    #[error("chunk {number} of {count} is missing in attic's storage")]
    ChunkMissing { number: usize, count: usize },
    #[error(
        "{} is not a binary cache: it has neither nix-cache-info nor a narinfo{}",
        dir.display(),
        suffix(below.as_ref().map(|cache| format!("; {} is one", cache.display())))
    )]
    NoCache {
        dir: PathBuf,
        /// A subdirectory that is a cache.
        below: Option<PathBuf>,
    },
    #[error("{0} names no directory: write its path, or file:/// and its absolute path")]
    NoDirectory(String),
    #[error("read {0}")]
    Web(String, #[source] WebError),
    #[error(transparent)]
    NarInfo(#[from] NarInfoError),
    #[error("{0}")]
    Malformed(String),
}

/// The readable directory at a path or a `file://` URL.
fn open_directory(location: &str) -> Result<PathBuf> {
    let dir = match Url::parse(location) {
        Ok(url) if url.scheme() == "file" => {
            let decoded = url
                .to_file_path()
                .map_err(|()| ImportError::NoDirectory(location.to_owned()))?;
            // Nix 2.8 does not decode the URL that it writes to.
            let literal = Some(PathBuf::from(url.path()));
            let literal = literal.filter(|literal| literal.exists() && !decoded.exists());
            literal.unwrap_or(decoded)
        }
        _ => location.into(),
    };
    dir.read_dir().map_err(read_error(&dir))?;
    Ok(dir)
}

fn read_error(path: &Path) -> impl Fn(io::Error) -> ImportError + Copy {
    |source| ImportError::File(path.to_owned(), source)
}

/// Streams `reader` to `sink` until EOF or until `sink` breaks.
fn copy_to_sink(mut reader: impl Read, sink: &mut NarSink<'_>) -> io::Result<ControlFlow<()>> {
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
