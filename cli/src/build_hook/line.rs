//! Asks the adviser on a thread of its own, so that nothing that befalls it can hold Nix up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use crate::build_hook::adviser::{Adviser, Answer, Question};

pub(super) struct Line {
    questions: Sender<(Question, Sender<Option<Answer>>)>,
    /// Set from a question that timed out until the node answers again. Nobody is asked meanwhile.
    is_stalled: Arc<AtomicBool>,
    /// The unused part of [`SPARE_TIME`].
    spare: Duration,
    /// The last question of a burst in which all slots were found taken.
    full_at: Option<Instant>,
}

impl Line {
    pub(super) fn open(adviser: impl FnOnce() -> Option<Adviser> + Send + 'static) -> Line {
        let (questions, received) = mpsc::channel();
        let is_stalled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_stalled);
        // Without the thread, and after a panic on it, questions fail at once.
        let _ = thread::Builder::new()
            .spawn(move || adviser().map(|adviser| answer(adviser, &received, &flag)));
        Line {
            questions,
            is_stalled,
            spare: SPARE_TIME,
            full_at: None,
        }
    }

    /// `None` if there is no answer in time.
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
/// Beyond that, in all: for the start, and for moments in which builds take every processor.
const SPARE_TIME: Duration = Duration::from_millis(800);
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const FETCH_POLL: Duration = Duration::from_millis(10);
/// After each build, Nix asks about all ready derivations in one burst. It ends no build this quickly.
const FULL_FOR: Duration = Duration::from_millis(1);
