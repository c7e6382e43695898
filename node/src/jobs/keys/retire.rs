//! Retires a cache's old signing keys: removes them from its settings, and their signatures from its paths.
//!
//! A path that only the old keys have signed would become unusable, so it is signed with the current key first. In a
//! cluster, an owner of the cache does this by logging notes, for which it needs no NAR.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::{Record, SignatureNotes};
use attic_store::{PublicKey, SecretKey, StorePathHash, TrustedKeys};
use tokio::time::{Instant, timeout};

use crate::caches::publish::SIGN_PAGE;
use crate::caches::signatures::is_signed_by;
use crate::caches::{Cache, CacheError, SharedCache};
use crate::cluster::log_writer::{HasLogWriter, LogWriter};
use crate::cluster::member::Member;
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::events::ClusterEvent;
use crate::jobs::context::JobContext;
use crate::jobs::keys::notes::write_notes;
use crate::local_node::LocalNode;
use crate::sys::clock::{unix_now, until_next_idle_poll, until_next_second};
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// The worker that retires old keys when they expire.
pub(crate) struct KeyRetirer(pub(crate) Arc<JobContext>);

impl Worker for KeyRetirer {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "key retirer"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        let jobs = &self.0;
        let now = unix_now();
        let caches = jobs.local.caches.snapshot();
        for cache in caches.values() {
            let due = cache.settings.expired_keys(now);
            let store = jobs.local.store.clone();
            // Retiring is irreversible, so it waits after the clock has jumped, when the keys may only seem expired.
            if due.is_empty()
                || blocking(move || store.clock_jumped_within(JUMP_DISTRUSTED_FOR)).await
            {
                continue;
            }
            // Every member runs this worker, but only an owner with the current key can retire, so others just skip it.
            match retire_keys(jobs, cache, due).await {
                Ok(()) | Err(LogChangeError::NotOwner | LogChangeError::NoKey) => {}
                Err(error) => return Err(error),
            }
        }
        let mut retiring = caches.values().flat_map(|cache| &cache.settings.retiring);
        let is_due_soon = retiring.any(|old| (now..now + 60).contains(&old.until));
        Ok(if is_due_soon {
            until_next_second()
        } else {
            until_next_idle_poll()
        })
    }
}

/// Retires old keys of a cache now.
pub(crate) async fn retire_keys(
    jobs: &JobContext,
    cache: &Arc<Cache>,
    keys: Vec<PublicKey>,
) -> Result<(), LogChangeError> {
    let Some(shared) = SharedCache::from_cache(cache) else {
        let local = Arc::clone(&jobs.local);
        let cache = Arc::clone(cache);
        blocking(move || retire_local_keys(&local, &cache, &keys)).await?;
        return Ok(());
    };
    let member = jobs.cluster.get().ok_or(LogChangeError::NoKey)?;
    let mut remaining = cache.own_keys.keys().to_vec();
    remaining.retain(|key| !keys.contains(key));
    let retirer = Arc::new(SharedCacheKeyRetirer {
        remaining_keys: remaining.into_iter().collect(),
        cache: shared,
        member,
        keys,
    });
    retirer
        .blocking(SharedCacheKeyRetirer::check_rights)
        .await?;
    retirer.catch_up().await?;
    let mut after = None;
    while let Some(last) = retirer
        .blocking(move |retirer| retirer.sign_page(after))
        .await?
    {
        after = Some(last);
    }
    retirer.blocking(SharedCacheKeyRetirer::finish).await
}

/// One retirement of `keys` from a shared cache. Its paths must first be signed with one of the `remaining_keys`.
struct SharedCacheKeyRetirer {
    member: Arc<Member>,
    cache: SharedCache,
    keys: Vec<PublicKey>,
    remaining_keys: TrustedKeys,
}

impl SharedCacheKeyRetirer {
    fn check_rights(&self) -> Result<(), LogChangeError> {
        let Member {
            context, configs, ..
        } = &*self.member;
        if !configs.is_owner(&self.cache.id)? || !context.log.may_write(self.cache.id) {
            return Err(LogChangeError::NotOwner);
        }
        if self.cache.secret.as_ref().map(SecretKey::public) != self.cache.public_key() {
            return Err(LogChangeError::NoKey);
        }
        Ok(())
    }

