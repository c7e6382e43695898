//! Runs the build hook's adviser on its own thread, so that a hang or panic in it cannot block Nix.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use crate::build_hook::adviser::{Adviser, Answer, Question};

pub(super) struct Line {
    questions: Sender<(Question, Sender<Option<Answer>>)>,
    /// Set when a query times out, and cleared when the node responds in time again. No query is sent meanwhile.
    is_stalled: Arc<AtomicBool>,
    /// The unused part of [`SPARE_TIME`].
    spare: Duration,
    /// The time of the latest query in a burst that found all build slots taken.
    full_at: Option<Instant>,
}

impl Line {
    pub(super) fn open(adviser: impl FnOnce() -> Option<Adviser> + Send + 'static) -> Line {
        let (questions, received) = mpsc::channel();
        let is_stalled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_stalled);
        // If the thread cannot start, or has panicked, queries fail at once.
        let _ = thread::Builder::new()
            .spawn(move || adviser().map(|adviser| answer(adviser, &received, &flag)));
        Line {
            questions,
            is_stalled,
            spare: SPARE_TIME,
            full_at: None,
        }
    }

    /// Returns `None` if the adviser gives no advice in time.
    pub(super) fn ask(&mut self, question: Question) -> Option<Answer> {
        if self.is_stalled.load(Ordering::Relaxed) {
            return None;
        }
        if question.needs_slot() && self.full_at.is_some_and(|at| at.elapsed() < FULL_FOR) {
            self.full_at = Some(Instant::now());
            return Some(Answer::default());
        }
        let (sender, answer) = mpsc::channel();
        let asked = Instant::now();
        self.questions.send((question, sender)).ok()?;
        let answer = answer.recv_timeout(ANSWER_TIME + self.spare);
        self.spare = self
            .spare
            .saturating_sub(asked.elapsed().saturating_sub(ANSWER_TIME));
        self.is_stalled.store(answer.is_err(), Ordering::Relaxed);
        answer
            .ok()?
            .inspect(|answer| self.full_at = answer.is_full.then(Instant::now))
    }
}

fn answer(
    mut adviser: Adviser,
    questions: &Receiver<(Question, Sender<Option<Answer>>)>,
    is_stalled: &AtomicBool,
) {
    let mut reported = Instant::now();
    loop {
        let pause = match adviser.is_fetching() {
            true => FETCH_POLL,
            false => REPORT_INTERVAL.saturating_sub(reported.elapsed()),
        };
        match questions.recv_timeout(pause) {
            Ok((question, sender)) => {
                if sender.send(adviser.answer(&question)).is_err() {
                    adviser.forget(&question);
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if adviser.has_news() || reported.elapsed() >= REPORT_INTERVAL {
            let started = Instant::now();
            if adviser.report().is_some() && started.elapsed() < ANSWER_TIME {
                is_stalled.store(false, Ordering::Relaxed);
            }
            reported = Instant::now();
        }
    }
}

const ANSWER_TIME: Duration = Duration::from_millis(200);
/// The total by which replies may exceed [`REPLY_TIMEOUT`]: at startup, and while builds take every processor.
const SPARE_TIME: Duration = Duration::from_millis(800);
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const FETCH_POLL: Duration = Duration::from_millis(10);
/// After each build, Nix offers all ready derivations in one burst. No slot becomes free within so short a gap.
const FULL_FOR: Duration = Duration::from_millis(1);
