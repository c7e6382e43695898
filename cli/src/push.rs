//! Pushing: from paths of the local store to paths in a cache. Never prints.
//!
//! [`Plan::make`] asks the node once which paths it lacks and assigns each a verdict;
//! [`Plan::push`] uploads them and reports progress to an [`Observer`]. A NAR is read once, in
//! windows of a few MiB. Each window is chunked, hashed, checked against the node, compressed and
//! sent while the next is read. The node verifies every hash; the client only proves possession of
//! the chunks it does not send. [`Nars`] supplies the NARs when importing other caches
//! ([`import`](crate::import)).
//!
//! | part | does |
//! |---|---|
//! | [`plan`] | which paths, and why not the others (pure) |
//! | [`batch`] | which paths together, and in which order (pure) |
//! | `measure` | compressed size of paths that may exceed the size cap |
//! | `window` | NARs from disk into chunks in bounded memory |
//! | `session` | what was sent, what must be proved |
//! | `encode` | chunks into request bodies, on bounded threads |
//! | `upload` | one batch: rounds, commits |
//! | `board` | state shared between workers |
//! | `objects` | build logs, realisations, and where debug information is (found by `debug_info`) |

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use attic_node_core::api::{PLAN_PATHS_MAX, PlanPath, PushPlan, PushSession, SessionGrant};
use attic_store::cache_name::CacheName;
use attic_store::chunker::ChunkerParams;
use attic_store::frame::FrameEncoder;
use attic_store::store_path::{StoreDir, StorePath};
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::client::{Client, ClientError, Patience};
use crate::import::ImportError;
use crate::nix::build_log::BuildLogs;
use crate::nix::realisations::Realisations;
use crate::nix::{Closure, LocalPath};
use crate::push::board::Board;
use crate::push::encode::Encoders;
use crate::push::measure::reconsider;
use crate::push::objects::Objects;
use crate::push::plan::{Filter, Planned, Tally, Verdict, decide};
use crate::push::session::{Session, Sessions, bad_challenge};
use crate::push::upload::{Unanswered, Upload};
use crate::push::window::WindowPool;
use crate::words::bytes;

pub use self::window::ReadError;

pub mod batch;
mod board;
mod debug_info;
mod encode;
mod measure;
mod objects;
pub mod plan;
mod session;
mod upload;
mod window;

/// How to send.
#[derive(Clone, Debug)]
pub struct Options {
    /// Batches in flight at once, capped at [`JOBS_MAX`].
    pub jobs: NonZeroUsize,
    /// Encoder threads, which compress for a remote node and only copy for a local node. `None` is
    /// one per processor.
    pub compress_threads: Option<NonZeroUsize>,
    /// Source of build logs; `None` disables sending them.
    pub logs: Option<BuildLogs>,
}

/// Which of the missing paths to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upstream {
    /// Skip paths signed by the cache's upstream keys.
    Skip,
    /// All.
    Send,
}

/// How to treat paths that the cache already has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Held {
    /// Assume the paths are intact.
    Trust,
    /// Skip the paths only if the node can read them back.
    Recheck,
}

/// Whether a plan will be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The plan is executed.
    Push,
    /// The plan is inspected, then abandoned.
    DryRun,
}

/// A progress event. An uploaded path starts, advances and ends exactly once, but starts again on a
/// retry. Other paths end immediately.
#[derive(Debug)]
pub enum Event<'a> {
    /// Reading of the path's NAR has started.
    Started {
        /// The store path.
        path: &'a StorePath,
        /// Bytes of its NAR.
        nar_size: u64,
    },
    /// More of the NAR has been read.
    Advanced {
        /// The store path.
        path: &'a StorePath,
        /// Total bytes read so far.
        bytes: u64,
    },
    /// The path is now in the cache.
    Pushed {
        /// The store path.
        path: &'a StorePath,
        /// Bytes of its NAR.
        nar_size: u64,
        /// Uncompressed bytes of the chunks sent; the node had the rest.
        sent_bytes: u64,
        /// Time from the start until the node had all chunks.
        elapsed: Duration,
    },
    /// The path was already in the cache.
    Cached {
        /// The store path.
        path: &'a StorePath,
        /// Bytes of its NAR.
        nar_size: u64,
    },
    /// The path is skipped because an upstream key signed it.
    Upstream {
        /// The store path.
        path: &'a StorePath,
        /// Bytes of its NAR.
        nar_size: u64,
        /// Name of the key.
        key: &'a str,
    },
    /// The path is cached, but the node cannot announce it to the cluster. Emitted once, after the
    /// path is pushed or found cached.
    Untold {
        /// The store path.
        path: &'a StorePath,
    },
    /// Nix will refuse to unpack the path being pushed. Emitted each time the NAR is read.
    Refused {
        /// The store path.
        path: &'a StorePath,
        /// The file that is nested too deeply or has too long a name.
        file: &'a Path,
    },
    /// The path could not be pushed.
    Failed {
        /// The store path.
        path: &'a StorePath,
        /// The error message.
        reason: &'a str,
    },
    /// An argument names no valid path of the local store.
    Unusable {
        /// The path meant, or the argument as it was given.
        argument: &'a str,
        /// The error message.
        reason: &'a str,
    },
    /// An auxiliary object could not be sent. This does not fail any path.
    ObjectFailed {
        /// Its name in the cache, as `log/<derivation>`.
        object: &'a str,
        /// The error message.
        reason: &'a str,
    },
}

