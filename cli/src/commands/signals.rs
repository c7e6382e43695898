//! SIGINT and SIGTERM.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Handlers for SIGINT and SIGTERM.
pub(super) struct Signals {
    caught: Option<(Signal, Signal)>,
}

impl Signals {
    /// Installs the handlers. If that fails, the default action terminates the process.
    pub(super) fn new() -> Signals {
        let interrupt = signal(SignalKind::interrupt());
        let terminate = signal(SignalKind::terminate());
        Signals {
            caught: interrupt.ok().zip(terminate.ok()),
        }
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) {
        match &mut self.caught {
            Some((interrupt, terminate)) => tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            },
            None => std::future::pending().await,
        }
    }
}
