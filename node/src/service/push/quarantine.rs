//! Finds out whether a push would bring back a quarantined path. Times are Unix seconds. Methods block on the disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::record::NarTag;
use attic_store::{NarHash, PathInfo, StoreError, StorePathHash};

use crate::api::PlanPath;
use crate::api::failure::Failure;
use crate::api::quarantine::QuarantinedContents;
use crate::caches::publish_error::PublishError;
use crate::caches::removals::QuarantineTimes;
use crate::caches::{Cache, SharedCache};
use crate::service::Services;
use crate::service::cluster::Cluster;

/// Looks up quarantines in the directory and in local lists.
pub(super) struct QuarantineCheck<'a> {
    services: &'a Services,
    cache: &'a Cache,
    /// The local list: quarantines made while no cluster shared the cache. A later push does not remove them from it.
    unshared: QuarantineTimes,
    shared: Option<(SharedCache, Arc<Cluster>)>,
}

impl<'a> QuarantineCheck<'a> {
    pub(super) fn new(services: &'a Services, cache: &'a Cache) -> Result<Self, Failure> {
        let unshared = services.local.removals.quarantines(&cache.name);
        Ok(QuarantineCheck {
            unshared: unshared.map_err(Failure::internal)?,
            shared: services.as_shared(cache),
            services,
            cache,
        })
    }

    pub(super) fn find_among(&self, paths: &[PlanPath]) -> Result<QuarantineTimes, StoreError> {
        let mut found = QuarantineTimes::new();
        for path in paths {
            if let Some(at) = self.quarantined_at(path.hash, &path.nar_hash)? {
                found.insert(path.hash, at);
            }
        }
        Ok(found)
    }

    /// Refuses contents that are quarantined, or may be. This is for clients that do not say which paths a user has named.
    pub(super) fn refuse(&self, info: &PathInfo) -> Result<(), Failure> {
        let paths = [PlanPath {
            hash: *info.path.hash(),
            nar_hash: info.nar_hash,
            nar_size: None,
        }];
        let quarantines = self.find_among(&paths)?;
        let contents = self.compare_contents(&paths, &quarantines)?;
        if quarantines.is_empty()
            || contents.get(info.path.hash()) == Some(&QuarantinedContents::Other)
        {
            return Ok(());
        }
        let (path, cache) = (info.path.clone(), self.cache.name.clone());
        Err(PublishError::Quarantined { path, cache }.into())
    }

    /// Finds for each path in `quarantines` whether the NAR to be pushed was ever quarantined. If it was not, and the
    /// latest quarantine names no NAR, the answer is unknown and the path omitted.
    pub(super) fn compare_contents(
        &self,
        paths: &[PlanPath],
        quarantines: &QuarantineTimes,
    ) -> Result<BTreeMap<StorePathHash, QuarantinedContents>, Failure> {
        let mut contents = BTreeMap::new();
        if quarantines.is_empty() {
            return Ok(contents);
        }
        let removals = &self.services.local.removals;
        let local_versions = removals.quarantined_versions(&self.cache.name);
        let mut local_versions = local_versions.map_err(Failure::internal)?;
        for path in paths {
            let Some(latest_at) = quarantines.get(&path.hash) else {
                continue;
            };
            let mut versions = local_versions.remove(&path.hash).unwrap_or_default();
            if let Some((shared, cluster)) = &self.shared {
                let view = &cluster.context.view;
                let logged = view.directory().quarantined_versions(shared.id, path.hash);
                versions.extend(logged.into_iter().map(|(at, nar)| (at.0, nar)));
            }
            if let Some(found) = QuarantinedContents::find(&versions, NarTag::of(&path.nar_hash))
                && (found != QuarantinedContents::Other
                    || versions.iter().any(|(at, _)| at == latest_at))
            {
                contents.insert(path.hash, found);
            }
        }
        Ok(contents)
    }

    /// Returns when a path was quarantined, unless a later push of these contents has lifted the quarantine.
    pub(super) fn quarantined_at(
        &self,
        hash: StorePathHash,
        nar: &NarHash,
    ) -> Result<Option<u64>, StoreError> {
        if let Some((shared, cluster)) = &self.shared {
            // A push to this node lifts the quarantine even while the record that announces it is still on its way to
            // the directory. That is checked first, or a record that arrives between the two reads would be missed.
            let awaits_record = cluster.member.planner.is_awaiting_record((shared.id, hash));
            let (view, tag) = (&cluster.context.view, NarTag::of(nar));
            let logged = view.directory().quarantine_of_version(shared.id, hash, tag);
            if let Some(at) = logged {
                // A stored path without such a pending record is the bad one, which the quarantine has yet to delete.
                let is_lifted = awaits_record && self.has_version(&hash, nar)?;
                return Ok((!is_lifted).then_some(at.0));
            }
        }
        // A local quarantine has deleted the path, so a version that the cache has now was pushed afterwards.
        match self.unshared.get(&hash) {
            Some(at) if !self.has_version(&hash, nar)? => Ok(Some(*at)),
            Some(_) | None => Ok(None),
        }
    }

    fn has_version(&self, hash: &StorePathHash, nar: &NarHash) -> Result<bool, StoreError> {
        let info = self.services.local.contents(self.cache).info(hash)?;
        Ok(info.is_some_and(|info| info.nar_hash == *nar))
    }
}
