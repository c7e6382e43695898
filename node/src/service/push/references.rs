//! Refuses a path if the cache has dropped a reference that the client has skipped because the cache had it.
//!
//! No other reference is checked, since clients leave some out on purpose, such as those that an upstream has.

use attic_p2p::record::RemovalReason;
use attic_store::{PathInfo, StoreError, StorePath};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::caches::publish::PublishResult;
use crate::caches::publish_error::PublishError;
use crate::fetch::resolve::ClientLocation;
use crate::service::push::Push;
use crate::sys::task::blocking;

/// The references of an upload by `nix copy`, without those that the cache has never had.
#[derive(Default)]
pub(super) struct UploadReferences {
    pub(super) present: Vec<StorePath>,
    /// Nix may remember that the cache has these.
    pub(super) dropped: Vec<StorePath>,
}

impl Push {
    /// Makes publishing fail unless the cache still has `references`.
    pub(super) fn relying_on(mut self, references: impl IntoIterator<Item = StorePath>) -> Self {
        self.skipped_references.extend(references);
        self
    }

    /// The caller holds the cache's lock `references`.
    pub(super) fn check_references(&self) -> PublishResult {
        for reference in &self.skipped_references {
            if !self.has(reference)? {
                return Err(PublishError::ReferenceDropped(reference.clone()));
            }
        }
        Ok(())
    }

    /// Whether the cache has a path. A stored one that a member has removed is about to be deleted, and does not count.
    fn has(&self, path: &StorePath) -> Result<bool, StoreError> {
        let hash = path.hash();
        if let Some((shared, cluster)) = self.services.as_shared(&self.cache)
            && cluster.context.view.is_removed(shared.id, hash)
        {
            return Ok(cluster
                .member
                .planner
                .is_awaiting_record((shared.id, *hash)));
        }
        self.services.local.contents(&self.cache).has(hash)
    }

    pub(super) fn sort_references(&self, info: &PathInfo) -> Result<UploadReferences, StoreError> {
        let store = &self.services.local.store;
        let contents = self.services.local.contents(&self.cache);
        let mut references = UploadReferences::default();
        // `nix store sign` uploads the narinfo of a path that the cache has already.
        if info.references.is_empty() || contents.has_version(info)? {
            return Ok(references);
        }
        let shared = self.services.as_shared(&self.cache);
        for reference in info.references.iter().filter(|path| **path != info.path) {
            let hash = reference.hash();
            let is_removed_by_member = || {
                shared.as_ref().is_some_and(|(shared, cluster)| {
                    cluster
                        .context
                        .view
                        .removal_reason(shared.id, hash)
                        .is_some()
                })
            };
            if store.was_dropped(&self.cache.name, hash) {
                if !contents.is_kept_elsewhere(hash) {
                    references.dropped.push(reference.clone());
                }
            } else if self.has(reference)? {
                references.present.push(reference.clone());
            } else if is_removed_by_member() {
                references.dropped.push(reference.clone());
            }
        }
        Ok(references)
    }

    /// Refuses an upload unless a source, such as an upstream, serves each of the `dropped` references. Nix never sends
    /// one that is served, so a refusal would last.
    pub(super) async fn require_served(
        &self,
        path: &StorePath,
        dropped: Vec<StorePath>,
    ) -> Result<(), Failure> {
        let resolver = &self.services.resolver;
        for reference in dropped {
            let found =
                resolver.resolve_path(&self.cache, *reference.hash(), ClientLocation::Local);
            if found.await.is_err() {
                let (push, hash) = (self.clone(), *reference.hash());
                let removal =
                    blocking(move || push.services.local.contents(&push.cache).removal(&hash));
                if removal.await? == Some(RemovalReason::Quarantine) {
                    let cache = self.cache.name.clone();
                    return Err(PublishError::Quarantined {
                        path: reference,
                        cache,
                    }
                    .into());
                }
                let message = format!(
                    "{path} refers to {reference}, which the cache no longer has; to send that again, copy with \
                     --refresh, as Nix remembers what it sent before"
                );
                return Err(Failure::new(ErrorKind::Conflict, message));
            }
        }
        Ok(())
    }
}
