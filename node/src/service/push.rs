//! Takes paths from clients. [`Push`] has the steps that all three protocols share, and a submodule has the rest:
//!
//! - `attic-node push` opens a session with a [`plan`], sends the missing [`chunks`], and ends with a [`commit`].
//! - `nix copy` makes one [`upload`] for a NAR, and another for its narinfo.
//! - The client of [`attic`] sends a path and its NAR in one request.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::mem;
use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_store::pusher::PathPushRecord;
use attic_store::{ImportedNar, Lease, PathInfo, StoreError, StorePath, StorePathHash};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::publish::{PathArrival, PublishResult};
use crate::caches::publish_error::PublishError;
use crate::caches::push::PushAttribution;
use crate::metrics::Metrics;
use crate::service::Services;
use crate::service::push::signing::RemoteSigningJob;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

pub(crate) mod attic;
pub(crate) mod attic_plans;
pub(crate) mod blocker;
pub(crate) mod chunks;
pub(crate) mod commit;
pub(crate) mod own_builds;
pub(crate) mod plan;
pub(crate) mod private;
mod quarantine;
mod references;
mod renew;
pub(crate) mod servers;
pub(crate) mod session_reaper;
pub(crate) mod sessions;
pub(crate) mod sign_for_peer;
pub(crate) mod signing;
pub(crate) mod state;
pub(crate) mod upload;
pub(crate) mod uses;

/// One request of a caller that may push to a cache. The methods that are not async block on the disk.
#[derive(Clone)]
pub(crate) struct Push {
    services: Arc<Services>,
    caller: Caller,
    cache: Arc<Cache>,
    /// The references that the client has not sent, because the cache had them.
    skipped_references: BTreeSet<StorePath>,
}

/// Paths that are published or refused already, or that still need another member's signature.
#[must_use = "paths that need remote signing are not published yet"]
pub(crate) struct Publication {
    nar_sizes: Vec<u64>,
    state: PublicationState,
}

enum PublicationState {
    /// The result for each path, in input order.
    Done(Vec<PublishResult>),
    Unsigned(Box<RemoteSigningJob>, Vec<PathInfo>),
}

impl Push {
    pub(crate) fn new(services: &Arc<Services>, caller: Caller, cache: Arc<Cache>) -> Self {
        Self {
            services: Arc::clone(services),
            caller,
            cache,
            skipped_references: BTreeSet::new(),
        }
    }

    /// Tries to free `len` bytes, by having other members take over paths that this node promised to keep.
    fn free_space(&self, len: u64) -> Result<(), StoreError> {
        match self.services.cluster.get() {
            Some(cluster) if len > 0 => cluster.member.capacity.make_space(len),
            Some(_) | None => Ok(()),
        }
    }

    /// Like `free_space`, but fails if the bytes could never fit below the size cap.
    pub(crate) fn require_space(&self, len: u64) -> Result<(), StoreError> {
        self.free_space(len)?;
        self.services.local.store.check_fits_under_cap(len)
    }

    /// Returns the NAR bytes that the cache's quota, if any, leaves for new paths that take the place of `replaced`.
    fn quota_left(&self, replaced: &[StorePathHash]) -> Result<Option<u64>, StoreError> {
        let local = &self.services.local;
        let Some(mut left) = local.publisher.quota_left(&self.cache)? else {
            return Ok(None);
        };
        for hash in replaced {
            left = left.saturating_add(local.store.nar_bytes_of(&self.cache.name, hash)?);
        }
        Ok(Some(left))
    }

    /// Stores a NAR, which `lease` protects from garbage collection. Stops at the end of the [quota](Self::quota_left),
    /// since a longer NAR could never be published, yet would evict other paths.
    fn import(
        &self,
        lease: &Lease,
        nar: impl Read,
        replaced: &[StorePathHash],
    ) -> Result<ImportedNar, Failure> {
        let left = self.quota_left(replaced)?.unwrap_or(u64::MAX);
        // One byte more than the quota has left may be read. If the limit then falls to 0, the NAR is too large.
        let mut nar = nar.take(left.saturating_add(1));
        let imported = self.services.local.store.import(lease, &mut nar);
        if let (Some(quota), 0) = (self.cache.settings.quota, nar.limit()) {
            return Err(PublishError::Quota(self.cache.name.clone(), quota).into());
        }
        Ok(imported?)
    }

    /// Publishes paths whose NARs are stored, and kept by a lease until this returns. Without the cache's key, it only
    /// prepares the request to a signer, and so never waits for another node. Call [`finish`](Self::finish) next.
    pub(crate) fn publish(&self, infos: Vec<PathInfo>, arrival: PathArrival) -> Publication {
        self.publish_as(infos, arrival, &self.attribution())
    }