/// Watches a push. Called from several tasks, in the order of events for each path; must not block
/// for long.
pub trait Observer: Send + Sync {
    /// Handles an event.
    fn event(&self, event: &Event<'_>);
}

/// NARs that are not made from the local store.
pub trait Nars: Debug + Send + Sync {
    /// Checks that the NAR of `path` exists, as far as possible without reading it. Blocks.
    ///
    /// **Errors**: why it cannot be read.
    fn look(&self, path: &LocalPath) -> Result<(), ImportError>;

    /// Streams the uncompressed NAR of `path` to `sink`, returning soon after `sink` breaks. Runs
    /// on a runtime's blocking thread. The node verifies the data.
    ///
    /// **Errors**: `sink` has then received an incomplete NAR.
    fn read(
        &self,
        path: &LocalPath,
        sink: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), ImportError>;
}

/// Why a push cannot begin. Nothing has been sent.
#[derive(Debug, Error)]
pub enum PushError {
    /// The node is unreachable or refused the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cache is for another store directory.
    #[error("cache {cache} is for paths in {theirs}, not {ours}")]
    StoreDir {
        /// The cache.
        cache: CacheName,
        /// Its store directory.
        theirs: String,
        /// The store directory of the paths.
        ours: StoreDir,
    },
    /// The node uses an unknown chunker version.
    #[error("node cuts chunks by rule {0}, which this program does not know")]
    Chunker(u32),
    /// The push would exceed the cache's quota.
    #[error(
        "no space below the quota of cache {cache} on the node: {} are to be pushed, {} are left",
        bytes(*wanted),
        bytes(*left)
    )]
    Quota {
        /// The cache.
        cache: CacheName,
        /// NAR bytes to send.
        wanted: u64,
        /// Bytes of NAR that fit.
        left: u64,
    },
}

/// A planned push that has not run yet.
#[derive(Debug)]
pub struct Plan {
    client: Client,
    cache: CacheName,
    /// The node's answer.
    terms: PushSession,
    params: ChunkerParams,
    paths: Vec<Planned>,
    /// The NAR source; `None` for the local store.
    nars: Option<Arc<dyn Nars>>,
    realisations: Option<Realisations>,
}

impl Plan {
    /// Asks the node about all paths of `closure`, in one request unless they are very many.
    ///
    /// Dropping the future or the plan is safe: the node's session expires on its own.
    ///
    /// **Errors**: any [`PushError`].
    pub async fn make(
        client: &Client,
        cache: &CacheName,
        closure: Closure,
        upstream: Upstream,
        held: Held,
        purpose: Purpose,
    ) -> Result<Plan, PushError> {
        let client = client.clone();
        let mut request = request(cache, closure.paths.iter());
        request.recheck = held == Held::Recheck;
        request.dry_run = purpose == Purpose::DryRun;
        let terms = ask(&client, &request).await?;
        if terms.store_dir != closure.store_dir.as_str() {
            let (theirs, ours) = (terms.store_dir, closure.store_dir);
            return Err(PushError::StoreDir {
                cache: cache.clone(),
                theirs,
                ours,
            });
        }
        let version = u8::try_from(terms.chunker_version).ok();
        let params = version
            .and_then(ChunkerParams::from_byte)
            .ok_or(PushError::Chunker(terms.chunker_version))?;
        let filter = Filter::new(&terms, upstream);
        let mut paths = decide(closure.paths, &closure.store_dir, &terms, &filter);
        let lacks_room = |planned: &Planned| matches!(planned.verdict, Verdict::NoRoom { .. });
        if paths.iter().any(lacks_room) {
            let reconsidered = spawn_blocking(move || {
                reconsider(&mut paths, params);
                paths
            });
            paths = reconsidered.await.expect("reading does not panic");
        }
        let plan = Plan {
            client,
            cache: cache.clone(),
            terms,
            params,
            paths,
            nars: None,
            realisations: None,
        };
        match plan.over_quota() {
            None => Ok(plan),
            Some(error) => {
                // If this fails, the session expires on its own.
                let _ = plan.abandon().await;
                Err(error)
            }
        }
    }

