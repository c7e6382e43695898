//! Gathers builds that end in quick succession, so that they share one push. A push makes several requests and syncs
//! several files, which costs more than a tiny build.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::unattended::watch::QueueWatch;

/// Tracks when the first build was queued since the current push began.
#[derive(Default)]
pub(super) struct BuildDebouncer {
    began_at: Option<Instant>,
}

impl BuildDebouncer {
    /// Records when the first build is queued. It runs during a push, and returns only if the watch fails. Cancel safe.
    pub(super) async fn record_arrivals(&mut self, watch: &mut QueueWatch) -> io::Error {
        loop {
            if let Err(error) = watch.next().await {
                return error;
            }
            self.began_at.get_or_insert_with(Instant::now);
        }
    }

    /// Waits until no more builds arrive, or the first has waited long enough. Returns false if none has arrived during
    /// the push or just after it.
    pub(super) async fn gather(self, watch: &mut QueueWatch) -> io::Result<bool> {
        if self.began_at.is_none() {
            let Ok(taken) = timeout(BURST_GAP, watch.next()).await else {
                return Ok(false);
            };
            taken?;
        }
        let began_at = self.began_at.unwrap_or_else(Instant::now);
        while began_at.elapsed() < GATHER_MAX
            && let Ok(taken) = timeout(BURST_GAP, watch.next()).await
        {
            taken?;
        }
        Ok(true)
    }
}

/// A burst is over once no build has been queued for this long.
const BURST_GAP: Duration = Duration::from_millis(250);
/// The longest delay of a push, which is short because a colleague's Nix may be waiting for one of the builds.
const GATHER_MAX: Duration = Duration::from_secs(2);
