//! Lets a command stop in an orderly way on SIGINT or SIGTERM. Commands that also handle SIGHUP call `hangups`.

use std::fs;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{CliError, Result};

/// Runs `work`, and fails if a signal arrives first.
pub(crate) async fn interruptible(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut signals = StopSignals::new();
    tokio::select! {
        ended = work => ended,
        _ = signals.next() => Err(CliError::Interrupted),
    }
}

pub(crate) struct StopSignals(Option<(Signal, Signal)>);

impl StopSignals {
    /// Installs the handlers. If that fails, the default action terminates the process.
    pub(crate) fn new() -> Self {
        let interrupt = signal(SignalKind::interrupt());
        let terminate = signal(SignalKind::terminate());
        match (interrupt, terminate) {
            (Ok(interrupt), Ok(terminate)) => Self(Some((interrupt, terminate))),
            _ => Self(None),
        }
    }

    /// Runs endless `work`, for which a signal is the normal end.
    pub(crate) async fn stop(mut self, work: impl Future<Output = Result<()>>) -> Result<()> {
        tokio::select! {
            failed = work => failed,
            _ = self.next() => Ok(()),
        }
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> SignalKind {
        match &mut self.0 {
            Some((interrupt, terminate)) => tokio::select! {
                _ = interrupt.recv() => SignalKind::interrupt(),
                _ = terminate.recv() => SignalKind::terminate(),
            },
            None => std::future::pending().await,
        }
    }
}

/// Installs a handler for SIGHUP. Returns `None` if the signal is ignored, as under `nohup`, or if that is unknown:
/// child processes inherit an ignored signal, but would get the default action if there were a handler.
pub(crate) fn hangups() -> Option<Signal> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let ignored = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    // The mask lists the ignored signals. Its lowest bit stands for signal 1, which is SIGHUP.
    if u64::from_str_radix(ignored.trim(), 16).ok()? & 1 != 0 {
        return None;
    }
    signal(SignalKind::hangup()).ok()
}
