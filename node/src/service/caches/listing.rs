//! Lists the paths of a cache page by page, with the members and the bucket that store each. Blocks on the disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::record::PathRecord;
use attic_store::record::PathRow;
use attic_store::{PathInfo, StoreError, StorePathHash};

use crate::api::{PageProjection, PathCopies, PathPage, PathView, RemotePathMode};
use crate::caches::contents::{CacheContents, CachedPath, closure};
use crate::caches::{Cache, SharedCache};
use crate::service::Services;
use crate::service::cluster::Cluster;

/// Lists one cache for one request.
pub(crate) struct PathLister<'a> {
    services: &'a Services,
    cache: &'a Cache,
    contents: CacheContents<'a>,
    shared: Option<(SharedCache, Arc<Cluster>)>,
    /// Caches the name of each holder and whether it is offline, which are slow to get.
    holders: RefCell<BTreeMap<NodeId, (String, bool)>>,
}

impl<'a> PathLister<'a> {
    pub(crate) fn new(services: &'a Services, cache: &'a Cache) -> PathLister<'a> {
        PathLister {
            services,
            cache,
            contents: services.local.contents(cache),
            shared: services.as_shared(cache),
            holders: RefCell::default(),
        }
    }

    /// Builds a page from the next `limit` paths. `remote_mode` says whether the paths that only others store are
    /// listed, merely counted (which makes the page shorter), or ignored (`None`).
    pub(crate) fn page(
        &self,
        after: Option<StorePathHash>,
        limit: usize,
        remote_mode: Option<RemotePathMode>,
        only: Option<PageProjection>,
    ) -> Result<PathPage, StoreError> {
        let page = match remote_mode {
            Some(_) => self.contents.page(after, limit)?,
            None => self.contents.stored_part().page(after, limit)?,
        };
        let lists_all = remote_mode == Some(RemotePathMode::List);
        let mut paths = Vec::new();
        let mut names = Vec::new();
        let mut not_here = 0;
        for (hash, row) in page.paths {
            let here = row.is_some();
            not_here += u64::from(!here);
            if !here && !lists_all {
                continue;
            }
            let Some(path) = self.contents.load_unverified(&hash, row) else {
                continue;
            };
            if only == Some(PageProjection::Names) {
                names.push(path.into_info().path);
                continue;
            }
            let view = self.view(path)?;
            paths.push(PathView {
                copies: lists_all.then(|| self.copies(&view.info, here)),
                ..view
            });
        }
        Ok(PathPage {
            paths,
            names,
            next: page.next,
            elsewhere: remote_mode.and(Some(not_here)),
            absent: Vec::new(),
        })
    }

    /// Lists the named paths with their copies, and optionally their closures. It leaves out rows that are damaged or
    /// withheld, and all paths beyond [`NAMED_PATHS_MAX`].
    pub(crate) fn named(
        &self,
        hashes: Vec<StorePathHash>,
        with_closure: bool,
    ) -> Result<PathPage, StoreError> {
        let store = &self.services.local.store;
        let mut paths = Vec::new();
        let mut absent = Vec::new();
        closure::<StoreError>(hashes, |hash| {
            if paths.len() + absent.len() >= NAMED_PATHS_MAX {
                return Ok(None);
            }
            let row = store.path(&self.cache.name, hash)?;
            let here = row.is_some();
            if !here && store.listed_path(&self.cache.name, hash)?.is_some() {
                return Ok(None);
            }
            let Some(path) = self.contents.load_unverified(hash, row) else {
                absent.push(*hash);
                return Ok(None);
            };
            let mut view = self.view(path)?;
            view.copies = Some(self.copies(&view.info, here));
            let to_follow = with_closure.then(|| view.info.clone());
            paths.push(view);
            Ok(to_follow)
        })?;
        paths.sort_unstable_by_key(|view| *view.info.path.hash());
        Ok(PathPage {
            paths,
            names: Vec::new(),
            next: None,
            elsewhere: None,
            absent,
        })
    }

    fn view(&self, path: CachedPath) -> Result<PathView, StoreError> {
        match path {
            CachedPath::Stored(row) => self.stored_view(row),
            CachedPath::Announced(record) => Ok(self.announced_view(record)),
        }
    }

    fn stored_view(&self, row: PathRow) -> Result<PathView, StoreError> {
        let pushers = self.contents.pushers_of_row(&row);
        let nar = self.services.local.store.nar(&row.info.nar_hash)?;
        Ok(PathView {
            pushed_by: self.services.first_pusher(&pushers),
            file_size: nar.map(|nar| nar.file_size),
            info: row.info,
            published_at: row.published_at,
            copies: None,
        })
    }

    fn announced_view(&self, record: PathRecord) -> PathView {
        let pushers = self.contents.recorded_pushers(&record.info);
        PathView {
            pushed_by: self.services.first_pusher(&pushers),
            file_size: Some(record.file_size),
            published_at: match record.pushed_at().0 {
                // The path was fetched from a member's Nix store and never pushed, so its last use stands in.
                0 => record.used_at.0,
                pushed_at => pushed_at,
            },
            info: record.info,
            copies: None,
        }
    }

    /// Tells which members store a path, and whether it is durable.
    pub(super) fn copies(&self, info: &PathInfo, here: bool) -> PathCopies {
        let mut copies = PathCopies {
            here,
            ..PathCopies::default()
        };
        let Some((shared, cluster)) = &self.shared else {
            return copies;
        };
        copies.durable = cluster
            .context
            .view
            .is_durable(shared.id, *info.path.hash());
        let mut holders = self.holders.borrow_mut();
        for node in cluster.context.view.holders(&info.nar_hash) {
            let (name, is_off) = holders.entry(node).or_insert_with(|| {
                // In a large cluster, a disconnected member may be online, and merely not have been dialed.
                let context = &cluster.context;
                let may_be_on =
                    context.is_connected(&node) || context.network.status().is_on_demand(&node);
                (cluster.member.name_of(node), !may_be_on)
            });
            copies.holders.push(name.clone());
            if *is_off {
                copies.holders_off.push(name.clone());
            }
        }
        copies.holders.sort();
        copies.holders_off.sort();
        copies
    }
}

/// This exceeds the closure of a large system.
const NAMED_PATHS_MAX: usize = 16_384;