    /// An error if the paths to send exceed the remaining quota.
    fn over_quota(&self) -> Option<PushError> {
        let left = self.terms.quota_left?;
        let is_sent = |planned: &&Planned| matches!(planned.verdict, Verdict::Send { .. });
        let sent = self.paths.iter().filter(is_sent);
        let wanted: u64 = sent.map(|planned| planned.path.info.nar_size).sum();
        (wanted > left).then(|| PushError::Quota {
            cache: self.cache.clone(),
            wanted,
            left,
        })
    }

    /// Reads NARs from `nars` instead of the local store. An unreadable NAR fails only its own
    /// path, and no logs or debug information are sent.
    pub fn importing(self, nars: Arc<dyn Nars>) -> Plan {
        Plan {
            nars: Some(nars),
            ..self
        }
    }

    /// Also uploads the realisations of the paths. Without them, Nix rebuilds content-addressed
    /// derivations.
    pub fn realising(self, realisations: Realisations) -> Plan {
        Plan {
            realisations: Some(realisations),
            ..self
        }
    }

    /// Every path with its verdict, in closure order.
    pub fn paths(&self) -> &[Planned] {
        &self.paths
    }

    /// How many paths got which verdict.
    pub fn tally(&self) -> Tally {
        Tally::of(&self.paths)
    }

    /// Discards the plan and ends its session.
    ///
    /// **Errors**: the request failed; the session then expires on its own.
    pub async fn abandon(self) -> Result<(), PushError> {
        match &self.terms.session {
            Some(session) => Ok(self.client.end_session(&session.id).await?),
            None => Ok(()),
        }
    }

    /// Executes the plan. Returns the failed paths with reasons, sorted.
    ///
    /// Dropping the future cancels the push. The node keeps uploaded chunks for a while, so
    /// repeating the push resumes it.
    ///
    /// **Errors**: [`PushError::Client`] if the node's session grant is malformed.
    pub async fn push(
        mut self,
        options: &Options,
        observer: Arc<dyn Observer>,
    ) -> Result<Vec<(StorePath, String)>, PushError> {
        let (realisations, mut outputs) = (self.realisations.take(), self.outputs());
        let client = self.client.with_patience(Patience::STEADY);
        let cache = self.cache.clone();
        let failed = self.push_paths(options, Arc::clone(&observer)).await?;
        for (path, _) in &failed {
            outputs.remove(path);
        }
        if let Some(realisations) = realisations.filter(|_| !outputs.is_empty()) {
            let known = spawn_blocking(move || realisations.all()).await;
            Objects::realising(&outputs, known.unwrap_or_default(), client, cache)
                .send(&*observer)
                .await;
        }
        Ok(failed)
    }

    /// Paths that are or will be in the cache, and may be outputs of content-addressed derivations.
    fn outputs(&self) -> BTreeSet<StorePath> {
        let paths = self.paths.iter().filter(|planned| {
            let is_there = matches!(planned.verdict, Verdict::Send { .. } | Verdict::Cached);
            is_there && planned.path.info.ca.is_some()
        });
        paths
            .map(|planned| planned.path.info.path.clone())
            .collect()
    }

