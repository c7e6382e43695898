//! The client's side of a push, which uploads paths of the local Nix store to a cache on a running node. This module
//! never prints.
//!
//! [`PlannedPush::make`] learns from the node which paths are missing, and decides for each whether to send it.
//! [`PlannedPush::push`] uploads them and reports progress to a [`PushObserver`]. A NAR is read once, in windows of a
//! few MiB. Each window is chunked, hashed, checked against the node, compressed and sent while the next is read. The
//! node verifies every hash. To skip a chunk, the client proves that it has the bytes, or a hash alone would unlock
//! private data. The plan opens a session on the node, which keeps uploaded chunks until their paths are committed.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Debug;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::available_parallelism;

use attic_node_core::api::path_filter::{PathExclusion, PathFilter};
use attic_node_core::api::quarantine::Quarantine;
use attic_node_core::api::{PlanPath, PlanRequest, PushPlanReply};
use attic_node_core::auto_push::policy::attributes::PathPrivacy;
use attic_store::cache_name::CacheName;
use attic_store::chunker::CHUNKER_VERSION;
use attic_store::frame::FrameEncoder;
use attic_store::narinfo::PathInfo;
use attic_store::store_path::{StoreDir, StorePath};
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::client::{Client, ClientError, RetryPolicy};
use crate::format::bytes;
use crate::import::NarSource;
use crate::nix::build_log::BuildLogs;
use crate::nix::{Closure, LocalPath, NixError, realisations};
use crate::path_filter::explain;
use crate::push::encode::EncoderPool;
use crate::push::measure::recheck_compressed_size;
use crate::push::meter::ProgressMeter;
use crate::push::objects::NonPathObjectSource;
use crate::push::plan::{PlannedPushPath, SendDecision, decide};
use crate::push::session::{RenewableSession, UploadSession, request_dry_run, request_session};
use crate::push::state::PushState;
use crate::push::upload::{BatchUploader, InFlightLimit};
use crate::push::window::WindowPool;

pub use crate::push::event::{PushEvent, PushObserver, PushProgress};

mod batch;
mod debug_info;
mod encode;
mod event;
mod measure;
mod meter;
mod objects;
pub(crate) mod plan;
pub(crate) mod private;
pub(crate) mod pushed_privately;
pub(crate) mod session;
mod state;
mod upload;
pub(crate) mod uses;
mod window;

#[derive(Clone, Debug)]
pub struct UploadOptions {
    /// The number of batches of paths that are in flight at once. At most 64 are used.
    pub jobs: NonZeroUsize,
    /// Encoder threads, which compress for a remote node and only copy for a local node. `None` is one per processor.
    pub compress_threads: Option<NonZeroUsize>,
    /// Where Nix keeps build logs. With `None`, no logs are sent.
    pub logs: Option<BuildLogs>,
    /// Nix's state directory, which has the realisations. Without them, Nix rebuilds content-addressed derivations.
    pub state_dir: Option<PathBuf>,
    /// How long the builds took, as far as that is known.
    pub build_seconds: BTreeMap<StorePath, u32>,
}

impl UploadOptions {
    /// Sends neither logs nor realisations.
    pub fn new(jobs: NonZeroUsize) -> Self {
        Self {
            jobs,
            compress_threads: None,
            logs: None,
            state_dir: None,
            build_seconds: BTreeMap::new(),
        }
    }
}

/// How to choose the paths to send.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanOptions {
    /// Also send the paths that an upstream has signed.
    pub(crate) ignore_upstream: bool,
    /// Skip cached paths only if the node can read them back.
    pub(crate) recheck: bool,
    /// The caller only inspects the plan and then abandons it, so the node frees no space for it.
    pub(crate) dry_run: bool,
    /// Leave out the paths that were removed from the cache.
    pub(crate) skip_removed: bool,
}

/// Why a push cannot begin or go on.
#[derive(Debug, Error)]
pub enum PushError {
    #[error("find the inputs of the builds")]
    Inputs(#[source] NixError),
    /// The node is unreachable or refused the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cache {cache} is for paths in {theirs}, not {ours}")]
    StoreDir {
        cache: CacheName,
        theirs: String,
        ours: StoreDir,
    },
    /// A new plan sends that path, and those that need it. It has the paths that have failed for good, with reasons.
    #[error("the cache has dropped a path that this push needs: push again")]
    PlanOutdated(Vec<(StorePath, String)>),
    #[error("node cuts chunks by rule {0}, which this program does not know")]
    Chunker(u32),
    #[error(
        "no space below the quota of cache {cache} on the node: {} to push, {} are left",
        bytes(*needed),
        bytes(*left)
    )]
    Quota {
        cache: CacheName,
        /// NAR bytes to send.
        needed: u64,
        /// Bytes of NAR that fit.
        left: u64,
    },
}

