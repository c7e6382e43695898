//! Saves the addresses and names of peers and the backup, and keeps this node's certificate and revocations in its log.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cluster::caches::apply::Applier;
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::files::{ClusterFileError, NAMES, PEERS};
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::names::Names;
use crate::cluster::replica::member_records::MemberRecords;
use crate::cluster::replica::share_error::{ShareError, log_failure};
use crate::cluster::replica::writer::Writes;
use crate::sys::clock::unix_now;

pub(crate) async fn persist(
    records: Arc<MemberRecords>,
    applier: Arc<Applier>,
    addresses: Arc<AddressBook>,
) {
    let mut remembered = Vec::new();
    loop {
        // Persist revocations and new addresses immediately. After a restart, a node that was
        // revoked, or killed before it saved its peers' addresses, may have no peers.
        tokio::select! {
            () = records.members.unlogged_added.notified() => {}
            () = addresses.added.notified() => {}
            () = sleep(SAVE_EVERY) => {}
        }
        let now = addresses.remembered();
        let changed = now != remembered;
        remembered.clone_from(&now);
        let saved = records.blocking(move |records| {
            if changed {
                let text: String = now.iter().map(|peer| format!("{peer}\n")).collect();
                let written = records.members.files.write_list(PEERS, &text);
                written.map_err(ClusterFileError::from)?;
            }
            if records.view.is_out_of_touch() {
                records.members.files.note_absence(unix_now())?;
            }
            records.members.renew_own()?;
            records.introduce();
            records
                .writer
                .append(records.members.take_unlogged())
                .detach();
            records.members.update_backup()?;
            Ok::<_, ShareError>(())
        });
        log_failure(saved.await);
        log_failure(applier.blocking(Applier::finish_rejoining).await);
    }
}

/// Saves peers' names soon after they connect, as they may be offline when this node restarts.
pub(crate) async fn save_names(
    records: Arc<MemberRecords>,
    context: ClusterContext,
    names: Arc<Names>,
) {
    let mut new_peers = context.events.subscribe(ClusterEvent::PeerConnected);
    loop {
        let is_new = timeout(SAVE_EVERY, new_peers.next()).await.is_ok();
        if is_new {
            let members = records.blocking(|records| records.view.members()).await;
            names.trim(&members.iter().map(|member| member.node).collect());
        }
        for _ in 0..if is_new { NAME_TRIES } else { 1 } {
            // The name arrives shortly after the connection.
            sleep(NAME_PAUSE).await;
            let peers = context.network.peers();
            names.note(&peers);
            let connected: Vec<_> = peers.iter().map(|peer| peer.node).collect();
            if let Some(text) = names.take_unwritten(&connected) {
                let save =
                    move |records: &MemberRecords| records.members.files.write_list(NAMES, &text);
                log_failure(records.blocking(save).await);
            }
        }
    }
}

const SAVE_EVERY: Duration = Duration::from_secs(15);
/// Number and interval of polls for a new peer's name.
const NAME_TRIES: u32 = 10;
const NAME_PAUSE: Duration = Duration::from_millis(200);
