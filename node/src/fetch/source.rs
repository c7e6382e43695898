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
//!
//! # Adding a source
//!
//! [`samples`] is a small example, and [`upstream`] is one that keeps what it fetches. Files are below `node/src/`.
//!
//! 1. Add a module here, and a row to the table above. Declare its configuration keys in `config/keys.rs`.
//! 2. Implement [`PathSource`]. Its [`Miss`] must tell an outage from absence. Return only paths whose signature you
//!    have checked, that the cache's readers may see, and that were not removed from it. Name a path only to the
//!    members that `ClusterContext::audience` returns.
//! 3. Implement [`RemoteNar`] and its `NarTransfer` to deliver the bytes. `download` verifies and serves them. It keeps
//!    them if you set `keep_as` and implement `publication`. Set `DownloadKey::private_cache` for bytes that only one
//!    cache may get.
//! 4. Add the source to `PathResolver::sources` and `may_know`, in `fetch/resolve.rs`. If it needs a cluster, it belongs
//!    in `ClusterSources`, in the same file. Otherwise it is a field of `PathResolver`, which `service.rs` builds. If
//!    `find_nar` needs the store path, extend `needs_path_in_url`.
//! 5. Add a variant to [`Origin`], and name it for `doctor` in `service/status/diagnosis.rs`.
//! 6. Add a field to `SentBytesByOrigin` in `api/inspect.rs`, and count it in `local_node/traffic.rs`. Show it on the
//!    web page, in `plot.js`, `style.css` and `types.d.ts` of `http/page/`.
//! 7. Name the source under "Fetch" in `docs/design/architecture.md`, and rewrite the manual's generated pages.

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

/// One kind of source in which the resolver looks up missing paths. Both lookups return within the source's own
/// deadline, and are cancel safe. Neither downloads a NAR or waits for an outage to end: the [`Miss`] reports that.
pub(crate) trait PathSource: Send + Sync {
    /// Returns false only if `find_path` would report [`Miss::UNKNOWN`] without a request. It reads only memory.
    fn may_know(&self, cache: &Cache, hash: &StorePathHash) -> bool;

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
