//! The read access to a Nix store that is needed to decide which builds an automatic push may send. The node and the
//! command line each implement it. A path is *valid* if Nix has registered it as complete.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::{NarHash, PathInfo, StoreDir, StorePath, StorePathHash};

/// How a path came into a Nix store. The default means that this is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathRegistration {
    /// Whether this store's Nix has built it.
    pub is_ultimate: bool,
    /// When it became valid, in seconds since 1970.
    pub at: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct ValidPath {
    /// Metadata from Nix's database.
    pub info: PathInfo,
    /// How it came there.
    pub registration: PathRegistration,
}

/// Whether a query includes references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryExtent {
    Paths,
    /// The paths and all they refer to, directly or not.
    Closure,
}

/// Reads derivations and valid paths from the Nix store in which the builds were made. Its methods block.
pub trait NixStoreReader {
    /// The store cannot be read.
    type Error;

    fn store_dir(&self) -> StoreDir;

    /// Parses a full path. `None` unless it is a path of this store.
    fn parse_path(&self, path: &str) -> Option<StorePath> {
        StorePath::parse_full(&self.store_dir(), path).ok()
    }

    fn derivation(&self, path: &StorePath) -> Option<String>;

    /// Where a path's files are in the file system.
    fn location(&self, path: &StorePath) -> PathBuf;

    /// Where Nix keeps the logs of builds.
    fn log_dir(&self) -> PathBuf;

    /// The valid paths that refer to one of these.
    fn referrers(&self, paths: &BTreeSet<StorePath>) -> Result<BTreeSet<StorePath>, Self::Error>;

    /// Looks paths up, and leaves out those that are not valid.
    fn valid_paths(
        &self,
        paths: &BTreeSet<StorePath>,
        extent: QueryExtent,
    ) -> Result<Vec<ValidPath>, Self::Error>;
}

impl ValidPath {
    /// Whether Nix has fetched the path with a signature whose key name `is_accepted`. Nix has verified that signature,
    /// and doing so again for a thousand inputs would slow each push.
    pub fn is_fetched_with_key(&self, is_accepted: impl Fn(&str) -> bool) -> bool {
        let mut signatures = self.info.signatures.iter();
        !self.registration.is_ultimate
            && signatures.any(|signature| is_accepted(signature.key_name()))
    }

    /// Whether no other contents could have this path. Nix takes the content address of a signed
    /// path on trust, so it is computed here.
    ///
    /// **Source**: `makeFixedOutputPath` and `compressHash` of Nix.
    pub fn is_content_addressed(&self, store_dir: &StoreDir) -> bool {
        let PathInfo { path, nar_hash, .. } = &self.info;
        if self.info.ca.is_some() && self.info.signatures.is_empty() {
            return true;
        }
        // Nix derives a source's path from this text: it takes the SHA-256, and folds that to 20 bytes with XOR.
        let text = format!(
            "source:sha256:{}:{store_dir}:{}",
            nar_hash.hex(),
            path.name()
        );
        let mut hash = [0; 20];
        for (at, byte) in NarHash::of(text.as_bytes()).as_bytes().iter().enumerate() {
            hash[at % hash.len()] ^= byte;
        }
        StorePathHash::from_bytes(hash) == *path.hash()
    }

    /// When the path was built, or `u64::MAX` if that is unknown; `None` if Nix has fetched it from a cache. The output
    /// of a remote builder counts as built: it is not `ultimate`, but has no signature either.
    pub fn built_at(&self) -> Option<u64> {
        let is_built = self.registration.is_ultimate || self.info.signatures.is_empty();
        is_built.then(|| self.registration.at.unwrap_or(u64::MAX))
    }
}
