//! Downloads the NARs of a closure before Nix asks for them.
//!
//! Nix asks for all missing narinfos before its first NAR, and then fetches the NARs in the order of
//! their references, older versions one at a time. So at the first request for a NAR the node knows
//! the rest. A dry run makes no such request, and nothing is fetched for it.
//!
//! A [`Session`] lives as long as a connection of its client does, and its downloads end with it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::download::Downloads;
use crate::download::error::DownloadError;
use crate::download::handle::Handle;
use crate::download::remote::RemoteNar;
use crate::download::spec::Purpose;
use crate::fetch_ahead::plan::Plan;
use crate::resolve::{RemotePath, StartedDownload};
use crate::sys::task::spawn;

mod plan;

/// The sessions of all clients.
pub(crate) struct FetchAhead {
    downloads: Arc<Downloads>,
    sessions: Mutex<HashMap<SessionKey, Weak<Session>>>,
    /// Bytes that all plans may take.
    memory: Arc<Semaphore>,
    /// Bytes that may be in transfer. They delay the NARs that clients wait for.
    in_transfer: Arc<Semaphore>,
}

/// What the connections of one Nix process have in common. Processes that run at once may share it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct SessionKey {
    pub(crate) cache: u32,
    pub(crate) ip: Option<IpAddr>,
    pub(crate) user_agent: String,
}

/// What one client takes from one cache.
pub(crate) struct Session {
    runner: Arc<PlanRunner>,
    memory: Arc<Semaphore>,
    _task: AbortOnDropHandle<()>,
}

/// Starts the downloads of a plan.
struct PlanRunner {
    plan: Mutex<Plan<PlannedNar>>,
    requested: Notify,
    downloads: Arc<Downloads>,
    in_transfer: Arc<Semaphore>,
}

struct PlannedNar {
    nar: Arc<dyn RemoteNar>,
    handle: Option<Handle>,
    _memory: OwnedSemaphorePermit,
}

impl FetchAhead {
    pub(crate) fn new(downloads: Arc<Downloads>) -> FetchAhead {
        FetchAhead {
            downloads,
            sessions: Mutex::default(),
            memory: Arc::new(Semaphore::new(MEMORY_MAX)),
            in_transfer: Arc::new(Semaphore::new(IN_TRANSFER_MAX as usize)),
        }
    }

    pub(crate) fn find(&self, key: &SessionKey) -> Option<Arc<Session>> {
        self.sessions.lock().get(key)?.upgrade()
    }

    /// `None` if there are too many sessions.
    pub(crate) fn find_or_begin(&self, key: SessionKey) -> Option<Arc<Session>> {
        let mut sessions = self.sessions.lock();
        if let Some(session) = sessions.get(&key).and_then(Weak::upgrade) {
            return Some(session);
        }
        sessions.retain(|_, session| session.strong_count() > 0);
        if sessions.len() >= SESSIONS_MAX {
            return None;
        }
        let runner = Arc::new(PlanRunner {
            plan: Mutex::new(Plan::new()),
            requested: Notify::new(),
            downloads: Arc::clone(&self.downloads),
            in_transfer: Arc::clone(&self.in_transfer),
        });
        let session = Arc::new(Session {
            _task: AbortOnDropHandle::new(spawn(Arc::clone(&runner).run())),
            memory: Arc::clone(&self.memory),
            runner,
        });
        sessions.insert(key, Arc::downgrade(&session));
        Some(session)
    }
}

impl Session {
    /// The client has got the narinfo of a path. Without memory to note that, the NAR is fetched
    /// when it is asked for.
    pub(crate) fn narinfo_served(&self, path: &RemotePath) {
        let len = PATH_LEN + REFERENCE_LEN * path.info.references.len();
        let Ok(memory) = Arc::clone(&self.memory).try_acquire_many_owned(len as u32) else {
            return;
        };
        let planned = PlannedNar {
            nar: Arc::clone(&path.nar),
            handle: None,
            _memory: memory,
        };
        let mut plan = self.runner.plan.lock();
        plan.add(&path.info, planned, Instant::now());
    }

    /// The client asks for a NAR. Returns its download, if that was started and has not failed.
    pub(crate) fn nar_requested(
        &self,
        nar: NarHash,
        path: Option<StorePathHash>,
    ) -> Option<StartedDownload> {
        let planned = self.runner.plan.lock().requested(nar, path);
        self.runner.requested.notify_one();
        let PlannedNar { nar, handle, .. } = planned?;
        let handle = handle.filter(|handle| !handle.has_failed())?;
        Some(StartedDownload { nar, handle })
    }
}

impl PlanRunner {
    async fn run(self: Arc<Self>) {
        let mut transfers = JoinSet::new();
        let mut expired_at = Instant::now();
        loop {
            while let Some((hash, nar)) = self.next() {
                transfers.extend(self.start(hash, nar).await);
                while transfers.try_join_next().is_some() {}
            }
            let _ = timeout(EXPIRE_EVERY, self.requested.notified()).await;
            if expired_at.elapsed() >= EXPIRE_EVERY {
                expired_at = Instant::now();
                self.plan.lock().expire(expired_at);
            }
        }
    }

    fn next(&self) -> Option<(StorePathHash, Arc<dyn RemoteNar>)> {
        let mut plan = self.plan.lock();
        let (hash, planned) = plan.start_next(Instant::now())?;
        Some((hash, Arc::clone(&planned.nar)))
    }

    /// Waits for its turn, and starts a download if the client has not asked for it meanwhile and
    /// there is room in the spool. The returned future holds the turn until the transfer ends.
    async fn start(
        self: &Arc<Self>,
        hash: StorePathHash,
        nar: Arc<dyn RemoteNar>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let spec = nar.spec();
        let weight = spec.nar_size.clamp(WEIGHT_MIN, WEIGHT_MAX) as u32;
        let turn = Arc::clone(&self.in_transfer)
            .acquire_many_owned(weight)
            .await;
        self.plan.lock().find(&hash)?;
        if !self.downloads.has_room(&spec).await {
            return None;
        }
        let mut plan = self.plan.lock();
        let planned = plan.find(&hash)?;
        let handle = self.downloads.start_spooled(nar, Purpose::Client).ok()?;
        let (runner, download) = (Arc::clone(self), handle.download());
        planned.handle = Some(handle);
        Some(async move {
            // The client would wait for each further download from a source that is gone.
            if let Err(DownloadError::Unavailable(_)) = download.verified().await {
                runner.plan.lock().cancel_queue();
            }
            drop(turn);
        })
    }
}

const SESSIONS_MAX: usize = 1024;
const MEMORY_MAX: usize = 32 << 20;
/// About the memory of a planned path, with its source's record, and of each reference.
const PATH_LEN: usize = 1536;
const REFERENCE_LEN: usize = 128;
/// With these weights, 4 to 32 NARs are in transfer.
const IN_TRANSFER_MAX: u64 = 16 << 20;
const WEIGHT_MIN: u64 = IN_TRANSFER_MAX / 32;
const WEIGHT_MAX: u64 = IN_TRANSFER_MAX / 4;
const EXPIRE_EVERY: Duration = Duration::from_secs(60);
