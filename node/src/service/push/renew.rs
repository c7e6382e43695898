//! Handles the paths of a push that the cache has already. They count as pushed again, which delays their expiry and
//! saves them from a concurrent removal, since that cancels only the records that its author has seen.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_store::{StoreError, StorePathHash};

use crate::api::failure::Failure;
use crate::caches::SharedCache;
use crate::caches::announce::AnnounceCause;
use crate::caches::contents::{CachedPath, closure};
use crate::caches::publish::PublishResult;
use crate::caches::push::PushAttribution;
use crate::cluster::paths::flush::deliver_log;
use crate::service::cluster::Cluster;
use crate::service::push::Push;
use crate::service::push::own_builds::find_unreplicated;
use crate::service::push::quarantine::QuarantineCheck;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

impl Push {
    /// Treats `present` paths as pushed again. `fetched` are those that the client has not built, and sends only as
    /// references. A path may have been removed just before, so look for the paths again afterwards.
    pub(super) fn renew(
        &self,
        present: &[StorePathHash],
        fetched: BTreeSet<StorePathHash>,
    ) -> Result<(), Failure> {
        // The use is recorded first, because the announcement carries the time of the last use.
        self.touch(present);
        let Some((shared, cluster)) = self.services.as_shared(&self.cache) else {
            return Ok(());
        };
        let announcer = &cluster.member.announcer;
        let mut due = present.to_vec();
        if announcer.may_spare_references(&shared) {
            let mut references = self.references_of(present)?;
            references.extend(&fetched);
            let is_spared = |hash: &mut StorePathHash| {
                references.contains(hash) && announcer.has_current_record(&shared, hash)
            };
            self.request_copies(due.extract_if(.., is_spared).collect());
        }
        Ok(self.reannounce(&due, fetched)?)
    }

    /// Treats the closure of `references` as pushed again, for a client that does not list the paths that it finds here.
    ///
    /// Only members that store a path can bring it back after a removal. So for the paths that this node lacks, it waits
    /// until those members have heard of the upload, which they could not once this node is off.
    pub(super) async fn renew_closure(self, references: Vec<StorePathHash>) -> Result<(), Failure> {
        if references.is_empty() {
            return Ok(());
        }
        let Some((shared, cluster)) = self.services.as_shared(&self.cache) else {
            return Ok(());
        };
        let (id, context) = (shared.id, cluster.context.clone());
        let announcer = Arc::clone(&cluster.member.announcer);
        let (walked, holders) =
            blocking(move || self.announce_closure(&shared, &cluster, references)).await?;
        if !holders.is_empty() {
            context.log.written().await;
            deliver_log(&context, holders).await;
        }
        for hash in walked {
            announcer.renewed_closures.insert((id, hash));
        }
        Ok(())
    }

    /// Returns the paths that it has visited, and the members in reach that store those which this node lacks.
    fn announce_closure(
        &self,
        shared: &SharedCache,
        cluster: &Cluster,
        references: Vec<StorePathHash>,
    ) -> Result<(Vec<StorePathHash>, BTreeSet<NodeId>), Failure> {
        let announcer = &cluster.member.announcer;
        let context = &cluster.context;
        let contents = context.contents(shared);
        let quarantines = QuarantineCheck::new(&self.services, &self.cache)?;
        let may_spare = announcer.may_spare_references(shared);
        let mut walked = Vec::new();
        let mut due = Vec::new();
        let mut holders = BTreeSet::new();
        closure(references, |hash| {
            if announcer.renewed_closures.contains(&(shared.id, *hash)) {
                return Ok(None);
            }
            let Some(path) = contents.unverified_path(hash)? else {
                return Ok(None);
            };
            walked.push(*hash);
            match &path {
                CachedPath::Stored(row) => {
                    let is_spared = may_spare && announcer.has_current_record(shared, hash);
                    if !is_spared
                        && quarantines
                            .quarantined_at(*hash, &row.info.nar_hash)?
                            .is_none()
                    {
                        due.push(*hash);
                    }
                }
                CachedPath::Announced(record) => {
                    holders.extend(context.view.holders(&record.info.nar_hash))
                }
            }
            Ok::<_, Failure>(Some(path.into_info()))
        })?;
        self.reannounce(&due, due.iter().copied().collect())?;
        holders.retain(|node| context.is_reachable(*node));
        Ok((walked, holders))
    }

    pub(super) fn touch(&self, present: &[StorePathHash]) {
        let now = unix_now();
        for hash in present {
            self.services.local.store.touch(&self.cache.name, hash, now);
        }
    }

    fn reannounce(
        &self,
        present: &[StorePathHash],
        references: BTreeSet<StorePathHash>,
    ) -> PublishResult {
        let attribution = PushAttribution {
            references,
            ..self.attribution()
        };
        let publisher = &self.services.local.publisher;
        publisher.reannounce(&self.cache, present, &attribution)
    }

    /// Requests the copies that these paths lack, as their new records would have. A sweep would take seconds longer.
    fn request_copies(&self, paths: Vec<StorePathHash>) {
        let Some((shared, cluster)) = self.services.as_shared(&self.cache) else {
            return;
        };
        let found = find_unreplicated(&self.services, &self.cache, paths);
        for hash in found.only_here.into_iter().chain(found.not_on_server) {
            let queue = &cluster.context.queue;
            queue.add_for_copies((shared.id, hash), AnnounceCause::Pushed);
        }
    }

    /// Returns the paths to which the stored `paths` refer, not counting a path's reference to itself.
    fn references_of(
        &self,
        paths: &[StorePathHash],
    ) -> Result<BTreeSet<StorePathHash>, StoreError> {
        let mut references = BTreeSet::new();
        for hash in paths {
            if let Some(row) = self.services.local.store.path(&self.cache.name, hash)? {
                let hashes = row.info.references.iter().map(|path| *path.hash());
                references.extend(hashes.filter(|reference| reference != hash));
            }
        }
        Ok(references)
    }
}
