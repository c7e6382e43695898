//! Saves the addresses and names of peers, and retries pending announcements.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::Record;
use tokio::time::{sleep, timeout};

use crate::cluster::files::{ClusterFileError, NAMES, PEERS};
use crate::cluster::{Mesh, apply, log_failure};

pub(super) async fn keep(mesh: Arc<Mesh>) {
    let mut remembered = Vec::new();
    loop {
        // Persist revocations and new addresses immediately. After a restart, a node that was
        // revoked, or killed before it saved its peers' addresses, may have no peers.
        tokio::select! {
            () = mesh.members.revocation_received.notified() => {}
            () = mesh.address_added.notified() => {}
            () = sleep(KEEP_EVERY) => {}
        }
        let now = mesh.remembered();
        let changed = now != remembered;
        remembered.clone_from(&now);
        apply(&mesh, move |mesh| {
            if changed {
                let text: String = now.iter().map(|peer| format!("{peer}\n")).collect();
                let written = mesh.announcer.files.write_list(PEERS, &text);
                written.map_err(ClusterFileError::from)?;
            }
            mesh.members.renew_own()?;
            mesh.announcer.introduce();
            let received = mesh.members.take_new_revocations().into_iter();
            mesh.announcer
                .append(received.map(Record::Revoke).collect());
            mesh.announcer.finish_coming_back()?;
            mesh.announcer.announce_noted()
        })
        .await;
    }
}

/// Saves peers' names soon after they connect, as they may be offline when this node restarts.
pub(super) async fn keep_names(mesh: Arc<Mesh>) {
    loop {
        let _ = timeout(KEEP_EVERY, mesh.name_due.notified()).await;
        for _ in 0..NAME_TRIES {
            // The name arrives shortly after the connection.
            sleep(NAME_PAUSE).await;
            mesh.names.note(&mesh.network.peers());
            if let Some(names) = mesh.names.take_unwritten() {
                let save = move |mesh: &Mesh| mesh.announcer.files.write_list(NAMES, &names);
                log_failure(mesh.blocking(save).await);
            }
        }
    }
}

const KEEP_EVERY: Duration = Duration::from_secs(15);
/// Number and interval of polls for a new peer's name.
const NAME_TRIES: u32 = 10;
const NAME_PAUSE: Duration = Duration::from_millis(200);
