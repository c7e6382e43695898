//! SIGINT and SIGTERM.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{CliError, Result};

/// Runs `work`, and fails if a signal arrives first.
pub(super) async fn interruptible(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut signals = Signals::new();
    tokio::select! {
        ended = work => ended,
        () = signals.next() => Err(CliError::Interrupted),
    }
}

pub(super) struct Signals(Option<(Signal, Signal)>);

impl Signals {
    /// Installs the handlers. If that fails, the default action terminates the process.
    pub(super) fn new() -> Signals {
        let interrupt = signal(SignalKind::interrupt());
        let terminate = signal(SignalKind::terminate());
        Signals(interrupt.ok().zip(terminate.ok()))
    }

    /// Runs endless `work`, for which a signal is the normal end.
    pub(super) async fn stop(mut self, work: impl Future<Output = Result<()>>) -> Result<()> {
        tokio::select! {
            failed = work => failed,
            () = self.next() => Ok(()),
        }
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) {
        self.next_kind().await;
    }

    pub(super) async fn next_kind(&mut self) -> SignalKind {
        match &mut self.0 {
            Some((interrupt, terminate)) => tokio::select! {
                _ = interrupt.recv() => SignalKind::interrupt(),
                _ = terminate.recv() => SignalKind::terminate(),
            },
            None => std::future::pending().await,
        }
    }
}
