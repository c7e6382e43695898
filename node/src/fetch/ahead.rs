//! Downloads the NARs of a closure before Nix requests them.
//!
//! Nix requests all missing narinfos before its first NAR. It then fetches the NARs in the order of their references,
//! and older versions of Nix fetch one at a time. So at the first request for a NAR, the node knows the rest. A dry run
//! makes no such request, and nothing is fetched for it.
//!
//! A [`PrefetchSession`] lives as long as a connection of its client, and its downloads end with it. Its [`plan`] has
//! the paths that the client has looked up, in the expected order. Those that it never fetches are remembered in
//! [`unfetched`]. They are restored to a plan when a later run of Nix, which has cached the narinfos, requests one.
//!
//! A client that fetches only some of the paths that it looks up can cause up to four times as many bytes of downloads.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::caches::Cache;
use crate::fetch::ahead::plan::PrefetchPlan;
use crate::fetch::ahead::unfetched::{ClientKey, UnfetchedPaths};
use crate::fetch::download::error::DownloadError;
use crate::fetch::resolve::delivery::PrefetchHandle;
use crate::fetch::resolve::{ClientLocation, EarlyDownload, PathResolver, RemotePath};
use crate::metrics::Origin;
use crate::sys::task::{TaskSet, blocking};

mod plan;
mod unfetched;

/// Keeps the prefetch sessions of all clients, and the limits that they share. The HTTP server gets its sessions here.
pub(crate) struct Prefetcher {
    resolver: Arc<PathResolver>,
    unfetched: Arc<Mutex<UnfetchedPaths>>,
    sessions: Mutex<HashMap<SessionKey, Weak<PrefetchSession>>>,
    /// Limits the memory of all plans, with one permit for each byte.
    memory: Arc<Semaphore>,
    /// Limits the bytes that are being prefetched, because they delay the NARs that clients wait for.
    in_transfer: Arc<Semaphore>,
}

/// Identifies the connections of one Nix process. Processes that run at the same time may have the same key. `cache` is
/// the cache's local id, and `location` tells whether this machine's Nix store may be a source for the client.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct SessionKey {
    pub(crate) cache: u32,
    pub(crate) ip: Option<IpAddr>,
    pub(crate) location: ClientLocation,
    pub(crate) user_agent: String,
}

/// Prefetches for one client of one cache. The HTTP handlers tell it each narinfo and NAR that the client requests.
pub(crate) struct PrefetchSession {
    client: ClientKey,
    runner: Arc<PlanRunner>,
    unfetched: Arc<Mutex<UnfetchedPaths>>,
    tasks: Mutex<TaskSet>,
}

/// Starts the downloads of a plan. `requested` wakes it at each request for a NAR, which may let it go further ahead.
struct PlanRunner {
    plan: Mutex<PrefetchPlan<PlannedNar>>,
    location: ClientLocation,
    requested: Notify,
    resolver: Arc<PathResolver>,
    memory: Arc<Semaphore>,
    in_transfer: Arc<Semaphore>,
    restores: Mutex<PlanRestoreState>,
}

/// A request for a NAR, with its path if the URL names that.
type NarRequest = (NarHash, Option<StorePathHash>);

/// Counts the running `restore` tasks, and keeps the NAR requests that arrive meanwhile, to replay them on the plan.
#[derive(Default)]
struct PlanRestoreState {
    running: usize,
    requests: Vec<NarRequest>,
}

struct PlannedNar {
    cache: Arc<Cache>,
    path: RemotePath,
    download: Option<PrefetchHandle>,
    _memory: OwnedSemaphorePermit,
}

impl Prefetcher {
    pub(crate) fn new(resolver: Arc<PathResolver>) -> Self {
        Self {
            resolver,
            unfetched: Arc::new(Mutex::new(UnfetchedPaths::new())),
            sessions: Mutex::default(),
            memory: Arc::new(Semaphore::new(MEMORY_MAX)),
            in_transfer: Arc::new(Semaphore::new(IN_TRANSFER_MAX as usize)),
        }
    }

