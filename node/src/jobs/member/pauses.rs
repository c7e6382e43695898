//! Tells the members when this machine is paused, and the network which relays to spare.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::directory::Directory;
use attic_p2p::ids::NodeId;
use tokio::time::timeout;

use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::replica::member_records::MemberRecords;
use crate::cluster::replica::writer::Writes;
use crate::sys::clock::until_next_second;
use crate::sys::task::blocking;

pub(super) async fn announce_pauses(records: Arc<MemberRecords>, context: ClusterContext) {
    let mut changes = context.events.subscribe(ClusterEvent::OfferChanged);
    let mut was_paused = false;
    loop {
        let is_paused = context.local.nix_store.switch.is_paused();
        if is_paused != was_paused {
            // The new sign of life is compared with the last one in the log.
            records.writer.written().await;
            records.blocking(MemberRecords::introduce).await;
            was_paused = is_paused;
        }
        // Neither the hook nor the end of a timed pause sends an event.
        let _ = timeout(until_next_second(), changes.next()).await;
    }
}

pub(super) async fn spare_relays(context: ClusterContext) {
    let mut changes = context.events.subscribe(ClusterEvent::PeersChanged);
    let mut reported = BTreeSet::new();
    loop {
        let view = context.view.clone();
        let spared = blocking(move || view.with_directory(spared_relays)).await;
        if spared != reported {
            context.network.spare_relays(spared.clone()).await;
            reported = spared;
        }
        changes.next().await;
    }
}

fn spared_relays(directory: &Directory) -> BTreeSet<NodeId> {
    let mut spared = BTreeSet::new();
    for member in directory.members() {
        if directory
            .presence(member.node)
            .is_some_and(|presence| presence.is_spared_as_relay)
        {
            spared.insert(member.node);
        }
    }
    spared
}