    /// Makes sure that no path is missed. It waits briefly until this node has contacted its peers after startup and
    /// has caught up with one of them, if any is connected. Then it waits until its own queued records are in the log.
    async fn catch_up(self: &Arc<Self>) -> Result<(), LogChangeError> {
        let context = &self.member.context;
        let mut changes = context.events.subscribe(ClusterEvent::DirectoryApplied);
        let deadline = Instant::now() + CATCH_UP_MAX;
        while Instant::now() < deadline
            && (!self.member.finder.has_synced()
                || (!context.connected().is_empty() && !context.view.is_in_sync_with_a_peer()))
        {
            let _ = timeout(CATCH_UP_MAX / 100, changes.next()).await;
        }
        self.blocking(|retirer| Ok(retirer.writer().barrier().wait()?))
            .await
    }

    /// Writes notes for the next page's paths that have a version that no remaining key has signed. Returns the
    /// page's last path, or `None` if there are no more.
    fn sign_page(
        &self,
        after: Option<StorePathHash>,
    ) -> Result<Option<StorePathHash>, LogChangeError> {
        let view = &self.member.context.view;
        let page = view.directory().paths(self.cache.id, after, SIGN_PAGE);
        let mut due = Vec::new();
        for hash in &page {
            let versions = view.versions(self.cache.id, hash);
            if !versions
                .iter()
                .all(|record| is_signed_by(&self.remaining_keys, &self.cache, &record.info))
            {
                due.extend(versions.into_iter().map(|record| record.info));
            }
        }
        write_notes(self.writer(), view, &self.cache, due).wait()?;
        Ok(page.last().copied())
    }

    /// Tells the members that the keys have ended, and removes them from the local paths and the cache's settings.
    fn finish(&self) -> Result<(), LogChangeError> {
        let ended_keys = self.keys.iter().map(|key| key.name().to_owned()).collect();
        let notes = SignatureNotes {
            cache: self.cache.id,
            ended_keys,
            paths: Vec::new(),
        };
        self.writer()
            .append_for(&self.cache, vec![Record::Notes(notes)])
            .wait()?;
        // The signatures are dropped first, so that no path has them when clients see that the keys are gone.
        let publisher = &self.member.context.local.publisher;
        publisher.drop_signatures(&self.cache, &self.keys)?;
        let applier = &self.member.applier;
        applier.change_cache(self.cache.id, None, |config| {
            for key in &self.keys {
                config.drop_key(key);
            }
        })?;
        log_retired(&self.cache, &self.keys);
        Ok(())
    }
}

impl HasLogWriter for SharedCacheKeyRetirer {
    fn writer(&self) -> &LogWriter {
        &self.member.context.log
    }
}

/// Retires old keys of a cache that is not shared with a cluster. A restart resumes the work. Blocks.
pub(crate) fn retire_local_keys(
    local: &LocalNode,
    cache: &Cache,
    keys: &[PublicKey],
) -> Result<(), CacheError> {
    // A crash may have interrupted the rotation, and left paths that the current key has not signed yet.
    local.publisher.sign_all(cache)?;
    // The keys stay scheduled on disk until `forget_retired`, so that the worker repeats these steps after a crash.
    let now = unix_now();
    let cache = local.caches.schedule_retirement(&cache.name, keys, now)?;
    // The signatures are dropped first, so that no path has them when clients see that the keys are gone.
    local.publisher.drop_signatures(&cache, keys)?;
    let (cache, _) = local.caches.retire_keys(&cache.name, now)?;
    // The old keys went on signing new paths until `retire_keys`, so their signatures are dropped once more.
    local.publisher.drop_signatures(&cache, keys)?;
    local.caches.forget_retired(&cache.name, keys)?;
    log_retired(&cache, keys);
    Ok(())
}

fn log_retired(cache: &Cache, keys: &[PublicKey]) {
    for key in keys {
        tracing::info!(cache = %cache.name, key = key.name(), "an old key was retired");
    }
}

const JUMP_DISTRUSTED_FOR: Duration = Duration::from_hours(1);
const CATCH_UP_MAX: Duration = Duration::from_secs(10);