    /// Returns the client's session, which is created if necessary, or `None` if there are too many sessions.
    pub(crate) fn find_or_begin(&self, key: SessionKey) -> Option<Arc<PrefetchSession>> {
        let mut sessions = self.sessions.lock();
        if let Some(session) = sessions.get(&key).and_then(Weak::upgrade) {
            return Some(session);
        }
        sessions.retain(|_, session| session.strong_count() > 0);
        if sessions.len() >= SESSIONS_MAX {
            return None;
        }
        let runner = Arc::new(PlanRunner {
            plan: Mutex::new(PrefetchPlan::new()),
            location: key.location,
            requested: Notify::new(),
            resolver: Arc::clone(&self.resolver),
            memory: Arc::clone(&self.memory),
            in_transfer: Arc::clone(&self.in_transfer),
            restores: Mutex::default(),
        });
        let mut tasks = TaskSet::default();
        tasks.spawn(Arc::clone(&runner).run());
        let session = Arc::new(PrefetchSession {
            client: (key.cache, key.ip),
            runner,
            unfetched: Arc::clone(&self.unfetched),
            tasks: Mutex::new(tasks),
        });
        sessions.insert(key, Arc::downgrade(&session));
        Some(session)
    }
}

impl PrefetchSession {
    /// Adds a path whose narinfo the client has received to the plan, unless the path is on this machine.
    pub(crate) fn on_narinfo_served(&self, cache: &Arc<Cache>, path: &RemotePath) {
        if path.origin != Origin::Local {
            self.runner.add(cache, path);
        }
    }

    /// Records a client's request for a NAR. Returns the NAR's download, if that was started and has not failed.
    pub(crate) fn on_nar_requested(
        &self,
        cache: &Arc<Cache>,
        nar: NarHash,
        path: Option<StorePathHash>,
    ) -> Option<EarlyDownload> {
        let mut restores = self.runner.restores.lock();
        let planned = self.runner.plan.lock().on_requested(nar, path);
        self.runner.requested.notify_one();
        if planned.is_none() {
            // The NAR may belong to an earlier run. Once that is restored, requests are replayed to skip their NARs.
            let remembered = self.unfetched.lock().take(self.client, nar, Instant::now());
            if !remembered.is_empty() {
                restores.running += 1;
                let restore = Arc::clone(&self.runner).restore(Arc::clone(cache), remembered);
                self.tasks.lock().spawn(restore);
            }
            if restores.running > 0 && restores.requests.len() < RESTORE_REQUESTS_MAX {
                restores.requests.push((nar, path));
            }
        }
        let PlannedNar { path, download, .. } = planned?;
        let download = download.filter(|download| !download.has_failed())?;
        Some(EarlyDownload { path, download })
    }
}

impl Drop for PrefetchSession {
    fn drop(&mut self) {
        let unrequested = self.runner.plan.lock().unrequested_paths();
        let mut unfetched = self.unfetched.lock();
        unfetched.remember(self.client, &unrequested, Instant::now());
    }
}

impl PlanRunner {
    /// Adds a path to the plan. If the memory limit is reached, the NAR is not prefetched.
    fn add(&self, cache: &Arc<Cache>, path: &RemotePath) {
        let len = PATH_BYTES + REFERENCE_BYTES * path.info.references.len();
        let Ok(memory) = Arc::clone(&self.memory).try_acquire_many_owned(len as u32) else {
            return;
        };
        let planned = PlannedNar {
            cache: Arc::clone(cache),
            path: path.clone(),
            download: None,
            _memory: memory,
        };
        self.plan.lock().add(&path.info, planned, Instant::now());
    }

