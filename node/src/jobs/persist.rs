//! Saves the addresses and names of peers, and keeps this node's certificate and revocations in its log.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cluster::addresses::AddressBook;
use crate::cluster::announce::{Announcer, log_failure};
use crate::cluster::events::ClusterEvent;
use crate::cluster::files::{ClusterFileError, NAMES, PEERS};
use crate::cluster::names::Names;
use crate::cluster::peers::Peers;

pub(crate) async fn persist(announcer: Arc<Announcer>, addresses: Arc<AddressBook>) {
    let mut remembered = Vec::new();
    loop {
        // Persist revocations and new addresses immediately. After a restart, a node that was
        // revoked, or killed before it saved its peers' addresses, may have no peers.
        tokio::select! {
            () = announcer.members.unlogged_added.notified() => {}
            () = addresses.added.notified() => {}
            () = sleep(SAVE_EVERY) => {}
        }
        let now = addresses.remembered();
        let changed = now != remembered;
        remembered.clone_from(&now);
        announcer
            .apply(move |announcer| {
                if changed {
                    let text: String = now.iter().map(|peer| format!("{peer}\n")).collect();
                    let written = announcer.files.write_list(PEERS, &text);
                    written.map_err(ClusterFileError::from)?;
                }
                announcer.members.renew_own()?;
                announcer.introduce();
                announcer.append(announcer.members.take_unlogged());
                announcer.finish_rejoining()
            })
            .await;
    }
}

/// Saves peers' names soon after they connect, as they may be offline when this node restarts.
pub(crate) async fn save_names(announcer: Arc<Announcer>, peers: Peers, names: Arc<Names>) {
    let mut new_peers = peers.events.subscribe(ClusterEvent::PeerConnected);
    loop {
        let is_new = timeout(SAVE_EVERY, new_peers.next()).await.is_ok();
        for _ in 0..if is_new { NAME_TRIES } else { 1 } {
            // The name arrives shortly after the connection.
            sleep(NAME_PAUSE).await;
            names.note(&peers.network.peers());
            if let Some(text) = names.take_unwritten() {
                let save = move |it: &Announcer| it.files.write_list(NAMES, &text);
                log_failure(announcer.blocking(save).await);
            }
        }
    }
}

const SAVE_EVERY: Duration = Duration::from_secs(15);
/// Number and interval of polls for a new peer's name.
const NAME_TRIES: u32 = 10;
const NAME_PAUSE: Duration = Duration::from_millis(200);
