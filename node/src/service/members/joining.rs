//! Joins a cluster with a ticket: gets admitted by a member, stores the credentials, and starts the membership. The
//! first sync then fetches the cluster's state.

use std::sync::Arc;

use attic_p2p::Multiaddr;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::ticket::{Ticket, TicketKind};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use crate::api::ErrorKind;
use crate::api::cluster::{JoinReply, JoinRequest, JoinedCache};
use crate::api::failure::Failure;
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFiles;
use crate::cluster::membership::join::{
    AdmissionGrant, JoinError, LISTEN_FOR, await_admission, public_url, request_admission,
};
use crate::cluster::network::addresses::{is_likely_public, outside_address};
use crate::cluster::network::port;
use crate::cluster::network::web::web_connector;
use crate::cluster::start::{StartReason, listen_addresses};
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::cluster::join_state::CacheNameChanges;
use crate::service::errors::ticket_failure;
use crate::service::members::first_sync;
use crate::service::members::former_id::renew_id;
use crate::service::members::membership::start;
use crate::sys::log::chain;
use crate::sys::task::{blocking, joined, spawn};

/// Joins the ticket's cluster, and waits for its caches. If the request names caches, it needs only their keys.
pub(crate) async fn join(
    services: &Arc<Services>,
    request: &JoinRequest,
) -> Result<JoinReply, Failure> {
    let ticket = request.ticket.trim().parse().map_err(ticket_failure)?;
    services.membership.end_join_waits();
    let JoinedCluster {
        cluster,
        admitted_by,
        new_identity,
    } = enter_or_wait(services, &ticket, request.temporary, |_| {}).await?;
    if let Some(cache) = &request.cache {
        let mut caches = request.pull.clone();
        caches.push(cache.clone());
        cluster.only_caches.get_or_init(|| caches);
    }
    let changes = first_sync::wait(services, &cluster).await?;
    let incomplete = changes.is_none();
    let CacheNameChanges { renamed, dropped } = changes.unwrap_or_default();
    Ok(JoinReply {
        cluster: cluster.id,
        name: cluster.name.clone(),
        admitted_by,
        caches: joined_caches(services, &cluster.context),
        renamed,
        dropped,
        new_identity,
        incomplete,
    })
}

/// The result of an admission. The cluster is running, but its first sync may not have finished.
pub(crate) struct JoinedCluster {
    pub(crate) cluster: Arc<Cluster>,
    admitted_by: NodeId,
    new_identity: bool,
}

/// A wait for a member to dial this node at `listen`. A later command or the shutdown cancels it through `ended`.
pub(crate) struct InboundDialWait {
    listen: Vec<Multiaddr>,
    ended: CancellationToken,
}

/// Like [`enter`]. If no member is reached and members could dial this machine, it waits for one to do so, except in a
/// CI job. Before that, `on_wait` gets the message with which the wait would fail.
pub(crate) async fn enter_or_wait(
    services: &Arc<Services>,
    ticket: &Ticket,
    is_temporary: bool,
    on_wait: impl FnOnce(&str),
) -> Result<JoinedCluster, Failure> {
    let ended = services.membership.join_waits.lock().clone();
    let lock = || Arc::clone(&services.membership.change).lock_owned();
    let mut unreached = match enter(services, lock().await, ticket, is_temporary, None).await {
        Err(failure) if failure.kind == ErrorKind::NobodyReached => failure,
        entered => return entered,
    };
    // No member was reached. The message gets the advice that fits this kind of ticket.
    let (needed, dialer) = match ticket.kind() {
        TicketKind::Open(_) => (NEEDS_PUBLIC_MEMBER, "a member"),
        TicketKind::Counted(_) => (NEEDS_OPEN_TICKET, "the node that printed the ticket"),
    };
    let has_url = ticket.addresses().iter().any(|at| public_url(at).is_some());
    let needed = if has_url {
        NEEDS_WEBSOCKETS
    } else if has_public_address(ticket) {
        NEEDS_OPEN_PORT
    } else {
        needed
    };
    unreached.message += &format!(". Check that {dialer} is on. {needed}");
    if !has_url {
        unreached.message += &format!(". {BY_PUBLIC_URL}");
    }
    if is_temporary || has_public_address(ticket) {
        unreached.message += &format!(". {BY_ENDPOINT}");
    }
    if is_temporary {
        return Err(unreached);
    }
    let local = Arc::clone(&services.local);
    let listen = blocking(move || port::choose_listen_address(&local)).await?;
    let Some(address) = outside_address(&services.local.config.cluster, listen) else {
        return Err(unreached);
    };
    let hint = format!("add \"{address}\" to `mesh.bootstrap` on {dialer}, and restart it");
    unreached.message +=
        &format!(". Or let the cluster connect to this machine while it joins: {hint}");
    on_wait(&unreached.message);
    let _step = services.membership.progress.begin(format!(
        "No member answers. Waiting {} s for one to connect: {hint}",
        LISTEN_FOR.as_secs()
    ));
    let listen = listen.map(listen_addresses).unwrap_or_default();
    let wait = InboundDialWait { listen, ended };
    match enter(services, lock().await, ticket, is_temporary, Some(&wait)).await {
        Err(failure) if failure.kind == ErrorKind::NobodyReached => Err(unreached),
        entered => entered,
    }
}

/// Whether the ticket names a public address, in which case another ticket would not help.
fn has_public_address(ticket: &Ticket) -> bool {
    let mut addresses = ticket.addresses().iter();
    addresses.any(|address| {
        let parsed = address.multiaddr().parse();
        parsed.is_ok_and(|address| is_likely_public(&address))
    })
}