/// A planned push that has not run yet.
#[derive(Debug)]
pub struct PlannedPush {
    pub(crate) client: Client,
    pub(crate) cache: CacheName,
    pub(crate) reply: PushPlanReply,
    /// Every path with the decision about it, in closure order.
    pub(crate) paths: Vec<PlannedPushPath>,
    /// The paths that [`PlanOptions::skip_removed`] has left out. They are not in `paths`.
    pub(crate) removed: Vec<LocalPath>,
    /// The paths that a [`PathFilter`] has left out, with reasons. They are not in `paths` either.
    pub(crate) excluded: Vec<(PathInfo, String)>,
    /// Replaces the local store as the source of NARs. An unreadable NAR then fails only its own
    /// path, and no logs or debug information are sent.
    pub(crate) nars: Option<Arc<dyn NarSource>>,
    /// Paths that an earlier push could not send. Their referrers are not sent either.
    pub(crate) failed_earlier: BTreeSet<StorePath>,
}

impl PlannedPush {
    /// Queries the node about all paths of `closure`, in one request unless they are very many.
    ///
    /// Dropping the future or the plan is safe: the node's session expires on its own.
    pub async fn make(
        client: &Client,
        cache: &CacheName,
        mut closure: Closure,
        options: PlanOptions,
    ) -> Result<Self, PushError> {
        let client = client.clone();
        let mut request = plan_request(cache, closure.paths.iter());
        request.recheck = options.recheck;
        request.dry_run = options.dry_run;
        let reply = request_session(&client, &request).await?;
        if reply.store_dir != closure.store_dir.as_str() {
            return Err(PushError::StoreDir {
                cache: cache.clone(),
                theirs: reply.store_dir,
                ours: closure.store_dir,
            });
        }
        if reply.chunker_version != u32::from(CHUNKER_VERSION) {
            return Err(PushError::Chunker(reply.chunker_version));
        }
        let mut removed = Vec::new();
        if options.skip_removed {
            let hashes: BTreeSet<_> = reply.removed.iter().copied().collect();
            let is_removed = |path: &mut LocalPath| hashes.contains(path.info.path.hash());
            removed.extend(closure.paths.extract_if(.., is_removed));
        }
        let mut paths = decide(closure, &reply, options.ignore_upstream);
        let is_over_cap = |planned: &PlannedPushPath| {
            matches!(planned.decision, SendDecision::OverSizeCap { .. })
        };
        // The node compares uncompressed sizes with its size cap, but a path may fit once it is compressed.
        if paths.iter().any(is_over_cap) {
            let reconsidered = spawn_blocking(move || {
                recheck_compressed_size(&mut paths);
                paths
            });
            paths = reconsidered.await.expect("reading does not panic");
        }
        let plan = Self {
            client,
            cache: cache.clone(),
            reply,
            paths,
            removed,
            excluded: Vec::new(),
            nars: None,
            failed_earlier: BTreeSet::new(),
        };
        let needed: u64 = plan.to_send().map(|path| path.info.nar_size).sum();
        let Some(left) = plan.reply.quota_left.filter(|left| needed > *left) else {
            return Ok(plan);
        };
        let _ = plan.abandon().await;
        Err(PushError::Quota {
            cache: cache.clone(),
            needed,
            left,
        })
    }

    /// Like [`PlannedPush::make`], without the paths that `filter` excludes. `closure` has the `selected` paths and all
    /// that they need.
    pub(crate) async fn make_filtered(
        client: &Client,
        cache: &CacheName,
        mut selected: Closure,
        closure: Closure,
        filter: &PathFilter,
        options: PlanOptions,
    ) -> Result<Self, PushError> {
        let matches_filter = |path: &LocalPath| filter.find_match(&path.info).is_some();
        if !closure.paths.iter().any(matches_filter) {
            return Self::make(client, cache, selected, options).await;
        }
        // A dry run comes first: for a real plan, the node would evict other paths to fit the excluded ones.
        let (reply, closure) = dry_run_plan(client, cache, closure, options).await?;
        let mut excluded = Vec::new();
        let mut keeps = |path: &LocalPath, reasons: &BTreeMap<StorePath, PathExclusion>| {
            let Some(reason) = reasons.get(&path.info.path) else {
                return true;
            };
            excluded.push((path.info.clone(), explain(reason, StorePath::to_string)));
            false
        };
        let in_cluster = reply.in_cluster.into_iter().collect();
        let reasons =
            filter.find_exclusions(closure.iter().map(|planned| planned.located(&in_cluster)));
        selected.paths.retain(|path| keeps(path, &reasons));
        let mut plan = Self::make(client, cache, selected, options).await?;
        // A path that was cached at the dry run may be missing now, so the filter is applied again to the real plan.
        let all = closure.iter().chain(&plan.paths);
        let reasons = filter.find_exclusions(all.map(|planned| planned.located(&in_cluster)));
        plan.paths.retain(|planned| keeps(&planned.path, &reasons));
        plan.excluded = excluded;
        Ok(plan)
    }

