//! Starts and stops the downloads of one NAR from the two sides of a race, as [`should_fetch`] says. The first verified
//! NAR wins.
//!
//! Normally only the faster side runs. Both do during a speed test, and while the faster one is out of reach. A side
//! that fails is retried, unless it lacks the NAR or has sent wrong bytes. The race is lost when both sides have
//! failed, and neither is worth waiting for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::link::{OUTAGE_MAX, PROBE_INTERVAL, Reachability};
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::api::diagnosis::MissReason;
use crate::fetch::download::Downloads;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::DownloadPurpose;
use crate::fetch::source::race::choice::{
    ChoiceInputs, PerSide, ProgressSample, RaceSide, should_fetch,
};
use crate::fetch::source::race::sides::{RaceSides, SILENT_AFTER};
use crate::metrics::Origin;
use crate::sys::task::spawn;

/// Keeps a NAR downloading from one side or both, like a [`DownloadHandle`]. The resolver or the prefetcher starts it,
/// and dropping it ends the race.
pub(crate) struct DownloadRace {
    pub(super) state: watch::Sender<RaceState>,
    pub(super) is_awaited: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
pub(super) struct RaceState {
    pub(super) side_downloads: PerSide<Option<SideDownload>>,
    /// Whether a client has requested the NAR. Until then, it is only prefetched.
    pub(super) has_client: bool,
    /// The side that has the verified NAR, or the error of the second side that failed.
    pub(super) outcome: Option<Result<RaceSide, DownloadError>>,
}

/// The download of one side, and its uncompressed and transferred bytes when its progress was last sampled.
pub(super) struct SideDownload {
    pub(super) handle: DownloadHandle,
    nar_bytes: u64,
    wire_bytes: u64,
}

#[derive(Default)]
struct AttemptHistory {
    /// The time at which the running attempt began, or last received bytes.
    active_at: Option<Instant>,
    /// The last failure, until the side sends bytes again.
    failure: Option<RetryDecision>,
}

#[derive(Clone, Copy)]
enum RetryDecision {
    Never,
    At(Instant),
}

impl DownloadRace {
    pub(crate) fn start(
        downloads: &Arc<Downloads>,
        sources: RaceSides,
        purpose: DownloadPurpose,
    ) -> Self {
        let state = watch::Sender::new(RaceState {
            has_client: purpose == DownloadPurpose::Client,
            ..RaceState::default()
        });
        let is_awaited = Arc::default();
        let task = RaceTask {
            downloads: Arc::clone(downloads),
            sources,
            state: state.clone(),
            is_awaited: Arc::clone(&is_awaited),
        };
        Self {
            state,
            is_awaited,
            _task: AbortOnDropHandle::new(spawn(task.run())),
        }
    }

    /// Waits until one side has the verified NAR. The returned future does not keep the race running.
    pub(crate) fn until_verified(&self) -> impl Future<Output = Result<(), DownloadError>> + use<> {
        let mut state = self.state.subscribe();
        async move {
            let ended = state.wait_for(|state| state.outcome.is_some()).await;
            let outcome = ended.ok().and_then(|state| state.outcome.clone());
            outcome.unwrap_or(Err(DownloadError::Cancelled)).map(drop)
        }
    }

    /// Returns a function that tells when either side last made progress. It does not keep the race running.
    pub(crate) fn watch_progress(&self) -> impl Fn() -> Option<tokio::time::Instant> + use<> {
        let state = self.state.subscribe();
        move || {
            let state = state.borrow();
            let sides = state.side_downloads.0.iter().flatten();
            sides.filter_map(|side| side.handle.progress.last()).max()
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.state.borrow().outcome, Some(Err(_)))
    }