    /// Like `publish`. `attribution` has the client's build times, and the paths that it has only fetched.
    fn publish_as(
        &self,
        infos: Vec<PathInfo>,
        arrival: PathArrival,
        attribution: &PushAttribution,
    ) -> Publication {
        let Self {
            services,
            caller,
            cache,
            ..
        } = self;
        let publisher = &services.local.publisher;
        let nar_sizes: Vec<u64> = infos.iter().map(|info| info.nar_size).collect();
        let _references = cache.lifecycle.references.read();
        // This check reserves nothing, or other pushes would have to wait for this one's signer. Concurrent pushes that
        // are signed remotely may therefore exceed the quota together. Local publishing checks it again.
        let checked = publisher.check_quota(cache, &infos);
        let checked = checked.and_then(|()| self.check_references());
        let checked = checked.and_then(|()| services.record_pusher(caller, cache, &infos));
        if let Err(error) = checked {
            let state = PublicationState::Done(vec![Err(error); infos.len()]);
            return Publication { nar_sizes, state };
        }
        for info in &infos {
            services.pushes.recent.record(cache, *info.path.hash());
        }
        let signing = services.as_shared(cache).and_then(|(shared, cluster)| {
            RemoteSigningJob::if_needed(caller, shared, cluster, &infos, arrival, attribution)
        });
        let state = match signing {
            Some(signing) => PublicationState::Unsigned(Box::new(signing), infos),
            None => {
                let results = publisher.publish(cache, infos, arrival, Some(attribution));
                // An uploaded link to debug info may be waiting for one of these paths.
                services.local.unattached_uploads.on_path_added();
                PublicationState::Done(results)
            }
        };
        Publication { nar_sizes, state }
    }

    /// Returns the result for each path, in input order, and counts it. Watching members are told of the push, so that
    /// their lookups need not wait for gossip. If the future is dropped, signing goes on.
    async fn finish(
        &self,
        mut publication: Publication,
        permit: SemaphorePermit<'_>,
    ) -> Vec<PublishResult> {
        // A signer may take long, which must not block other pushes.
        drop(permit);
        let nar_sizes = mem::take(&mut publication.nar_sizes);
        let is_remote = matches!(publication.state, PublicationState::Unsigned(..));
        let mut results = publication.results().await;
        // No lock is held while a signer works, so a reference may have been removed meanwhile.
        if is_remote && !self.skipped_references.is_empty() {
            let push = self.clone();
            let checked = blocking(move || {
                let _references = push.cache.lifecycle.references.read();
                push.check_references()
            });
            if let Err(error) = checked.await {
                results.fill(Err(error));
            }
        }
        if let Some(cluster) = self.services.cluster.get() {
            cluster.member.notices.notify_watchers().await;
        }
        count_results(&self.services.local.metrics, &nar_sizes, &results);
        results
    }

    /// Counts a path that has failed a check before `publish`.
    fn count_refused(&self) {
        self.services.local.metrics.push.paths_refused.inc();
    }

    fn attribution(&self) -> PushAttribution {
        self.services.own_push(&self.caller)
    }
}

impl Publication {
    /// Returns the result for each path, in input order. Signing starts at the first poll, and continues if the future
    /// is dropped.
    pub(crate) async fn results(self) -> Vec<PublishResult> {
        match self.state {
            PublicationState::Done(results) => results,
            PublicationState::Unsigned(signing, infos) => signing.results(infos).await,
        }
    }
}

impl Services {
    /// Returns the member, token subject and time to record for a push that a client of this node makes now.
    pub(crate) fn own_push(&self, caller: &Caller) -> PushAttribution {
        self.push_by_node(self.local.identity().node_id(), caller)
    }

    /// Like `own_push`, for a client of `node`.
    pub(crate) fn push_by_node(&self, node: NodeId, caller: &Caller) -> PushAttribution {
        let subject = match caller {
            Caller::Token(token) => token.subject.clone(),
            Caller::Admin | Caller::Anonymous | Caller::Invalid(_) => None,
        };
        let cluster = self.cluster.get();
        let by = PathPushRecord {
            node: *node.as_bytes(),
            name: self.name_of(node).unwrap_or_default(),
            is_job: cluster.is_some_and(|cluster| cluster.context.view.is_temporary(node)),
            subject: subject.unwrap_or_default(),
            at: unix_now(),
            ..PathPushRecord::default()
        };
        PushAttribution {
            by,
            build_seconds: BTreeMap::new(),
            references: BTreeSet::new(),
        }
    }
}

/// Waits for a turn at one of the limits on concurrent pushes.
pub(crate) async fn acquire(permits: &Semaphore) -> SemaphorePermit<'_> {
    permits.acquire().await.expect("the semaphore stays open")
}

/// After a temporary error nothing is counted, since the client repeats its whole request.
fn count_results(metrics: &Metrics, nar_sizes: &[u64], results: &[PublishResult]) {
    let mut errors = results.iter().filter_map(|result| result.as_ref().err());
    if errors.any(PublishError::is_transient) {
        return;
    }
    for (nar_size, result) in nar_sizes.iter().zip(results) {
        if result.is_ok() {
            metrics.push.paths.inc();
            metrics.push.nar_bytes.inc_by(*nar_size);
        } else {
            metrics.push.paths_refused.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_the_client_repeats_is_not_counted() {
        let no_signer = PublishError::SignerUnavailable(String::new());
        for (error, expected) in [
            (PublishError::ContentsDiffer, (1, 100, 1)),
            (no_signer, (0, 0, 0)),
        ] {
            let metrics = Metrics::new();
            count_results(&metrics, &[100, 20], &[Ok(()), Err(error)]);
            let push = &metrics.push;
            let counts = (
                push.paths.get(),
                push.nar_bytes.get(),
                push.paths_refused.get(),
            );
            assert_eq!(counts, expected);
        }
    }
}
