//! Handles the paths of a push that the cache has already. They count as pushed again, which delays their expiry and
//! saves them from a concurrent removal, since that cancels only the records that its author has seen.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::{StoreError, StorePathHash};

use crate::api::failure::Failure;
use crate::caches::announce::{ANNOUNCE_BATCH_LEN, AnnounceCause};
use crate::caches::contents::closure;
use crate::caches::publish::PublishResult;
use crate::caches::push::PushAttribution;
use crate::service::push::Push;
use crate::service::push::own_builds::find_unreplicated;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

impl Push {
    /// Call this before [`renew`](Self::renew), with the number of paths that the client has listed.
    pub(super) async fn prepare_renewal(&self, path_count: usize) {
        if path_count > SMALL_CLOSURE_MAX
            && let Some((_, cluster)) = self.services.as_shared(&self.cache)
        {
            cluster.member.announcer.contact.check().await;
        }
    }

    /// Treats `present` paths as pushed again. `fetched` are those that the client has not built, and sends only as
    /// references. A path may have been removed just before, so look for the paths again afterwards.
    pub(super) fn renew(
        &self,
        present: &[StorePathHash],
        fetched: BTreeSet<StorePathHash>,
    ) -> Result<(), Failure> {
        // The use is recorded first, because the announcement carries the time of the last use.
        self.touch(present);
        if self.cache.settings.shared_as.is_none() {
            return Ok(());
        }
        let mut due = present.to_vec();
        if present.len() > SMALL_CLOSURE_MAX {
            let mut references = self.references_of(present)?;
            references.extend(&fetched);
            let is_spared =
                |hash: &mut StorePathHash| references.contains(hash) && self.has_fresh_record(hash);
            self.request_copies(due.extract_if(.., is_spared).collect());
        }
        Ok(self.reannounce(&due, fetched)?)
    }

    /// Announces the closure of `references` again, for a client that does not list the paths that it finds here.
    pub(super) async fn renew_closure(self, references: Vec<StorePathHash>) -> Result<(), Failure> {
        if references.is_empty() {
            return Ok(());
        }
        let Some((shared, cluster)) = self.services.as_shared(&self.cache) else {
            return Ok(());
        };
        let announcer = Arc::clone(&cluster.member.announcer);
        announcer.contact.check_for_upload().await;
        let last_loss = announcer.contact.last_loss();
        let key = move |hash: StorePathHash| (last_loss, (shared.id, hash));
        blocking(move || {
            let mut present = Vec::new();
            closure(references, |hash| {
                if announcer.renewed_closures.contains(&key(*hash)) {
                    return Ok(None);
                }
                let row = self.services.local.store.path(&self.cache.name, hash)?;
                present.extend(row.as_ref().map(|_| *hash));
                Ok::<_, Failure>(row.map(|row| row.info))
            })?;
            let mut due = present.clone();
            due.retain(|hash| !self.has_fresh_record(hash));
            self.reannounce(&due, due.iter().copied().collect())?;
            for hash in present {
                announcer.renewed_closures.insert(key(hash));
            }
            Ok(())
        })
        .await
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

    fn has_fresh_record(&self, hash: &StorePathHash) -> bool {
        let Some(cluster) = self.services.cluster.get() else {
            return false;
        };
        cluster.member.announcer.has_fresh_record(&self.cache, hash)
    }
}

/// So few records cost less than the round trip that shows whether they are needed.
const SMALL_CLOSURE_MAX: usize = ANNOUNCE_BATCH_LEN;
