//! Saves the addresses and names of peers, and retries pending announcements.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::Record;
use tokio::time::{sleep, timeout};

use crate::cluster::{Mesh, apply};

/// Runs periodic maintenance.
pub(super) async fn keep(mesh: Arc<Mesh>) {
    let mut remembered = Vec::new();
    loop {
        // Persist revocations and new addresses immediately. After a restart, a node that was
        // revoked, or killed before it saved its peers' addresses, may have no peers.
        let news = async {
            tokio::select! {
                () = mesh.members.learnt_news.notified() => {}
                () = mesh.address_added.notified() => {}
            }
        };
        let _ = timeout(KEEP_EVERY, news).await;
        let now = mesh.remembered();
        let changed = now != remembered;
        remembered.clone_from(&now);
        apply(&mesh, move |mesh| {
            if changed {
                mesh.announcer.files.write_peers(&now)?;
            }
            mesh.members.renew_own()?;
            mesh.announcer.introduce();
            let learnt = mesh.members.take_new_revocations();
            if !learnt.is_empty() {
                mesh.announcer
                    .append(learnt.into_iter().map(Record::Revoke).collect());
            }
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
                apply(&mesh, move |mesh| {
                    Ok(mesh.announcer.files.write_names(&names)?)
                })
                .await;
            }
        }
    }
}

const KEEP_EVERY: Duration = Duration::from_secs(15);
/// Number and interval of polls for a new peer's name.
const NAME_TRIES: u32 = 10;
const NAME_PAUSE: Duration = Duration::from_millis(200);
