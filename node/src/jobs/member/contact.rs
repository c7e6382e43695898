//! Publishes this node's name and addresses (its *contact*) in its log. Contacts are needed only in a cluster of more
//! than `full_mesh` members, which no longer all stay connected but dial each other on demand. Publishing starts at
//! half that size, so that the contacts are known by then. Until then only the name is published, so that a restored
//! machine can tell which members to revoke.

use std::time::Duration;

use attic_p2p::record::{MemberContact, Record};
use tokio::time::sleep;

use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::network::addresses::own_contact;
use crate::cluster::network::member_list::peer_limits;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::sys::worker::Worker;

/// The worker that appends a new contact record whenever this node's contact has changed.
pub(super) struct ContactAnnouncer {
    context: ClusterContext,
    changes: EventSubscription,
}

impl ContactAnnouncer {
    pub(super) fn new(context: &ClusterContext) -> Self {
        Self {
            context: context.clone(),
            changes: context.events.subscribe(ClusterEvent::PeersChanged),
        }
    }
}

impl Worker for ContactAnnouncer {
    type Error = !;

    fn name(&self) -> &'static str {
        "announcer of addresses"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let context = self.context.clone();
        let has_written = self.context.log.blocking(move |log| {
            let Some(record) = due_contact(&context) else {
                return false;
            };
            log.append(vec![record]).detach();
            true
        });
        // The next step compares with the contact in the log, so this record must be there first.
        if has_written.await {
            self.context.log.written().await;
        }
        sleep(DEBOUNCE).await;
        Ok(POLL_INTERVAL)
    }

    /// A change of peers wakes the worker, because a node that moves to another network reconnects.
    async fn woken(&mut self) {
        self.changes.next().await;
    }
}

/// Returns the record to append, if this node's contact is needed and differs from the one in its log. Blocks.
fn due_contact(context: &ClusterContext) -> Option<Record> {
    let view = &context.view;
    let last = view.directory().contact(view.me).cloned();
    let needs_addresses = last.as_ref().is_some_and(|last| !last.addresses.is_empty())
        || view.members().len() > peer_limits().full_mesh / 2;
    let is_useful = needs_addresses || !context.is_ci_job;
    let may_write =
        view.is_writable() && !view.is_excluded(view.me) && view.left_at(view.me).is_none();
    // A revoked or departed node must not write. One without peers may be between two networks, with stale addresses.
    if !is_useful || !may_write || context.network.status().peers.is_empty() {
        return None;
    }
    let mut contact = own_contact(context);
    if !needs_addresses {
        contact = MemberContact::new(&contact.agent, [], None);
    }
    (last.as_ref() != Some(&contact)).then_some(Record::Contact(contact))
}

const POLL_INTERVAL: Duration = Duration::from_secs(15);
const DEBOUNCE: Duration = Duration::from_secs(1);
