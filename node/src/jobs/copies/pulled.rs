//! Frees a CI job's disk of *pulled* paths: those that Nix has fetched from a cache other than the job's own.
//!
//! The job pushes them along with the outputs that refer to them, and needs to store them only until members have
//! promised them. Eviction only drops a path. Garbage collection then frees its bytes, by rewriting the packs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::CollectionOptions;

use crate::caches::rows::for_each_row;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::replica::change_error::LogChangeError;
use crate::sys::worker::{CpuShare, Worker};

/// The worker that evicts those paths and then collects garbage. It runs only on the node of a CI job.
pub(super) struct PulledPathEvictor {
    member: Arc<Member>,
    garbage: UncollectedGarbage,
}

impl PulledPathEvictor {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            garbage: UncollectedGarbage::default(),
        }
    }
}

impl Worker for PulledPathEvictor {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "evictor of pulled paths"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        let started_at = Instant::now();
        let store = self.member.context.local.store.clone();
        if store.usage().pack_bytes < COLLECT_LEN_MIN {
            return Ok(PAUSE_MIN);
        }
        let evicted_bytes = self.member.blocking(evict_pulled).await?;
        if self.garbage.should_collect(evicted_bytes) {
            let options = CollectionOptions {
                dry_run: false,
                full: true,
            };
            let collection = self.member.blocking(move |_| store.collect(&options));
            let freed_bytes = collection.await?.freed_bytes;
            self.garbage.bytes = self.garbage.bytes.saturating_sub(freed_bytes);
        }
        Ok(PAUSE_MIN.max(CpuShare::Awaited.pause_after(started_at.elapsed())))
    }
}

/// The size of the evicted NARs that no garbage collection has freed yet.
#[derive(Default)]
struct UncollectedGarbage {
    bytes: u64,
    steps_since_eviction: u64,
}

impl UncollectedGarbage {
    /// Records one step, and returns whether to collect now. It retries because a push or download locks packs for a
    /// while. The pauses double because chunks that other paths share are never freed.
    fn should_collect(&mut self, evicted_bytes: u64) -> bool {
        if evicted_bytes > 0 {
            self.bytes += evicted_bytes;
            self.steps_since_eviction = 0;
        }
        self.steps_since_eviction += 1;
        self.bytes >= COLLECT_LEN_MIN && self.steps_since_eviction.is_power_of_two()
    }
}

/// Evicts the paths that another cache has too, once a server or enough other members have promised them. Returns their
/// compressed size.
pub(crate) fn evict_pulled(member: &Member) -> Result<u64, LogChangeError> {
    let context = &member.context;
    let store = &context.local.store;
    let caches = context.local.caches.shared();
    if caches.len() < 2 {
        return Ok(0);
    }
    let mut evicted_bytes = 0;
    for cache in &caches {
        let members = context.cache_members(cache.id);
        let mut spare = Vec::new();
        for_each_row(&context.local.store, cache, |row| {
            let version = PathVersion::of(&row.info);
            let PathVersion { hash, nar } = version;
            let directory = context.view.directory();
            let is_pulled = caches.iter().any(|other| {
                other.id != cache.id && directory.versions(other.id, hash).contains(&nar)
            });
            let is_spare = is_pulled
                && (members.is_kept_by_server(&directory, hash)
                    || !members.needs_copy(&members.copies(&directory, hash, nar)));
            drop(directory);
            if is_spare && let Some(nar) = store.nar(&row.info.nar_hash)? {
                spare.push((version.hash, nar.file_size));
            }
            Ok(())
        })?;
        if spare.is_empty() {
            continue;
        }
        let hashes: Vec<_> = spare.iter().map(|(hash, _)| *hash).collect();
        member.planner.evict(cache.id, &hashes)?;
        for (hash, file_size) in spare {
            // `evict` leaves a pinned path in the store, so only the paths that are gone count.
            if store.path(&cache.name, &hash)?.is_none() {
                evicted_bytes += file_size;
            }
        }
    }
    Ok(evicted_bytes)
}

/// Fewer bytes are not worth a collection.
const COLLECT_LEN_MIN: u64 = 4 << 20;
const PAUSE_MIN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collections_that_free_nothing_become_rare_until_the_next_eviction() {
        let mut garbage = UncollectedGarbage::default();
        assert!(!garbage.should_collect(0));
        assert!(garbage.should_collect(COLLECT_LEN_MIN));
        let in_an_hour = (0..3600).filter(|_| garbage.should_collect(0)).count();
        assert_eq!(in_an_hour, 11);
        assert!(garbage.should_collect(1));
    }
}