/// Makes this node a member, holding the `membership` lock throughout. Its [`first_sync`] goes on in the background.
pub(crate) async fn enter(
    services: &Arc<Services>,
    membership: OwnedMutexGuard<()>,
    ticket: &Ticket,
    is_temporary: bool,
    wait: Option<&InboundDialWait>,
) -> Result<JoinedCluster, Failure> {
    if let Some(cluster) = services.cluster.get() {
        let message = if cluster.id == ticket.genesis().cluster_id() {
            "this node is in this cluster already"
        } else {
            "this node is in another cluster: leave it first"
        };
        return Err(Failure::new(ErrorKind::InCluster, message));
    }
    let files = ClusterFiles::new(&services.local.data);
    let cluster_id = ticket.genesis().cluster_id();
    // The lock moves along, so that no other join reads the id meanwhile if this future is dropped.
    let renewing =
        services.blocking(move |services| (renew_id(&services.local, cluster_id), membership));
    let (renewed, membership) = renewing.await;
    let is_renewed = renewed?;
    let mut identity = services.local.identity();
    let mut admitted = get_admitted(services, &identity, ticket, wait).await;
    let is_revoked = matches!(
        &admitted,
        Err(JoinError::Refused(AdmissionRefusal::Revoked))
    );
    if is_revoked {
        // A key that was revoked, or whose log was dropped, is refused for ever. The ticket can admit a new one.
        identity = Identity::generate();
        admitted = get_admitted(services, &identity, ticket, wait).await;
    }
    let admitted = admitted.map_err(join_failure)?;
    let AdmissionGrant {
        credentials,
        admitted_by,
        addresses,
    } = admitted;
    let services = Arc::clone(services);
    // Spawned, so it finishes even if the client disconnects.
    let starting = spawn(async move {
        let _membership = membership;
        let stored = services.blocking(move |services| -> Result<_, Failure> {
            if is_revoked {
                let replaced = services.local.replace_identity(identity);
                replaced.map_err(Failure::internal)?;
            }
            files.join(&credentials, &addresses)?;
            if is_temporary {
                files.mark_temporary()?;
            }
            // If this node was a member before, it gets back the keys of the caches that it owned.
            files.restore_owned_keys(cluster_id)?;
            Ok((credentials, StartReason::Joining(addresses)))
        });
        let (credentials, reason) = stored.await?;
        start(&services, credentials, reason).await
    });
    Ok(JoinedCluster {
        cluster: joined(starting.await)?,
        admitted_by,
        new_identity: is_renewed || is_revoked,
    })
}

async fn get_admitted(
    services: &Services,
    identity: &Identity,
    ticket: &Ticket,
    wait: Option<&InboundDialWait>,
) -> Result<AdmissionGrant, JoinError> {
    let files = ClusterFiles::new(&services.local.data);
    let web = web_connector(&services.local.config);
    let Some(wait) = wait else {
        return request_admission(identity, &files, ticket, &web).await;
    };
    await_admission(identity, &files, ticket, &web, &wait.listen, &wait.ended).await
}

fn joined_caches(services: &Services, context: &ClusterContext) -> Vec<JoinedCache> {
    let known = context.view.caches();
    let mut shared = services.local.caches.shared();
    shared.retain(|cache| known.iter().any(|(id, ..)| *id == cache.id));
    let joined = shared.iter().map(|cache| {
        // For a cache this node owns, local settings may be newer than the cluster's.
        let view = cache.view();
        JoinedCache {
            name: cache.name.clone(),
            founded_as: cache.settings.founded_as.clone(),
            public_key: view.public_key,
            old_public_keys: view.old_public_keys,
            substituter: services.substituter(&cache.name),
        }
    });
    joined.collect()
}

fn join_failure(error: JoinError) -> Failure {
    match error {
        JoinError::Ticket(error) => ticket_failure(error),
        JoinError::Refused(why @ AdmissionRefusal::TicketExpired { .. }) => {
            Failure::new(ErrorKind::TicketExpired, why)
        }
        JoinError::Refused(why @ AdmissionRefusal::TicketUsedUp) => {
            Failure::new(ErrorKind::TicketUsedUp, why)
        }
        JoinError::Refused(refusal @ AdmissionRefusal::Revoked) => {
            Failure::new(ErrorKind::Revoked, refusal)
        }
        JoinError::Refused(_) | JoinError::UnknownRefusal(_) | JoinError::DialedByOther => {
            Failure::new(ErrorKind::NotAdmitted, error)
        }
        JoinError::Unreachable(_) | JoinError::NotDialed => {
            Failure::new(ErrorKind::NobodyReached, error)
        }
        JoinError::Network(_) => Failure::new(ErrorKind::Internal, chain(&error)),
    }
}

const NEEDS_OPEN_TICKET: &str = "Only the node that printed this ticket admits with it. From another \
    network, use a ticket from `sudo attic-node invite --open`, or from an administrator within reach";
const NEEDS_PUBLIC_MEMBER: &str = "From another network, use a ticket that was printed after a member \
    with a public address had joined";
const NEEDS_OPEN_PORT: &str = "The ticket names a public address. Check that this machine is online, \
    and that no firewall blocks its TCP port, by default 7746";
const NEEDS_WEBSOCKETS: &str = "The ticket names a URL. Check that this system trusts its certificate, and that \
    the node's `pull-through.proxy` names the network's web proxy, if any. Run `sudo attic-node doctor` on the member with this URL";
const BY_PUBLIC_URL: &str = "Where only https gets through, the ticket must name a member's `http.public-url`: \
    print it on that member, or with `--open` on any administrator";
const BY_ENDPOINT: &str = "To use a cache without joining, set ATTIC_NODE_ENDPOINT to a member's \
    URL, and ATTIC_NODE_TOKEN to a token from `sudo attic-node token create`";