    async fn push_paths(
        self,
        options: &Options,
        observer: Arc<dyn Observer>,
    ) -> Result<Vec<(StorePath, String)>, PushError> {
        let (mut paths, mut lacking) = (Vec::new(), BTreeSet::new());
        for Planned { path, verdict } in self.paths {
            match verdict {
                Verdict::Send { .. } => paths.push(Arc::new(path)),
                Verdict::TooLarge { .. } | Verdict::NoRoom { .. } => {
                    lacking.insert(path.info.path);
                }
                Verdict::Cached if self.terms.untold.contains(path.info.path.hash()) => {
                    let path = &path.info.path;
                    observer.event(&Event::Untold { path });
                }
                Verdict::Cached | Verdict::Upstream { .. } => {}
            }
        }
        let Some(grant) = &self.terms.session else {
            return Ok(Vec::new());
        };
        if paths.is_empty() {
            self.client.end_session(&grant.id).await?;
            return Ok(Vec::new());
        }
        let first = Session::new(grant, 0).ok_or_else(bad_challenge)?;
        let client = self.client.with_patience(Patience::STEADY);
        if self.nars.is_none() {
            let logs = options.logs.as_ref();
            Objects::of(&paths, logs, client.clone(), self.cache.clone())
                .send(&*observer)
                .await;
        }
        let plan = request(&self.cache, paths.iter().map(Arc::as_ref));
        let jobs = options.jobs.get().min(JOBS_MAX);
        let batches = batch::batches(&paths.iter().map(|path| &path.info).collect::<Vec<_>>());
        let encoder = match client.stays_on_this_machine() {
            true => FrameEncoder::uncompressed,
            false => FrameEncoder::for_sending,
        };
        let upload = Arc::new(Upload {
            sessions: Sessions::new(client.clone(), plan, first),
            client,
            paths,
            nars: self.nars,
            batches,
            params: self.params,
            body_max: usize::try_from(self.terms.body_max)
                .unwrap_or(usize::MAX)
                .min(BODY_LEN_MAX),
            windows: WindowPool::new(jobs),
            encoders: Encoders::new(
                options.compress_threads.map_or_else(cores, usize::from),
                encoder,
            ),
            unanswered: Unanswered::new(self.terms.body_max),
            requests: Semaphore::new((self.terms.requests_max as usize).clamp(1, JOBS_MAX)),
            observer,
            board: Board::without(lacking),
        });
        let failed = upload.run(jobs).await;
        // After a failure, let the session expire so it keeps the uploaded chunks for a retry. On a
        // full node they would only waste space.
        if failed.is_empty() || upload.board.starved() {
            let _ = upload.sessions.end().await;
        }
        Ok(failed)
    }
}

fn request<'a>(cache: &CacheName, paths: impl Iterator<Item = &'a LocalPath>) -> PushPlan {
    let path = |path: &LocalPath| PlanPath {
        hash: *path.info.path.hash(),
        nar_hash: path.info.nar_hash,
        nar_size: Some(path.info.nar_size),
    };
    PushPlan::new(cache.clone(), paths.map(path).collect())
}

/// Asks the node about all paths of `plan`, in as many requests as that takes. They share one
/// session.
async fn ask(client: &Client, plan: &PushPlan) -> Result<PushSession, ClientError> {
    let mut parts = plan.paths.chunks(PLAN_PATHS_MAX);
    let part = |paths: &[PlanPath], session: Option<&SessionGrant>| PushPlan {
        paths: paths.to_vec(),
        session: session.map(|grant| grant.id.clone()),
        recheck: plan.recheck,
        dry_run: plan.dry_run,
        ..PushPlan::new(plan.cache.clone(), Vec::new())
    };
    let first = part(parts.next().unwrap_or_default(), None);
    let mut terms = client.plan(&first).await?;
    for paths in parts {
        let next = part(paths, terms.session.as_ref());
        let more = client.plan(&next).await?;
        terms.session = more.session.or(terms.session);
        terms.missing.extend(more.missing);
        terms.untold.extend(more.untold);
        terms.room = terms.room.into_iter().chain(more.room).min();
        // Each response credits the space of the paths that its own part replaces.
        terms.quota_left = terms.quota_left.max(more.quota_left);
    }
    Ok(terms)
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Maximum batches in flight.
pub const JOBS_MAX: usize = 64;
/// Maximum unacknowledged uncompressed bytes per batch. Bounds the data resent if either side
/// crashes while pushing one large path.
pub const BATCH_UNANSWERED_LEN_MAX: usize = upload::SENDING_MAX * window::WINDOW_LEN;
/// Maximum unacknowledged bytes across all batches. The node's body limit applies if it is lower.
pub const UNANSWERED_LEN_MAX: usize = window::WINDOWS_MAX * window::WINDOW_LEN;
/// At most two windows, so a lost request is cheap to resend.
const BODY_LEN_MAX: usize = 8 << 20;
