//! Runs the adviser of Nix's build hook on its own thread, so that a hang or panic in it cannot block Nix.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use crate::build_hook::adviser::{AdviceQuery, BuildAdviser, HookAdvice};

pub(super) struct AdviserThread {
    queries: Sender<(AdviceQuery, Sender<Option<HookAdvice>>)>,
    /// Set when a query times out, and cleared when the node responds in time again. No query is sent meanwhile.
    is_stalled: Arc<AtomicBool>,
    /// The unused part of [`SPARE_TIME`].
    spare_time: Duration,
    /// When a query last found all of Nix's build slots (`max-jobs`) taken. See [`FULL_FOR`].
    full_at: Option<Instant>,
}

impl AdviserThread {
    pub(super) fn spawn(adviser: impl FnOnce() -> Option<BuildAdviser> + Send + 'static) -> Self {
        let (queries, received) = mpsc::channel();
        let is_stalled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_stalled);
        // If the thread cannot start, or has panicked, queries fail at once.
        let _ = thread::Builder::new()
            .spawn(move || adviser().map(|adviser| serve_queries(adviser, &received, &flag)));
        Self {
            queries,
            is_stalled,
            spare_time: SPARE_TIME,
            full_at: None,
        }
    }

    /// Returns `None` if the adviser gives no advice in time.
    pub(super) fn request(&mut self, query: AdviceQuery) -> Option<HookAdvice> {
        if self.is_stalled.load(Ordering::Relaxed) {
            return None;
        }
        // While all slots are taken, Nix cannot start this build anyway, and will repeat its request later.
        if query.needs_slot() && self.full_at.is_some_and(|at| at.elapsed() < FULL_FOR) {
            self.full_at = Some(Instant::now());
            return Some(HookAdvice::default());
        }
        let (sender, receiver) = mpsc::channel();
        let sent_at = Instant::now();
        self.queries.send((query, sender)).ok()?;
        let advice = receiver.recv_timeout(REPLY_TIMEOUT + self.spare_time);
        let overrun = sent_at.elapsed().saturating_sub(REPLY_TIMEOUT);
        self.spare_time = self.spare_time.saturating_sub(overrun);
        self.is_stalled.store(advice.is_err(), Ordering::Relaxed);
        let advice = advice.ok()?;
        advice.inspect(|advice| self.full_at = advice.are_slots_full.then(Instant::now))
    }
}

/// The thread's loop. Between queries it reports the running builds to the node, which keeps members waiting for them.
/// While a member's build is being fetched it polls often, to report the end before Nix finishes and kills the hook.
fn serve_queries(
    mut adviser: BuildAdviser,
    queries: &Receiver<(AdviceQuery, Sender<Option<HookAdvice>>)>,
    is_stalled: &AtomicBool,
) {
    let mut reported = Instant::now();
    loop {
        let pause = match adviser.is_fetching() {
            true => FETCH_POLL_INTERVAL,
            false => REPORT_INTERVAL.saturating_sub(reported.elapsed()),
        };
        match queries.recv_timeout(pause) {
            Ok((query, sender)) => {
                if sender.send(adviser.advise(&query)).is_err() {
                    adviser.forget(&query);
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if adviser.has_pending_events() || reported.elapsed() >= REPORT_INTERVAL {
            let started = Instant::now();
            if adviser.report().is_some() && started.elapsed() < REPLY_TIMEOUT {
                is_stalled.store(false, Ordering::Relaxed);
            }
            reported = Instant::now();
        }
    }
}

/// How long Nix may be kept waiting for one piece of advice, not counting [`SPARE_TIME`].
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);
/// The total by which replies may exceed [`REPLY_TIMEOUT`]: at startup, and while builds take every processor.
const SPARE_TIME: Duration = Duration::from_millis(800);
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const FETCH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long all slots are assumed to stay taken. Nix offers all ready derivations in one burst, with shorter gaps.
const FULL_FOR: Duration = Duration::from_millis(1);
