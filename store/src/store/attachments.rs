//! An *attachment* is a blob, such as a build log, that is tied to store paths and deleted with the last of them.
//!
//! **Shape**: a tie is two empty objects, `attached/<hash part>/<key>` and `attached-to/<key>/<hash part>`, so that a
//! prefix search finds it from either end. `blob_keys` returns the keys that it finds without the prefix.

use std::collections::BTreeSet;

use crate::cache_name::CacheName;
use crate::error::Result;
use crate::record::{BlobRow, MetadataChange, PathRow};
use crate::store::Store;
use crate::store_path::StorePathHash;

impl Store {
    /// Ties the objects with these keys to paths, which need not be stored.
    pub fn attach(&self, cache: &CacheName, ties: &[(StorePathHash, String)]) -> Result<()> {
        let changes = ties.iter().flat_map(|(hash, key)| tie(cache, hash, key));
        self.inner.commit(changes.collect())
    }

    pub fn attachments(&self, cache: &CacheName, hash: &StorePathHash) -> Result<Vec<BlobRow>> {
        let index = self.inner.index()?;
        let keys = index.blob_keys(cache, &format!("{ATTACHED}{hash}/"))?;
        keys.iter()
            .filter_map(|key| index.blob(cache, key).transpose())
            .collect()
    }

    pub fn paths_with_attachments(&self, cache: &CacheName) -> Result<BTreeSet<StorePathHash>> {
        let ties = self.inner.index()?.blob_keys(cache, ATTACHED)?;
        Ok(ties
            .iter()
            .filter_map(|tie| tie.split_once('/')?.0.parse().ok())
            .collect())
    }

    /// The keys that begin with `prefix`, of the objects that are tied to no path.
    pub fn unattached_keys(&self, cache: &CacheName, prefix: &str) -> Result<BTreeSet<String>> {
        let index = self.inner.index()?;
        let mut names: BTreeSet<String> = index.blob_keys(cache, prefix)?.into_iter().collect();
        for tie in index.blob_keys(cache, &format!("{ATTACHED_TO}{prefix}"))? {
            if let Some((name, _)) = tie.rsplit_once('/') {
                names.remove(name);
            }
        }
        Ok(names.iter().map(|name| format!("{prefix}{name}")).collect())
    }

    /// Cuts the ties of paths, and deletes the objects that no other path has.
    pub fn detach(&self, cache: &CacheName, hashes: &[StorePathHash]) -> Result<()> {
        self.commit_removals(&self.detach_changes(cache, hashes)?)
    }

    pub(super) fn detach_changes(
        &self,
        cache: &CacheName,
        hashes: &[StorePathHash],
    ) -> Result<Vec<MetadataChange>> {
        let index = self.inner.index()?;
        let detached: BTreeSet<String> = hashes.iter().map(ToString::to_string).collect();
        let mut removed = BTreeSet::new();
        for hash in hashes {
            for key in index.blob_keys(cache, &format!("{ATTACHED}{hash}/"))? {
                removed.extend(tie_keys(hash, &key));
                let paths = index.blob_keys(cache, &format!("{ATTACHED_TO}{key}/"))?;
                if paths.iter().all(|path| detached.contains(path)) {
                    removed.insert(key);
                }
            }
        }
        let removal = |key| MetadataChange::RemoveBlob(cache.clone(), key);
        Ok(removed.into_iter().map(removal).collect())
    }

    /// The ties of new paths to build logs that are already stored, as for a derivation's second output.
    pub(super) fn ties_to_logs(&self, rows: &[PathRow]) -> Result<Vec<MetadataChange>> {
        let index = self.inner.index()?;
        let mut changes = Vec::new();
        for row in rows {
            if let Some(key) = row.info.log_key()
                && index.blob(&row.cache, &key)?.is_some()
            {
                changes.extend(tie(&row.cache, row.info.path.hash(), &key));
            }
        }
        Ok(changes)
    }
}

fn tie(cache: &CacheName, hash: &StorePathHash, key: &str) -> [MetadataChange; 2] {
    tie_keys(hash, key).map(|key| {
        MetadataChange::Blob(BlobRow {
            cache: cache.clone(),
            key,
            len: 0,
            chunks: Vec::new(),
        })
    })
}

fn tie_keys(hash: &StorePathHash, key: &str) -> [String; 2] {
    [
        format!("{ATTACHED}{hash}/{key}"),
        format!("{ATTACHED_TO}{key}/{hash}"),
    ]
}

const ATTACHED: &str = "attached/";
const ATTACHED_TO: &str = "attached-to/";