    /// Returns the paths of private caches that this push makes public. The node says if there can be any.
    pub(crate) async fn disclosed_private_paths(&self) -> Result<Vec<&StorePath>, ClientError> {
        if !self.reply.check_private {
            return Ok(Vec::new());
        }
        let infos = self.to_send().map(|path| path.info.clone()).collect();
        let found = private::find(&self.client, &self.cache, infos).await?;
        let paths = self.to_send().map(|path| &path.info.path);
        Ok(paths
            .filter(|path| matches!(found.get(path.hash()), Some(PathPrivacy::Private { .. })))
            .collect())
    }

    /// Returns the paths to send that are quarantined. The push brings them back.
    pub(crate) fn quarantined(&self) -> impl Iterator<Item = (&LocalPath, Quarantine)> {
        let quarantined: BTreeSet<_> = self.reply.quarantined.iter().collect();
        self.to_send()
            .filter(move |path| quarantined.contains(path.info.path.hash()))
            .map(|path| (path, Quarantine::of(&self.reply, path.info.path.hash())))
    }

    pub fn to_send(&self) -> impl Iterator<Item = &LocalPath> {
        self.paths
            .iter()
            .filter(|planned| matches!(planned.decision, SendDecision::Send { .. }))
            .map(|planned| &planned.path)
    }

    /// The paths of the plan that the cache has after this push.
    pub(crate) fn cached_afterwards(&self) -> impl Iterator<Item = &PathInfo> {
        self.paths
            .iter()
            .filter(|planned| {
                matches!(
                    planned.decision,
                    SendDecision::Send { .. } | SendDecision::Cached
                )
            })
            .map(|planned| &planned.path.info)
    }

    /// Whether a path to send has no signature by the cache's key.
    pub(crate) fn needs_signer(&self) -> bool {
        let key = self.reply.public_key.split(':').next();
        self.to_send().any(|path| {
            let mut signatures = path.info.signatures.iter();
            signatures.all(|signature| Some(signature.key_name()) != key)
        })
    }

    /// Whether build logs that this push sends would reach no other member.
    pub(crate) fn keeps_logs_local(&self) -> bool {
        self.reply.logs_stay_local && self.to_send().any(|path| path.info.deriver.is_some())
    }

    /// Discards the plan and ends its session. If that request fails, the session expires on its own.
    pub async fn abandon(self) -> Result<(), PushError> {
        match &self.reply.session {
            Some(session) => Ok(self.client.end_session(&session.id).await?),
            None => Ok(()),
        }
    }

    /// Executes the plan. Returns the failed paths with reasons, sorted.
    ///
    /// Dropping the future cancels the push. The node keeps uploaded chunks for a while, so
    /// repeating the push resumes it.
    pub async fn push(
        self,
        options: &UploadOptions,
        observer: Arc<dyn PushObserver>,
    ) -> Result<Vec<(StorePath, String)>, PushError> {
        // Collect the content-addressed paths that will be in the cache, since they may have realisations to send.
        let addressed = self.cached_afterwards().filter(|info| info.ca.is_some());
        let mut outputs: BTreeSet<_> = addressed.map(|info| info.path.clone()).collect();
        let client = self.client.with_retries(RetryPolicy::PERSISTENT);
        let cache = self.cache.clone();
        let failed = self.push_paths(options, Arc::clone(&observer)).await?;
        for (path, _) in &failed {
            outputs.remove(path);
        }
        // Realisations follow the paths, because a client that finds one fetches its output next.
        if !outputs.is_empty()
            && let Some(dir) = options.state_dir.clone()
        {
            let mut known = spawn_blocking(move || realisations::read_all(&dir))
                .await
                .unwrap_or_default();
            known.retain(|realisation| outputs.contains(&realisation.output));
            let sources = known
                .into_iter()
                .map(NonPathObjectSource::Realisation)
                .collect();
            objects::send(sources, &client, &cache, &*observer).await;
        }
        Ok(failed)
    }