    /// Returns where the NAR has come from, once it is verified.
    pub(crate) fn origin(&self) -> Option<Origin> {
        let state = self.state.borrow();
        let side = state.outcome.clone()?.ok()?;
        Some(state.side_downloads[side].as_ref()?.handle.spec.key.origin)
    }
}

struct RaceTask {
    downloads: Arc<Downloads>,
    sources: RaceSides,
    state: watch::Sender<RaceState>,
    is_awaited: Arc<AtomicBool>,
}

impl RaceTask {
    /// Repeatedly starts or stops each side, waits for one to end or for the next sample, and reports the progress.
    async fn run(self) {
        let mut fetches: PerSide<Option<BoxFuture<_>>> = PerSide::default();
        let mut attempts: PerSide<AttemptHistory> = PerSide::default();
        let mut both_failed_at = None;
        let mut sampled_at = Instant::now();
        let outcome = loop {
            let inputs = self.choice_inputs(&attempts);
            for side in RaceSide::BOTH {
                if should_fetch(side, &inputs) {
                    fetches[side].get_or_insert_with(|| self.fetch(side).boxed());
                    attempts[side].active_at.get_or_insert(sampled_at);
                } else if fetches[side].take().is_some() {
                    attempts[side].active_at = None;
                    self.stop(side);
                }
            }
            if let Some(members) = &self.state.borrow().side_downloads[RaceSide::Members] {
                let is_replaceable = !inputs.is_absent[RaceSide::PublicCache];
                members.handle.set_replaceable(is_replaceable);
            }
            let running = fetches.0.each_mut();
            let [members, public_cache] = running.map(|fetch| OptionFuture::from(fetch.as_mut()));
            let ended = tokio::select! {
                Some(outcome) = members => Some((RaceSide::Members, outcome)),
                Some(outcome) = public_cache => Some((RaceSide::PublicCache, outcome)),
                () = sleep(SAMPLE_EVERY) => None,
            };
            sampled_at = self.report_progress(sampled_at, &mut attempts);
            match ended {
                Some((side, Ok(()))) => {
                    self.stop(side.other());
                    break Ok(side);
                }
                Some((side, Err(failure))) => {
                    fetches[side] = None;
                    self.stop(side);
                    attempts[side].record_failure(&failure, sampled_at);
                    if attempts[side.other()].failure.is_some() {
                        // A side may respond and yet fail each attempt, so its record alone would not end the race.
                        let since = *both_failed_at.get_or_insert(sampled_at);
                        let is_too_late =
                            since.elapsed() >= OUTAGE_MAX || self.downloads.is_closing();
                        if is_too_late || !self.may_recover(side, &attempts) {
                            break Err(failure.error);
                        }
                    }
                }
                None => {}
            }
        };
        self.state
            .send_modify(|state| state.outcome = Some(outcome));
    }

    fn choice_inputs(&self, attempts: &PerSide<AttemptHistory>) -> ChoiceInputs {
        let at_start = self.sources.choice_inputs();
        let is_reachable =
            PerSide::from_fn(|side| self.sources.reachability(side) == Reachability::Reachable);
        // Only a request shows whether the public cache is back, whereas the members are probed.
        let is_waiting = |side| match attempts[side].failure {
            Some(RetryDecision::At(at)) => {
                Instant::now() < at || (side == RaceSide::Members && !is_reachable[side])
            }
            Some(RetryDecision::Never) => true,
            None => false,
        };
        let state = self.state.borrow();
        let left = |download: &SideDownload| {
            let nar_size = download.handle.spec.nar_size;
            nar_size.saturating_sub(download.nar_bytes)
        };
        ChoiceInputs {
            is_absent: PerSide::from_fn(|side| {
                attempts[side].failure.is_some() || !is_reachable[side]
            }),
            is_waiting: PerSide::from_fn(is_waiting),
            bytes_left: PerSide::from_fn(|side| state.side_downloads[side].as_ref().map(left)),
            ..at_start
        }
    }

    /// Returns whether the race is worth continuing, now that the `last` of its two sides has failed. The members'
    /// transfer waits through an outage itself, so they count only if they have returned since.
    fn may_recover(&self, last: RaceSide, attempts: &PerSide<AttemptHistory>) -> bool {
        let reachability = |side| match attempts[side].failure {
            Some(RetryDecision::Never) => Reachability::GivenUp,
            Some(RetryDecision::At(_)) | None => self.sources.reachability(side),
        };
        reachability(RaceSide::PublicCache) != Reachability::GivenUp
            || (last == RaceSide::PublicCache
                && reachability(RaceSide::Members) == Reachability::Reachable)
    }

    /// Returns whether a side has failed or is silent. A speed test ignores such time, or the side would seem slow.
    fn is_absent(&self, side: RaceSide, attempts: &AttemptHistory) -> bool {
        let active_at = attempts.active_at;
        let is_silent = match side {
            RaceSide::Members => self.sources.are_members_silent(),
            RaceSide::PublicCache => active_at.is_some_and(|at| at.elapsed() >= SILENT_AFTER),
        };
        attempts.failure.is_some() || is_silent
    }

