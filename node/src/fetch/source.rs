//! The sources from which this node can get a path that it does not have.
//!
//! | source | finds a path | its bytes are trusted |
//! |---|---|---|
//! | [`samples`] | in memory | as this node made them |
//! | [`own_store`] | in Nix's database | after the path is hashed |
//! | [`peers`] | in the cluster's directory, or by a query | chunk by chunk, by a signed manifest |
//! | [`bucket`] | in the directory and the bucket's index, here or at a member | like those of peers |
//! | [`nix_stores`] | by the filters of the members' Nix stores | not before the NAR is verified |
//! | [`upstream`] | by a request to each upstream cache | as far as the upstream's signature |
//!
//! [`resolve`](crate::fetch::resolve) orders the sources, and [`download`](crate::fetch::download) verifies, serves and
//! keeps their NARs. In a [`race`], an upstream or one of the [`public_caches`] competes with the members.

use std::sync::Arc;

use attic_store::{NarHash, PathInfo, StorePathHash};
use futures::future::BoxFuture;

use crate::caches::Cache;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::NarEncoding;
use crate::fetch::source::miss::Miss;
use crate::metrics::Origin;

pub(crate) mod bucket;
pub(crate) mod chunks;
pub(crate) mod cluster_path;
pub(crate) mod deltas;
pub(crate) mod miss;
pub(crate) mod nix_stores;
pub(crate) mod own_store;
pub(crate) mod peers;
pub(crate) mod public_caches;
pub(crate) mod queue_positions;
pub(crate) mod race;
pub(crate) mod samples;
pub(crate) mod upstream;

/// One kind of source in which the resolver looks up missing paths. Both methods return within the source's own
/// deadline, and are cancel safe. Neither downloads a NAR or waits for an outage to end: the [`Miss`] reports that.
pub(crate) trait PathSource: Send + Sync {
    /// Finds a path whose NAR this source can deliver now.
    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a>;

    /// Finds a path that has the NAR.
    fn find_nar<'a>(&'a self, query: &'a NarQuery) -> LookupFuture<'a>;
}

pub(crate) type LookupFuture<'a> = BoxFuture<'a, Result<RemotePath, Miss>>;

/// A path that a lookup has found at a source, with the means to download its NAR.
#[derive(Clone)]
pub(crate) struct RemotePath {
    /// The path's metadata, with a signature that the source's rule of trust accepts.
    pub(crate) info: PathInfo,
    pub(crate) origin: Origin,
    pub(crate) nar: Arc<dyn RemoteNar>,
}

pub(crate) struct NarQuery {
    pub(crate) cache: Arc<Cache>,
    pub(crate) nar: NarHash,
    /// A path that has the NAR, if the request names one.
    pub(crate) path: Option<StorePathHash>,
    pub(crate) encoding: NarEncoding,
}

impl NarQuery {
    /// Creates a query for a NAR as `.nar.zst`, whatever its path.
    pub(crate) fn frames(cache: &Arc<Cache>, nar: NarHash) -> Self {
        Self {
            cache: Arc::clone(cache),
            nar,
            path: None,
            encoding: NarEncoding::Frames,
        }
    }

    /// Returns the path, for a source that finds NARs only by it.
    pub(crate) fn named_path(&self) -> Result<StorePathHash, Miss> {
        self.path.ok_or(Miss::UNKNOWN)
    }

    pub(crate) fn check_nar(&self, found: RemotePath) -> Result<RemotePath, Miss> {
        if found.info.nar_hash != self.nar {
            return Err(Miss::UNKNOWN);
        }
        Ok(found)
    }
}
