//! Saves the membership state that would otherwise be lost in a restart, such as the addresses and names of peers.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use tokio::time::sleep;

use crate::cluster::files::{ClusterFileError, NAMES, PEERS};
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::sys::clock::unix_now;
use crate::sys::file::FileError;
use crate::sys::worker::Worker;

/// The worker that saves peers' addresses to a file, and keeps this node's membership current with [`update_records`].
pub(super) struct MembershipUpkeepWorker {
    member: Arc<Member>,
    saved: Vec<Multiaddr>,
    has_begun: bool,
}

impl MembershipUpkeepWorker {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            saved: Vec::new(),
            has_begun: false,
        }
    }

    async fn save_addresses(&mut self) -> Result<(), ClusterFileError> {
        let addresses = self.member.addresses.remembered();
        if addresses != self.saved {
            let text: String = addresses.iter().map(|peer| format!("{peer}\n")).collect();
            let save = move |member: &Member| member.context.members.files.write_text(PEERS, &text);
            self.member.blocking(save).await?;
            self.saved = addresses;
        }
        Ok(())
    }
}

impl Worker for MembershipUpkeepWorker {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "saver of the membership"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        // The first step is skipped: no peer is connected yet, which `update_records` could take for a long absence.
        if !std::mem::replace(&mut self.has_begun, true) {
            return Ok(SAVE_EVERY);
        }
        let saved = self.save_addresses().await;
        let updated = self.member.blocking(update_records).await;
        saved?;
        updated?;
        Ok(SAVE_EVERY)
    }

    /// New addresses and unlogged records are saved at once, because a restart could lose them for good: a node without
    /// addresses, or one that has just been revoked, may reach no peer from which to learn them again.
    async fn woken(&mut self) {
        tokio::select! {
            () = self.member.context.members.unlogged_added.notified() => {}
            () = self.member.addresses.added.notified() => {}
        }
    }
}

/// Renews this node's certificate when due, and publishes it and a periodic sign of life in its log (`introduce`). It
/// then appends the unlogged records: revocations learnt and rights granted in handshakes, so far only in memory. On a
/// node that has the cluster key, it also refreshes that key's backup file.
fn update_records(member: &Member) -> Result<(), LogChangeError> {
    // The cluster forgets removals of paths after a while. A node that was offline for longer must not announce its old
    // paths again, which could bring removed ones back. The absence is saved so that this still holds after a restart.
    if member.context.view.may_have_missed_removals() {
        member.context.members.files.record_absence(unix_now())?;
    }
    member.context.members.renew_own_if_due()?;
    member.records.introduce();
    let unlogged = member.context.members.take_unlogged();
    member.context.log.append(unlogged).detach();
    Ok(member.context.members.update_backup()?)
}

/// The worker that saves peers' names soon after they connect, as they may be offline when this node restarts.
pub(super) struct PeerNameSaver {
    member: Arc<Member>,
    new_peers: EventSubscription,
    /// The number of remaining quick polls. A peer's name arrives a little after it connects, so this worker polls.
    tries_left: u32,
    /// The new text of the file, kept for a retry if the write fails, since `take_unwritten` returns it only once.
    unsaved: Option<String>,
}

impl PeerNameSaver {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            new_peers: member.context.events.subscribe(ClusterEvent::PeerConnected),
            tries_left: 0,
            unsaved: None,
        }
    }
}

impl Worker for PeerNameSaver {
    type Error = FileError;

    fn name(&self) -> &'static str {
        "saver of names"
    }

    async fn step(&mut self) -> Result<Duration, FileError> {
        if self.tries_left == NAME_TRIES {
            // A peer has just connected, so the names of long-gone members are dropped, which bounds the file.
            let members = self.member.blocking(|member| member.context.view.members());
            let nodes = members.await.iter().map(|member| member.node).collect();
            self.member.names.trim(&nodes);
        }
        self.tries_left = self.tries_left.saturating_sub(1);
        sleep(NAME_PAUSE).await;
        let peers = self.member.context.network.peers();
        self.member.names.record_peers(&peers);
        let connected: Vec<_> = peers.iter().map(|peer| peer.node).collect();
        let unwritten = self.member.names.take_unwritten(&connected);
        self.unsaved = unwritten.or(self.unsaved.take());
        if let Some(text) = self.unsaved.clone() {
            let save = move |member: &Member| member.context.members.files.write_text(NAMES, &text);
            self.member.blocking(save).await?;
            self.unsaved = None;
        }
        Ok(if self.tries_left > 0 {
            Duration::ZERO
        } else {
            SAVE_EVERY
        })
    }

    async fn woken(&mut self) {
        self.new_peers.next().await;
        self.tries_left = NAME_TRIES;
    }
}

const SAVE_EVERY: Duration = Duration::from_secs(15);
/// The number of polls for a new peer's name, which are [`NAME_PAUSE`] apart.
const NAME_TRIES: u32 = 10;
const NAME_PAUSE: Duration = Duration::from_millis(200);
