//! The errors of loading, creating and changing a cache.

use attic_store::signature::KeyError;
use attic_store::store_path::StorePathError;
use attic_store::{CacheName, StoreError};
use thiserror::Error;

use crate::caches::settings::KEYS_MAX;
use crate::sys::file::FileError;

/// A cache could not be read or changed.
#[derive(Debug, Error)]
pub enum CacheError {
    #[error("cache {0} does not exist")]
    Absent(CacheName),
    #[error("cache {0} exists already")]
    Exists(CacheName),
    /// The disk ignores case, and another cache has the files of this name.
    #[error("this disk ignores case, so cache {name} would overwrite {other}: choose another name")]
    SameFiles {
        /// The new cache.
        name: CacheName,
        /// The one that exists.
        other: CacheName,
    },
    /// The settings are too long for the record (at most 8 KiB) that publishes them to the cluster.
    #[error("the keys of cache {0} take more than 8 KiB: require fewer keys, or retire old ones")]
    TooLong(CacheName),
    #[error("no cache can be called {0}: /{0} is an address of the node itself")]
    Reserved(CacheName),
    /// The store directory cannot change, because the cache already has paths.
    #[error("cache {0} holds paths of its store directory")]
    NotEmpty(CacheName),
    /// A key given by the user is malformed.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The key was retired, or its end date has passed.
    #[error("key {key} has ended in cache {cache}, and is never used again: take another key")]
    EndedKey {
        /// The name under which it has ended.
        key: String,
        /// The cache that had it.
        cache: CacheName,
    },
    #[error("{0} keys in one list, at most {KEYS_MAX} are allowed")]
    TooManyKeys(usize),
    /// A store directory given by the user is malformed.
    #[error(transparent)]
    StoreDir(#[from] StorePathError),
    #[error(
        "{} holds no settings of a cache: restore it from a backup, or delete it and recreate \
         the cache with `attic-node cache create`, which keeps its key and its paths; add --public \
         if it was public",
        path.display()
    )]
    Settings {
        path: std::path::PathBuf,
        /// Line and reason.
        source: Box<toml::de::Error>,
    },
    #[error(
        "the secret key of cache {cache} is damaged: restore keys/{cache}.key from a backup, or \
         delete it and caches/{cache}.toml and run `attic-node cache create` to recreate the \
         cache with another key; add --public if it was public"
    )]
    KeyFile {
        cache: CacheName,
        /// The parse error; does not contain the key.
        source: KeyError,
    },
    #[error("{} is not named after a cache: move it out of that folder", .0.display())]
    StrayFile(std::path::PathBuf),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Store(#[from] StoreError),
}
