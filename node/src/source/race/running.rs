//! Starts and stops the two downloads of one NAR, as [`should_fetch`] says.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::download::Downloads;
use crate::download::error::DownloadError;
use crate::download::handle::Handle;
use crate::download::remote::RemoteNar;
use crate::download::spec::Purpose;
use crate::metrics::Origin;
use crate::source::race::choice::{PerSide, Sample, Side, Situation, should_fetch};
use crate::source::race::sides::Sides;
use crate::sys::task::spawn;

/// Keeps a NAR coming from one side or both, like a [`Handle`].
pub(crate) struct Race {
    pub(super) state: watch::Sender<RaceState>,
    /// Whether the client is waiting for bytes.
    pub(super) is_awaited: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
pub(super) struct RaceState {
    pub(super) lanes: PerSide<Option<Lane>>,
    has_failed: PerSide<bool>,
    pub(super) has_client: bool,
    /// The side that has the verified NAR, or the error of the second one that failed.
    pub(super) outcome: Option<Result<Side, DownloadError>>,
}

impl RaceState {
    pub(super) fn has_only_members(&self) -> bool {
        self.has_failed[Side::Signer] && self.lanes[Side::Members].is_some()
    }
}

/// The download of one side, and its bytes at the last sample.
pub(super) struct Lane {
    pub(super) handle: Handle,
    nar_bytes: u64,
    wire_bytes: u64,
}

impl Race {
    pub(crate) fn start(downloads: &Arc<Downloads>, sides: Sides, purpose: Purpose) -> Race {
        let state = watch::Sender::new(RaceState {
            has_client: purpose == Purpose::Client,
            ..RaceState::default()
        });
        let is_awaited = Arc::default();
        let task = RaceTask {
            downloads: Arc::clone(downloads),
            sides,
            state: state.clone(),
            is_awaited: Arc::clone(&is_awaited),
        };
        Race {
            state,
            is_awaited,
            _task: AbortOnDropHandle::new(spawn(task.run())),
        }
    }

    /// Waits until one side has the NAR. Does not keep the race running.
    pub(crate) fn verified(&self) -> impl Future<Output = Result<(), DownloadError>> + use<> {
        let mut state = self.state.subscribe();
        async move {
            let ended = state.wait_for(|state| state.outcome.is_some()).await;
            let outcome = ended.ok().and_then(|state| state.outcome.clone());
            outcome.unwrap_or(Err(DownloadError::Cancelled)).map(drop)
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.state.borrow().outcome, Some(Err(_)))
    }

    /// Where the NAR has come from, once it is verified.
    pub(crate) fn origin(&self) -> Option<Origin> {
        let state = self.state.borrow();
        let side = state.outcome.clone()?.ok()?;
        Some(state.lanes[side].as_ref()?.handle.spec.key.origin)
    }
}

struct RaceTask {
    downloads: Arc<Downloads>,
    sides: Sides,
    state: watch::Sender<RaceState>,
    is_awaited: Arc<AtomicBool>,
}

impl RaceTask {
    async fn run(self) {
        let mut fetches: PerSide<Option<BoxFuture<_>>> = PerSide::default();
        let mut sampled_at = Instant::now();
        let outcome = loop {
            let situation = self.situation();
            for side in Side::BOTH {
                if should_fetch(side, &situation) {
                    fetches[side].get_or_insert_with(|| self.fetch(side).boxed());
                } else if fetches[side].take().is_some() {
                    self.stop(side);
                }
            }
            let [members, signer] = fetches
                .0
                .each_mut()
                .map(|fetch| OptionFuture::from(fetch.as_mut()));
            let ended = tokio::select! {
                Some(outcome) = members => Some((Side::Members, outcome)),
                Some(outcome) = signer => Some((Side::Signer, outcome)),
                () = sleep(SAMPLE_EVERY) => None,
            };
            sampled_at = self.sample(sampled_at);
            match ended {
                Some((side, Ok(()))) => {
                    self.stop(side.other());
                    break Ok(side);
                }
                Some((side, Err(error))) if situation.has_failed[side.other()] => break Err(error),
                Some((side, Err(_))) => self
                    .state
                    .send_modify(|state| state.has_failed[side] = true),
                None => {}
            }
        };
        self.state
            .send_modify(|state| state.outcome = Some(outcome));
    }

    fn situation(&self) -> Situation {
        let at_start = self.sides.situation();
        let state = self.state.borrow();
        let left = |lane: &Lane| lane.handle.spec.nar_size.saturating_sub(lane.nar_bytes);
        Situation {
            has_failed: state.has_failed,
            left: PerSide::from_fn(|side| state.lanes[side].as_ref().map(left)),
            ..at_start
        }
    }

    async fn fetch(&self, side: Side) -> Result<(), DownloadError> {
        let nar = match side {
            Side::Members => Arc::clone(&self.sides.members),
            Side::Signer => match self.sides.at_signer().await {
                Some(path) => path.nar,
                None => return Err(DownloadError::unavailable("its signer does not offer it")),
            },
        };
        let handle = self.open(Arc::clone(&nar)).await?;
        let download = handle.download();
        let mut lane = Lane {
            handle,
            nar_bytes: 0,
            wire_bytes: 0,
        };
        // Another client may have begun this download long ago.
        lane.take_progress();
        self.state
            .send_modify(|state| state.lanes[side] = Some(lane));
        let outcome = download.verified().await;
        if let Err(DownloadError::Unavailable(_)) = outcome {
            nar.report_unavailable();
        }
        outcome
    }

    /// Without room in the spool, a download has to wait for its reader.
    async fn open(&self, nar: Arc<dyn RemoteNar>) -> Result<Handle, DownloadError> {
        let has_client = self.state.borrow().has_client;
        if !has_client
            && self.downloads.has_room(&nar.spec()).await
            && let Ok(handle) = self
                .downloads
                .start_spooled(Arc::clone(&nar), Purpose::Ahead)
        {
            return Ok(handle);
        }
        // `self` holds a sender.
        let _ = self
            .state
            .subscribe()
            .wait_for(|state| state.has_client)
            .await;
        self.downloads.for_client(nar).await
    }

    fn stop(&self, side: Side) {
        self.state.send_modify(|state| {
            if let Some(lane) = state.lanes[side].take() {
                lane.handle.give_up();
            }
        });
    }

    /// Gives the meter the progress up to now, and returns that time.
    fn sample(&self, since: Instant) -> Instant {
        let mut sample = Sample {
            since,
            until: Instant::now(),
            nar_bytes: PerSide::default(),
            wire_bytes: 0,
            is_awaited: self.is_awaited.load(Ordering::Relaxed),
        };
        self.state.send_if_modified(|state| {
            if let Some(lane) = &mut state.lanes[Side::Members] {
                (sample.nar_bytes[Side::Members], sample.wire_bytes) = lane.take_progress();
            }
            if let Some(lane) = &mut state.lanes[Side::Signer] {
                (sample.nar_bytes[Side::Signer], _) = lane.take_progress();
            }
            false
        });
        self.sides.measure(&sample);
        sample.until
    }
}

impl Lane {
    /// The NAR bytes and the transferred bytes since the last call.
    fn take_progress(&mut self) -> (u64, u64) {
        let before = (self.nar_bytes, self.wire_bytes);
        self.nar_bytes = self.handle.yielded.load(Ordering::Relaxed);
        self.wire_bytes = self.handle.received.load(Ordering::Relaxed);
        (self.nar_bytes - before.0, self.wire_bytes - before.1)
    }
}

const SAMPLE_EVERY: Duration = Duration::from_millis(25);
