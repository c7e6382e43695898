//! The clock by which a client's wait for a NAR is limited.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// The time at which a download or a held request last made progress: bytes of its NAR have arrived, or it was waiting
/// for its turn behind other transfers. A new connection and a reply to a probe are no progress.
#[derive(Default)]
pub(crate) struct ProgressClock(Mutex<Option<Instant>>);

impl ProgressClock {
    /// Creates a clock that counts from now. The default one stands still until the first progress.
    pub(crate) fn started() -> Self {
        Self(Mutex::new(Some(Instant::now())))
    }

    pub(crate) fn record(&self) {
        self.advance_to(Some(Instant::now()));
    }

    pub(crate) fn advance_to(&self, progressed_at: Option<Instant>) {
        let mut last = self.0.lock();
        *last = progressed_at.max(*last);
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    pub(crate) fn idle_time(&self) -> Duration {
        self.last().map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Runs `work`, and meanwhile regularly advances to `progressed_at`. This is as cancel safe as `work`.
    pub(crate) async fn follow<T>(
        &self,
        progressed_at: impl Fn() -> Option<Instant>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        loop {
            if let Ok(outcome) = timeout(FOLLOW_EVERY, &mut work).await {
                return outcome;
            }
            self.advance_to(progressed_at());
        }
    }

    /// Runs `work` that depends on no source, and so counts as progress if it takes long.
    pub(crate) async fn excuse<T>(&self, work: impl Future<Output = T>) -> T {
        self.follow(|| Some(Instant::now()), work).await
    }
}

const FOLLOW_EVERY: Duration = Duration::from_millis(250);
