//! Announces that this machine is *paused*: its user wants it to work for other members only if no other can. It also
//! tells the network which members to spare as relays: those that are paused or have a limited upload rate.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::directory::Directory;
use attic_p2p::ids::NodeId;

use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::sys::clock::until_next_second;
use crate::sys::task::blocking;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// When a pause begins or ends, this worker calls `introduce`, which appends a `Presence` record to the log.
pub(super) struct PauseAnnouncer {
    member: Arc<Member>,
    changes: EventSubscription,
    was_paused: bool,
}

impl PauseAnnouncer {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            changes: member.context.events.subscribe(ClusterEvent::OfferChanged),
            was_paused: false,
        }
    }
}

impl Worker for PauseAnnouncer {
    type Error = !;

    fn name(&self) -> &'static str {
        "announcer of pauses"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let is_paused = self.member.context.local.nix_store.switch.is_paused();
        if is_paused != self.was_paused {
            // The new presence record is compared with the last one in the log, so queued records are awaited.
            self.member.context.log.written().await;
            let introduce = |member: &Member| member.records.introduce();
            self.member.blocking(introduce).await;
            self.was_paused = is_paused;
        }
        // The worker polls, because neither the command `nix-store.pause-when` nor a timed pause's end sends an event.
        Ok(until_next_second())
    }

    async fn woken(&mut self) {
        self.changes.next().await;
    }
}

/// The worker that tells the network which members have requested to be spared as relays.
pub(super) struct RelayAvoidanceUpdater {
    context: ClusterContext,
    changes: EventSubscription,
    spared: BTreeSet<NodeId>,
}

impl RelayAvoidanceUpdater {
    pub(super) fn new(context: &ClusterContext) -> Self {
        Self {
            context: context.clone(),
            changes: context.events.subscribe(ClusterEvent::PeersChanged),
            spared: BTreeSet::new(),
        }
    }
}

impl Worker for RelayAvoidanceUpdater {
    type Error = !;

    fn name(&self) -> &'static str {
        "follower of pauses"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let view = self.context.view.clone();
        let spared = blocking(move || spared_relays(&view.directory())).await;
        if spared != self.spared {
            self.context
                .network
                .set_last_resort_relays(spared.clone())
                .await;
            self.spared = spared;
        }
        Ok(UNTIL_WOKEN)
    }

    async fn woken(&mut self) {
        self.changes.next().await;
    }
}

fn spared_relays(directory: &Directory) -> BTreeSet<NodeId> {
    let mut spared = BTreeSet::new();
    for member in directory.members() {
        let presence = directory.presence(member.node);
        if presence.is_some_and(|presence| presence.is_spared_as_relay) {
            spared.insert(member.node);
        }
    }
    spared
}
