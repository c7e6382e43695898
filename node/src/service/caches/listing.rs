//! Lists the paths of a cache, and the places that store them. Blocking.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_store::record::PathRow;
use attic_store::{PathInfo, StoreError, StorePathHash};

use crate::api::{Copies, Elsewhere, PathPage, PathView};
use crate::caches::{Cache, SharedCache};
use crate::service::Services;
use crate::service::cluster::Cluster;

pub(crate) struct Listing<'a> {
    services: &'a Services,
    cache: &'a Cache,
    shared: Option<(SharedCache, Arc<Cluster>)>,
    /// The holders' names, which are slow to look up for each path.
    names: RefCell<BTreeMap<NodeId, String>>,
}

impl<'a> Listing<'a> {
    pub(crate) fn new(services: &'a Services, cache: &'a Cache) -> Listing<'a> {
        Listing {
            services,
            cache,
            shared: services.shared(cache),
            names: RefCell::default(),
        }
    }

    /// Looks at the next `limit` paths. If it only counts some of them, the page is shorter.
    pub(crate) fn page(
        &self,
        after: Option<StorePathHash>,
        limit: usize,
        elsewhere: Option<Elsewhere>,
    ) -> Result<PathPage, StoreError> {
        let mut rows = BTreeMap::new();
        if elsewhere.is_some()
            && let Some((shared, cluster)) = &self.shared
        {
            let announced = cluster.view.directory().paths(shared.id, after, limit);
            rows.extend(announced.into_iter().map(|hash| (hash, None)));
        }
        for row in self
            .services
            .local
            .store
            .paths(&self.cache.name, after, limit)?
        {
            rows.insert(*row.info.path.hash(), Some(row));
        }
        let next = rows.keys().nth(limit - 1).copied();
        let lists_all = elsewhere == Some(Elsewhere::List);
        let mut paths = Vec::new();
        let mut not_here = 0;
        for (hash, row) in rows.into_iter().take(limit) {
            let here = row.is_some();
            not_here += u64::from(!here);
            let view = match row {
                Some(row) => Some(self.stored(row)?),
                None if lists_all => self.announced(&hash),
                None => None,
            };
            paths.extend(view.map(|view| PathView {
                copies: lists_all.then(|| self.copies(&view.info, here)),
                ..view
            }));
        }
        Ok(PathPage {
            paths,
            next,
            elsewhere: elsewhere.and(Some(not_here)),
        })
    }

    fn stored(&self, row: PathRow) -> Result<PathView, StoreError> {
        let pushers = self.services.pushers_of_row(self.cache, &row);
        let nar = self.services.local.store.nar(&row.info.nar_hash)?;
        Ok(PathView {
            pushed_by: self.services.first_pusher(&pushers),
            file_size: nar.map(|nar| nar.file_size),
            info: row.info,
            published_at: row.published_at,
            copies: None,
        })
    }

    /// A listing serves nothing, so it spares the check of the signature.
    fn announced(&self, hash: &StorePathHash) -> Option<PathView> {
        let (shared, cluster) = self.shared.as_ref()?;
        let record = cluster.view.unverified_path(shared.id, hash)?;
        let pushers = cluster
            .view
            .pushers((shared.id, *hash), &record.info.nar_hash);
        Some(PathView {
            pushed_by: self.services.first_pusher(&pushers),
            file_size: Some(record.file_size),
            published_at: match record.pushed_at().0 {
                // It came from a Nix store, without a push.
                0 => record.used_at.0,
                pushed_at => pushed_at,
            },
            info: record.info,
            copies: None,
        })
    }

    pub(super) fn copies(&self, info: &PathInfo, here: bool) -> Copies {
        let mut copies = Copies {
            here,
            ..Copies::default()
        };
        let Some((shared, cluster)) = &self.shared else {
            return copies;
        };
        copies.durable = cluster.view.is_durable(shared.id, *info.path.hash());
        let mut names = self.names.borrow_mut();
        for node in cluster.view.holders(&info.nar_hash) {
            let name = names.entry(node).or_insert_with(|| cluster.name_of(node));
            copies.holders.push(name.clone());
        }
        copies.holders.sort();
        copies
    }
}