    /// Adds the paths of an earlier run to the plan. They are looked up again, since they may have been stored or
    /// removed, and their sources may have changed. `Local` skips this machine's Nix store, which needs no prefetch.
    async fn restore(self: Arc<Self>, cache: Arc<Cache>, mut hashes: Vec<StorePathHash>) {
        let store = self.resolver.downloads.store().clone();
        let name = cache.name.clone();
        let missing = blocking(move || {
            hashes.retain(|hash| matches!(store.path(&name, hash), Ok(None)));
            hashes
        });
        let resolver = &self.resolver;
        let lookups = stream::iter(missing.await)
            .map(|hash| resolver.resolve_path(&cache, hash, ClientLocation::Local));
        let found: Vec<_> = lookups.buffer_unordered(RESTORED_AT_ONCE).collect().await;

        let mut restores = self.restores.lock();
        for path in found.iter().flatten() {
            self.add(&cache, path);
        }
        for (nar, path) in &restores.requests {
            self.plan.lock().on_requested(*nar, *path);
        }
        restores.running -= 1;
        if restores.running == 0 {
            restores.requests = Vec::new();
        }
        self.requested.notify_one();
    }

    /// Starts downloads as far ahead as the plan allows after each request, and regularly drops its expired paths.
    async fn run(self: Arc<Self>) {
        let mut transfers = JoinSet::new();
        let mut expired_at = Instant::now();
        loop {
            while let Some((cache, path)) = self.next_path() {
                transfers.extend(self.start(cache, path).await);
                while transfers.try_join_next().is_some() {}
            }
            let _ = timeout(EXPIRE_EVERY, self.requested.notified()).await;
            if expired_at.elapsed() >= EXPIRE_EVERY {
                expired_at = Instant::now();
                self.plan.lock().expire(expired_at);
            }
        }
    }

    fn next_path(&self) -> Option<(Arc<Cache>, RemotePath)> {
        let mut plan = self.plan.lock();
        let (_, planned) = plan.start_next(Instant::now())?;
        Some((Arc::clone(&planned.cache), planned.path.clone()))
    }

    /// Waits for a transfer permit, and starts a download if there is disk space for it and the path is still in the
    /// plan, which it leaves when the client requests it. The returned future keeps the permit while the download runs.
    async fn start(
        self: &Arc<Self>,
        cache: Arc<Cache>,
        path: RemotePath,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let hash = *path.info.path.hash();
        let weight = path.info.nar_size.clamp(WEIGHT_MIN, WEIGHT_MAX) as u32;
        let transfer_permit = Arc::clone(&self.in_transfer)
            .acquire_many_owned(weight)
            .await;
        self.plan.lock().find(&hash)?;
        let path = self
            .resolver
            .fastest_copy(&cache, path, self.location)
            .await;
        if !self.resolver.downloads.has_space(&path.nar.spec()).await {
            return None;
        }
        // If both the members and an upstream have the NAR, they race to deliver it.
        let sides = self.resolver.sides(&cache, &path, self.location).await;
        let mut plan = self.plan.lock();
        let planned = plan.find(&hash)?;
        let download =
            PrefetchHandle::start(&self.resolver.downloads, Arc::clone(&path.nar), sides)?;
        planned.path = path;
        let runner = Arc::clone(self);
        let verified = download.until_verified();
        planned.download = Some(download);
        Some(async move {
            // If the source is gone, the client would have to wait for each further prefetch to fail.
            if let Err(DownloadError::Unavailable(_)) = verified.await {
                runner.plan.lock().cancel_queue();
            }
            drop(transfer_permit);
        })
    }
}

const SESSIONS_MAX: usize = 1024;
const MEMORY_MAX: usize = 44 << 20;
/// These estimate the memory of a planned path, with its source's record, and of each of its references.
const PATH_BYTES: usize = 2048;
const REFERENCE_BYTES: usize = 192;
/// A transfer takes a permit for each byte of its NAR, clamped to these weights, so 4 to 32 NARs are in transfer.
const IN_TRANSFER_MAX: u64 = 16 << 20;
const WEIGHT_MIN: u64 = IN_TRANSFER_MAX / 32;
const WEIGHT_MAX: u64 = IN_TRANSFER_MAX / 4;
const RESTORED_AT_ONCE: usize = 16;
const RESTORE_REQUESTS_MAX: usize = 4096;
const EXPIRE_EVERY: Duration = Duration::from_secs(60);
