//! Tells the network and the address book who the members are.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::member_list::{Member, MemberList};
use tokio::time::{sleep, timeout};

use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::directory::view::DirectoryView;
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::context::ClusterContext;
use crate::sys::task::blocking;

/// Runs until the node leaves or stops.
pub(crate) async fn follow_members(context: ClusterContext, book: Arc<AddressBook>) {
    let mut changes = context.events.subscribe(ClusterEvent::PeersChanged);
    loop {
        let _ = timeout(LOOK_EVERY, changes.next()).await;
        let view = context.view.clone();
        let network = context.network.clone();
        let book = Arc::clone(&book);
        let list = blocking(move || {
            let list = member_list(&view);
            // A newcomer connects before its log arrives.
            book.retain(|node| {
                network.status().peer(node).is_some() || may_be_member(&view, &list, node)
            });
            list
        });
        context.network.set_members(Arc::new(list.await)).await;
        sleep(PAUSE).await;
    }
}

/// Blocks.
pub(crate) fn member_list(view: &DirectoryView) -> MemberList {
    let mut list = MemberList {
        is_complete: view.has_caught_up(),
        ..MemberList::default()
    };
    for certificate in view.members() {
        let is_temporary = view.is_temporary(certificate.node);
        list.members
            .insert(certificate.node, Member { is_temporary });
    }
    list
}

/// Whether `node` is a member, or its log may still arrive. Blocks.
pub(crate) fn may_be_member(view: &DirectoryView, list: &MemberList, node: &NodeId) -> bool {
    if list.members.contains_key(node) {
        return true;
    }
    let directory = view.directory();
    !list.is_complete && directory.seq(*node) == 0 && !directory.is_revoked(*node)
}

/// Neither catching up nor a disconnect sends an event.
const LOOK_EVERY: Duration = Duration::from_secs(15);
/// Lets several changes share a list.
const PAUSE: Duration = Duration::from_millis(100);
