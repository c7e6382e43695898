//! Gathers builds that end faster than they are pushed, so that they share one push.
//!
//! A push runs Nix and syncs several files, which costs more than a tiny build.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::queue::INCOMING;
use crate::unattended::watch::DirWatch;

/// The builds that were queued since a push began.
#[derive(Default)]
pub(super) struct Burst {
    began_at: Option<Instant>,
}

impl Burst {
    /// Takes in builds until the watch fails. Cancel safe.
    pub(super) async fn follow(&mut self, watch: &mut DirWatch) -> io::Error {
        loop {
            if let Err(error) = incoming(watch).await {
                return error;
            }
            self.began_at.get_or_insert_with(Instant::now);
        }
    }

    /// Takes in builds until they pause, or have waited long enough. Returns false at once if none has come.
    pub(super) async fn gather(self, watch: &mut DirWatch) -> io::Result<bool> {
        let Some(began_at) = self.began_at else {
            return Ok(false);
        };
        while began_at.elapsed() < GATHER_MAX
            && let Ok(taken) = timeout(PAUSE, incoming(watch)).await
        {
            taken?;
        }
        Ok(true)
    }
}

/// Returns when a hook has queued paths. Cancel safe.
pub(super) async fn incoming(watch: &mut DirWatch) -> io::Result<()> {
    loop {
        let events = watch.next().await?;
        if events.missed_since.is_some() || events.names.iter().any(|name| name == INCOMING) {
            return Ok(());
        }
    }
}

const PAUSE: Duration = Duration::from_millis(250);
/// A colleague's Nix may be waiting for one of the builds.
const GATHER_MAX: Duration = Duration::from_secs(2);
