//! Frees a CI job's disk of the paths that Nix has fetched from another cache than the job's.
//!
//! They are pushed with the builds that refer to them, and are stored only until members keep them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::CollectOptions;

use crate::cluster::network::path_build::Build;
use crate::cluster::paths::planner::Planner;
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::Writes;
use crate::local::rows::each_row;
use crate::sys::worker::{CpuShare, Worker};

pub(super) struct PulledPaths {
    planner: Arc<Planner>,
    /// Whether evicted paths may still take disk. A running push or download holds their packs.
    has_garbage: bool,
}

impl PulledPaths {
    pub(super) fn new(planner: &Arc<Planner>) -> PulledPaths {
        PulledPaths {
            planner: Arc::clone(planner),
            has_garbage: false,
        }
    }
}

impl Worker for PulledPaths {
    type Error = ShareError;

    fn name(&self) -> &'static str {
        "evictor of pulled paths"
    }

    async fn step(&mut self) -> Result<Duration, ShareError> {
        let begun = Instant::now();
        let store = self.planner.promises.context.local.store.clone();
        if store.usage().pack_bytes < SLACK_LEN {
            return Ok(PAUSE_MIN);
        }
        let scan = self.planner.blocking(evict_pulled).await?;
        self.has_garbage |= scan.has_evicted;
        if self.has_garbage {
            let options = CollectOptions {
                dry_run: false,
                full: true,
            };
            let collection = self.planner.blocking(move |_| store.collect(&options));
            self.has_garbage = collection.await?.bytes_after > scan.kept_bytes + SLACK_LEN;
        }
        Ok(PAUSE_MIN.max(CpuShare::Awaited.rest(begun.elapsed())))
    }
}

#[derive(Default)]
struct Scan {
    has_evicted: bool,
    kept_bytes: u64,
}

/// Evicts the paths that another cache has too, once a server or enough members keep them in theirs.
fn evict_pulled(planner: &Planner) -> Result<Scan, ShareError> {
    let context = &planner.promises.context;
    let caches = context.local.caches.shared();
    let mut scan = Scan::default();
    for cache in &caches {
        let counter = planner.promises.copy_counter(cache.id);
        let mut spare = Vec::new();
        each_row(&context.local, cache, |row| {
            let build = Build::of(&row.info);
            let is_spare = context.view.with_directory(|directory| {
                let is_pulled = caches
                    .iter()
                    .filter(|other| other.id != cache.id)
                    .any(|other| directory.builds(other.id, build.hash).contains(&build.nar));
                is_pulled
                    && (counter.members.is_kept_by_server(directory, build.hash)
                        || !counter.members.lacks(&counter.copies(directory, build)))
            });
            if is_spare {
                spare.push(build.hash);
            } else if let Some(nar) = context.local.store.nar(&row.info.nar_hash)? {
                scan.kept_bytes += nar.file_size;
            }
            Ok(())
        })?;
        if !spare.is_empty() {
            planner.evict(cache.id, &spare)?;
            scan.has_evicted = true;
        }
    }
    Ok(scan)
}

/// Fewer bytes are not worth a collection.
const SLACK_LEN: u64 = 4 << 20;
const PAUSE_MIN: Duration = Duration::from_secs(1);