    async fn push_paths(
        self,
        options: &UploadOptions,
        observer: Arc<dyn PushObserver>,
    ) -> Result<Vec<(StorePath, String)>, PushError> {
        let mut paths = Vec::new();
        let mut cached = Vec::new();
        let mut failed_earlier = self.failed_earlier;
        for PlannedPushPath { path, decision } in self.paths {
            match decision {
                SendDecision::Send { .. } => paths.push(Arc::new(path)),
                SendDecision::TooLarge { .. } | SendDecision::OverSizeCap { .. } => {
                    failed_earlier.insert(path.info.path);
                }
                SendDecision::Cached => {
                    // An `untold` path has too many references to be announced to the cluster, so only this node serves it.
                    if self.reply.untold.contains(path.info.path.hash()) {
                        observer.event(&PushEvent::Unannounced(&path.info.path));
                    }
                    cached.push(path);
                }
                SendDecision::Upstream { .. } => {}
            }
        }
        // The node opens no session if it has all paths.
        let Some(grant) = &self.reply.session else {
            return Ok(Vec::new());
        };
        if paths.is_empty() {
            self.client.end_session(&grant.id).await?;
            return Ok(Vec::new());
        }
        let first = UploadSession::new(grant, 0)?;
        let client = self.client.with_retries(RetryPolicy::PERSISTENT);
        let references: HashSet<_> = paths
            .iter()
            .flat_map(|path| &path.info.references)
            .collect();
        cached.retain(|path| references.contains(&path.info.path));
        let plan = plan_request(&self.cache, paths.iter().map(Arc::as_ref).chain(&cached));
        let cached = cached.iter().map(|path| *path.info.path.hash()).collect();
        let jobs = options.jobs.get().min(JOBS_MAX);
        let batches = batch::into_batches(&paths.iter().map(|path| &path.info).collect::<Vec<_>>());
        let encoder = if client.is_node_local() {
            FrameEncoder::uncompressed
        } else {
            FrameEncoder::for_sending
        };
        let threads = options
            .compress_threads
            .or_else(|| available_parallelism().ok());
        let upload = Arc::new(BatchUploader {
            sessions: RenewableSession::new(
                client.clone(),
                plan,
                cached,
                self.reply.quarantined,
                first,
            ),
            meter: ProgressMeter::new(paths.iter().map(|path| path.info.nar_size).collect()),
            client,
            paths,
            build_seconds: options.build_seconds.clone(),
            nars: self.nars,
            batches,
            body_max: self.reply.body_max.min(BODY_LEN_MAX) as usize,
            windows: WindowPool::new(jobs),
            encoders: EncoderPool::new(threads.map_or(1, usize::from), encoder),
            in_flight: InFlightLimit::new(self.reply.body_max),
            requests: Semaphore::new((self.reply.requests_max as usize).clamp(1, JOBS_MAX)),
            observer,
            state: PushState::with_failed(failed_earlier),
        });
        let failed = upload.run(jobs, &self.cache, options.logs.as_ref()).await;
        if upload.state.needs_new_plan() {
            return Err(PushError::PlanOutdated(failed));
        }
        // After a failure, let the session expire so it keeps the uploaded chunks for a retry. On a
        // full node they would only waste space.
        if failed.is_empty() || upload.state.is_node_full() {
            let _ = upload.sessions.end().await;
        }
        Ok(failed)
    }
}

/// Returns the decisions that a plan would make, without having the node free space or keep a session.
pub(crate) async fn dry_run_plan(
    client: &Client,
    cache: &CacheName,
    closure: Closure,
    options: PlanOptions,
) -> Result<(PushPlanReply, Vec<PlannedPushPath>), ClientError> {
    let mut request = plan_request(cache, closure.paths.iter());
    request.recheck = options.recheck;
    let reply = request_dry_run(client, request).await?;
    let planned = decide(closure, &reply, options.ignore_upstream);
    Ok((reply, planned))
}

fn plan_request<'a>(cache: &CacheName, paths: impl Iterator<Item = &'a LocalPath>) -> PlanRequest {
    let mut plan = PlanRequest::new(cache.clone(), Vec::new());
    for path in paths {
        let hash = *path.info.path.hash();
        plan.paths.push(PlanPath {
            hash,
            nar_hash: path.info.nar_hash,
            nar_size: Some(path.info.nar_size),
        });
        // The node does not record this client as the pusher of a path that it has only fetched as a reference.
        if path.is_fetched_reference() {
            plan.references.insert(hash);
        }
    }
    plan
}

const JOBS_MAX: usize = 64;
/// Maximum unacknowledged uncompressed bytes per batch. Bounds the data resent if either side
/// crashes while pushing one large path.
pub const BATCH_IN_FLIGHT_LEN_MAX: usize = upload::SENDING_MAX * window::WINDOW_LEN;
/// Maximum unacknowledged bytes across all batches. The node's body limit applies if it is lower.
pub const IN_FLIGHT_LEN_MAX: usize = window::WINDOWS_MAX * window::WINDOW_LEN;
/// The largest request body in bytes. It is two windows, so that a lost request is cheap to resend.
const BODY_LEN_MAX: u64 = 8 << 20;