    async fn fetch(&self, side: RaceSide) -> Result<(), FailedAttempt> {
        let nar = match side {
            RaceSide::Members => Arc::clone(&self.sources.members),
            RaceSide::PublicCache => match self.sources.find_at_public_cache().await {
                Ok(path) => path.nar,
                Err(miss) => {
                    return Err(FailedAttempt {
                        error: DownloadError::unavailable("its external cache does not offer it"),
                        is_final: miss.reason() == MissReason::Unknown,
                    });
                }
            },
        };
        let handle = self.open(Arc::clone(&nar)).await?;
        let download = handle.download();
        let mut running = SideDownload {
            handle,
            nar_bytes: 0,
            wire_bytes: 0,
        };
        // Another client may have begun this download long ago, and those bytes must not count as new progress.
        running.take_progress();
        self.state
            .send_modify(|state| state.side_downloads[side] = Some(running));
        let outcome = download.until_verified().await;
        if let Err(DownloadError::Unavailable(_)) = outcome {
            nar.report_unavailable();
        }
        Ok(outcome?)
    }

    /// Starts one side's download. Without space in the spool, a prefetch waits for the client.
    async fn open(&self, nar: Arc<dyn RemoteNar>) -> Result<DownloadHandle, DownloadError> {
        let has_client = self.state.borrow().has_client;
        if !has_client
            && self.downloads.has_space(&nar.spec()).await
            && let Ok(handle) = self
                .downloads
                .start_spooled(Arc::clone(&nar), DownloadPurpose::Ahead)
        {
            return Ok(handle);
        }
        // This cannot fail, because `self` has a sender.
        let mut state = self.state.subscribe();
        let _ = state.wait_for(|state| state.has_client).await;
        self.downloads.start_for_client(nar).await
    }

    fn stop(&self, side: RaceSide) {
        self.state.send_modify(|state| {
            if let Some(download) = state.side_downloads[side].take() {
                download.handle.give_up();
            }
        });
    }

    /// Reports the progress to the meter that compares the sides, and clears the failure of a side that has sent bytes.
    /// Returns the current time. The watchers of `state` are not woken.
    fn report_progress(&self, since: Instant, attempts: &mut PerSide<AttemptHistory>) -> Instant {
        let until = Instant::now();
        let mut progress: PerSide<(u64, u64)> = PerSide::default();
        self.state.send_if_modified(|state| {
            for side in RaceSide::BOTH {
                if let Some(download) = &mut state.side_downloads[side] {
                    progress[side] = download.take_progress();
                }
            }
            false
        });
        for side in RaceSide::BOTH {
            if progress[side] != (0, 0) {
                attempts[side].active_at = Some(until);
                attempts[side].failure = None;
            }
        }
        let is_absent = |side| self.is_absent(side, &attempts[side]);
        self.sources.measure(&ProgressSample {
            since,
            until,
            nar_bytes: PerSide::from_fn(|side| progress[side].0),
            wire_bytes: progress[RaceSide::Members].1,
            is_awaited: self.is_awaited.load(Ordering::Relaxed),
            is_side_absent: RaceSide::BOTH.into_iter().any(is_absent),
        });
        until
    }
}

struct FailedAttempt {
    error: DownloadError,
    is_final: bool,
}

impl From<DownloadError> for FailedAttempt {
    fn from(error: DownloadError) -> FailedAttempt {
        use DownloadError::{Conflict, WrongManifest, WrongNar};
        FailedAttempt {
            is_final: matches!(error, WrongNar | WrongManifest | Conflict),
            error,
        }
    }
}

impl AttemptHistory {
    fn record_failure(&mut self, failed: &FailedAttempt, now: Instant) {
        self.active_at = None;
        self.failure = Some(if failed.is_final {
            RetryDecision::Never
        } else {
            RetryDecision::At(now + PROBE_INTERVAL)
        });
    }
}

impl SideDownload {
    /// Returns the NAR bytes and the transferred bytes since the last call.
    fn take_progress(&mut self) -> (u64, u64) {
        let before = (self.nar_bytes, self.wire_bytes);
        self.nar_bytes = self.handle.nar_bytes.load(Ordering::Relaxed);
        self.wire_bytes = self.handle.wire_bytes.load(Ordering::Relaxed);
        (self.nar_bytes - before.0, self.wire_bytes - before.1)
    }
}

const SAMPLE_EVERY: Duration = Duration::from_millis(25);
