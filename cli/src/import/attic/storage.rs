//! Finds and opens the chunk files in an attic server's storage.
//!
//! Attic writes one `<uuid>.chunk` file per chunk, to a bucket or a directory. Directories are
//! sharded by the first and then the first two characters of the name; before 2025 they were flat.
//!
//! **Source**: `server/src/storage` of attic.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Component, Path, PathBuf};

use attic_node_core::objects::ReadOnlyBucket;
use attic_store::narinfo::Compression;
use serde::Deserialize;

use super::database::ChunkRow;
use crate::import::{ImportError, Result, open_directory, read_error};

#[derive(Debug)]
pub(crate) enum AtticStorage {
    Directory(PathBuf),
    Bucket(ReadOnlyBucket),
}

/// A located chunk file. In a bucket, existence is only checked on read.
pub(super) struct StoredChunk {
    /// The file, as attic calls it.
    pub(super) name: String,
    pub(super) encoding: Compression,
    /// Only used with directory storage.
    path: PathBuf,
}

/// A file location in attic's database.
#[derive(Deserialize)]
enum ChunkFileLocation {
    Local { name: String },
    S3 { key: String },
    Http { url: String },
}

impl AtticStorage {
    /// The directory that attic keeps files in, a copy of its bucket, or the bucket itself at an
    /// [`s3://` URL](ReadOnlyBucket::open).
    pub(crate) fn open(location: &str) -> Result<Self> {
        if location.starts_with("s3:") {
            return Ok(Self::Bucket(ReadOnlyBucket::open(location)?));
        }
        open_directory(location).map(Self::Directory)
    }

    pub(super) fn find(&self, row: &ChunkRow) -> Result<Option<StoredChunk>> {
        let compression = row.compression.parse::<Compression>();
        let compression = compression.map_err(|error| ImportError::Malformed(error.to_string()))?;
        let name = file_name(&row.remote_file)?;
        let path = match self {
            Self::Directory(dir) => find_file(dir, &name)?,
            Self::Bucket(_) => Some(PathBuf::new()),
        };
        Ok(path.map(|path| StoredChunk {
            name,
            encoding: compression,
            path,
        }))
    }

    /// Opens a chunk file. Open bucket objects download concurrently.
    pub(super) fn read(&self, chunk: &StoredChunk) -> Result<BufReader<Box<dyn Read + Send>>> {
        let StoredChunk { name, path, .. } = chunk;
        let reader: Box<dyn Read + Send> = match self {
            Self::Directory(_) => Box::new(File::open(path).map_err(read_error(path))?),
            Self::Bucket(objects) => Box::new(objects.read(name)),
        };
        Ok(BufReader::with_capacity(BUFFER_LEN, reader))
    }
}

/// Looks for a file in the sharded layout, then the flat layout.
fn find_file(dir: &Path, name: &str) -> Result<Option<PathBuf>> {
    let nested = || Some(dir.join(name.get(..1)?).join(name.get(..2)?).join(name));
    for path in nested().into_iter().chain([dir.join(name)]) {
        if path.try_exists().map_err(read_error(&path))? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Extracts the file name from a chunk's location in the database. Refuses a name that could lead out of the storage.
fn file_name(json: &str) -> Result<String> {
    let malformed = |why: String| ImportError::Malformed(format!("chunk location: {why}"));
    let name = match serde_json::from_str(json).map_err(|error| malformed(error.to_string()))? {
        ChunkFileLocation::Local { name } | ChunkFileLocation::S3 { key: name } => name,
        ChunkFileLocation::Http { url } => return Err(malformed(format!("{url} is not a file"))),
    };
    let is_name = |part| matches!(part, Component::Normal(_));
    if Path::new(&name).components().all(is_name) {
        Ok(name)
    } else {
        Err(malformed(format!("{name:?} is not a file name")))
    }
}

const BUFFER_LEN: usize = 64 << 10;
