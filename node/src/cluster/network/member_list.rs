//! Derives the list of members from the directory, and passes it to the network, which decides from it whom to dial.

use std::env;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::ids::NodeId;
use attic_p2p::member_list::{ListedMember, MemberList, MeshLimits};
use attic_p2p::membership::Role;
use attic_p2p::record::{CopyPolicy, MemberContact};
use tokio::time::sleep;

use crate::cluster::context::ClusterContext;
use crate::cluster::network::addresses::{AddressBook, AddressScope};
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::directory::view::DirectoryView;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// The background worker that updates the network's member list, and removes former members from the address book.
pub(crate) struct MemberListUpdater {
    context: ClusterContext,
    book: Arc<AddressBook>,
    changes: EventSubscription,
}

impl MemberListUpdater {
    pub(crate) fn new(context: &ClusterContext, book: &Arc<AddressBook>) -> Self {
        Self {
            context: context.clone(),
            book: Arc::clone(book),
            changes: context.events.subscribe(ClusterEvent::PeersChanged),
        }
    }
}

impl Worker for MemberListUpdater {
    type Error = !;

    fn name(&self) -> &'static str {
        "follower of members"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let ClusterContext { view, network, .. } = self.context.clone();
        let book = Arc::clone(&self.book);
        let list = blocking(move || {
            let list = member_list(&view);
            // Connected peers are kept too, because a newcomer connects before its log arrives.
            book.retain(|node| {
                network.status().peer(node).is_some() || may_be_member(&view, &list, node)
            });
            list
        });
        self.context.network.set_members(Arc::new(list.await)).await;
        sleep(DEBOUNCE).await;
        Ok(POLL_INTERVAL)
    }

    async fn woken(&mut self) {
        self.changes.next().await;
    }
}

/// Builds the list, with the traits for which a member is worth a connection: it relays (`hub`), is a keeper, copies
/// every path, or could take over this node's paths, because it has all of this node's rights and stores more than its
/// own pushes. A temporary member is a CI job. Blocks.
pub(crate) fn member_list(view: &DirectoryView) -> MemberList {
    let mut list = MemberList {
        is_complete: view.has_caught_up(),
        limits: peer_limits(),
        ..MemberList::default()
    };
    let own = view.member(view.me);
    let is_routed = |address: &Multiaddr| AddressScope::of(address) == AddressScope::Routed;
    // Loopback addresses are of use only in a cluster on one machine.
    let is_on_one_host = view
        .directory()
        .contact(view.me)
        .is_some_and(|own| !own.addresses.is_empty() && !own.addresses.iter().any(is_routed));
    for certificate in view.members() {
        let node = certificate.node;
        let is_temporary = view.is_temporary(node);
        let directory = view.directory();
        let MemberContact {
            mut addresses, hub, ..
        } = directory.contact(node).cloned().unwrap_or_default();
        addresses.retain(|address| is_on_one_host || is_routed(address));
        let policy = directory.presence(node).map(|presence| presence.policy);
        let has_own_rights = own.as_ref().is_some_and(|own| {
            certificate.scopes.covers_all() || own.scopes.is_within(&certificate.scopes)
        });
        let member = ListedMember {
            is_temporary,
            addresses,
            hub,
            is_keeper: certificate.role == Role::Keeper,
            keeps_all: policy == Some(CopyPolicy::All),
            may_take_over: has_own_rights && policy != Some(CopyPolicy::Own),
        };
        list.members.insert(node, member);
    }
    list
}

/// Returns the connection limits. In tests, an environment variable lowers them, so five members are a large cluster.
pub(crate) fn peer_limits() -> MeshLimits {
    if cfg!(feature = "testing") && env::var_os("ATTIC_NODE_TEST_FEW_PEERS").is_some() {
        return MeshLimits {
            full_mesh: 4,
            persistent: 1,
            linger: Duration::from_secs(3),
        };
    }
    MeshLimits::default()
}

/// Returns whether `node` is a member, or may be one: this node is still fetching logs, and has none of it yet. Blocks.
pub(crate) fn may_be_member(view: &DirectoryView, list: &MemberList, node: &NodeId) -> bool {
    if list.members.contains_key(node) {
        return true;
    }
    let directory = view.directory();
    !list.is_complete && directory.seq(*node) == 0 && !directory.is_revoked(*node)
}

/// The list is also rebuilt at this interval, because no event reports a disconnect, or that all logs are fetched.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// This pause lets one rebuild of the list cover several changes.
const DEBOUNCE: Duration = Duration::from_millis(100);
