//! Joins a cluster with a ticket, and reports the progress. A new member first downloads the members' logs. If a local
//! cache has the name of one of the cluster's, the join renames it, or drops it if it is empty.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use attic_node_core::api::admins::TicketRedeemReply;
use attic_node_core::api::advice::allow_writing;
use attic_node_core::api::cluster::JOIN_INCOMPLETE;
use attic_node_core::api::{
    ClusterView, ErrorKind, JoinReply, JoinRequest, PeerState, PeerView, RenamedCache,
    ticket_cluster,
};
use attic_store::CacheName;
use tokio::time::sleep;

use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::input::members::name_of;
use crate::show::cluster::name_or_id;
use crate::ui::Ui;

pub(crate) enum JoinOutcome {
    NewMember(JoinReply),
    /// The node was in the ticket's cluster already, and has asked for the ticket's rights.
    AlreadyMember(Box<ClusterView>, TicketRedeemReply),
}

impl JoinOutcome {
    pub(crate) fn renamed(&self) -> &[RenamedCache] {
        match self {
            Self::NewMember(reply) => &reply.renamed,
            Self::AlreadyMember(_, redeemed) => &redeemed.renamed,
        }
    }

    fn dropped(&self) -> &[CacheName] {
        match self {
            Self::NewMember(reply) => &reply.dropped,
            Self::AlreadyMember(_, redeemed) => &redeemed.dropped,
        }
    }

    fn is_shared(&self, name: &CacheName) -> bool {
        match self {
            Self::NewMember(reply) => reply.caches.iter().any(|cache| cache.name == *name),
            Self::AlreadyMember(cluster, _) => {
                cluster.caches.iter().any(|cache| cache.name == *name)
            }
        }
    }

    /// Fails if the node does not have the cluster's caches yet.
    pub(crate) fn check_complete(&self) -> Result<()> {
        if matches!(self, Self::NewMember(reply) if reply.incomplete) {
            return Err(CliError::Incomplete(JOIN_INCOMPLETE.to_owned()));
        }
        Ok(())
    }
}

/// Joins the ticket's cluster and shows the progress. Waits for as long as the cluster's logs keep arriving.
pub(crate) async fn join(ui: &Ui, client: &Client, request: &JoinRequest) -> Result<JoinOutcome> {
    let joining = ui
        .wait("Joining")
        .follow(join_or_redeem(client, request), || client.progress());
    // Output that is no terminal, such as the log of a CI job, shows no bar and gets a line every few seconds instead.
    let print_lines = async {
        let mut step = String::new();
        loop {
            sleep(LINE_INTERVAL).await;
            match client.progress().await.filter(|at| !at.step.is_empty()) {
                Some(at) if at.total > 0 => ui.note(format_args!(
                    "{}: {} of {} segments",
                    at.step, at.done, at.total
                )),
                Some(at) if at.step != step => {
                    step = at.step;
                    ui.note(&step);
                }
                _ => ui.note("Waiting for a member of the cluster"),
            }
        }
    };
    tokio::select! {
        joined = joining => joined,
        never = print_lines, if !ui.is_terminal() => never,
    }
}

async fn join_or_redeem(client: &Client, request: &JoinRequest) -> Result<JoinOutcome> {
    match client.join(request).await {
        Err(error) if error.is(ErrorKind::InCluster) => {
            let cluster = client.cluster().await?;
            // A node that was revoked, or whose log has forked, must leave before it can join.
            let is_out = cluster.revoked.is_some() || cluster.forked;
            match ticket_cluster(&request.ticket) {
                Ok(requested) if requested != cluster.cluster => {
                    Err(CliError::OtherCluster(cluster.name))
                }
                Ok(_) if !is_out => {
                    let redeemed = client.redeem(request).await?;
                    let cluster = Box::new(client.cluster().await?);
                    Ok(JoinOutcome::AlreadyMember(cluster, redeemed))
                }
                Ok(_) | Err(_) => Err(error.into()),
            }
        }
        joined => Ok(JoinOutcome::NewMember(joined?)),
    }
}

/// Joins for `install`, which sets Nix up itself. Returns false if the node was a member already.
pub(crate) async fn for_install(ui: &Ui, client: &Client, request: &JoinRequest) -> Result<bool> {
    let mut joined = join(ui, client, request).await?;
    joined.check_complete()?;
    if let JoinOutcome::NewMember(reply) = &mut joined {
        // `install` gives Nix the new key, so the user need not be told that an empty cache was replaced.
        reply.dropped.clear();
    }
    show_joined(ui, client, &joined).await;
    watch_peers(ui, client).await?;
    Ok(matches!(joined, JoinOutcome::NewMember(_)))
}

pub(crate) async fn show_joined(ui: &Ui, client: &Client, joined: &JoinOutcome) {
    match joined {
        JoinOutcome::NewMember(reply) => show_admitted(ui, client, reply).await,
        JoinOutcome::AlreadyMember(cluster, redeemed) => show_redeemed(ui, &cluster.name, redeemed),
    }
    for cache in joined.dropped() {
        ui.note(format_args!(
            "Cache \"{cache}\" had no paths; the cluster's cache replaces it, with another key"
        ));
    }
    for cache in joined.renamed() {
        if joined.is_shared(&cache.to) {
            ui.note(format_args!(
                "The cluster's cache \"{}\" is \"{}\" now",
                cache.from, cache.to
            ));
            continue;
        }
        ui.warn(format_args!(
            "your cache \"{}\" is \"{}\" now; the cluster has one of its name",
            cache.from, cache.to
        ));
    }
}

pub(crate) async fn show_admitted(ui: &Ui, client: &Client, reply: &JoinReply) {
    // The join has succeeded even if this request for the member's name fails.
    let peers = client.peers().await.unwrap_or_default();
    let node = reply.admitted_by;
    let by = name_or_id(ui, node, name_of(&peers, node));
    ui.note(format_args!(
        "✅ Joined cluster \"{}\", admitted by {by}",
        reply.name
    ));
    if reply.new_identity {
        ui.note("This node's earlier membership has ended, so it has another id now");
    }
    for cache in &reply.caches {
        if let Some(founded) = &cache.founded_as {
            ui.warn(format_args!(
                "the cluster's cache \"{founded}\" is \"{}\" here; this node has one of its name",
                cache.name
            ));
        }
    }
}

fn show_redeemed(ui: &Ui, name: &str, redeemed: &TicketRedeemReply) {
    let already = format!("This node is in cluster \"{name}\" already");
    match &redeemed.ignored_because {
        None if redeemed.changed => ui.note(format_args!(
            "✅ {already}, and has the rights of this ticket now"
        )),
        None => ui.note(format_args!("✅ {already}")),
        Some(why) => {
            ui.note(already);
            ui.warn(format_args!(
                "it keeps its rights, which differ from this ticket's: {why}"
            ));
            ui.hint(format_args!(
                "an administrator changes them with {}",
                allow_writing("CACHE")
            ));
        }
    }
}

/// Waits until all members are connected, and counts those that stay away. In a large cluster, some members are dialed
/// only when they are needed, so those do not count.
pub(crate) async fn watch_peers(ui: &Ui, client: &Client) -> Result<()> {
    let _waiting = ui.wait_with_notice("Connecting to the other members");
    let started = Instant::now();
    let mut newest = started;
    let mut connected = BTreeSet::new();
    loop {
        let mut peers = client.peers().await?;
        peers.retain(|peer| !matches!(peer.state, PeerState::Left { .. }) && !peer.not_dialed);
        for peer in peers.iter().filter(|peer| is_connected(peer)) {
            if connected.insert(peer.node) {
                newest = Instant::now();
            }
        }
        let all = !peers.is_empty() && peers.iter().all(is_connected);
        let is_stable = all && newest.elapsed() >= DISCOVERY_PAUSE;
        if is_stable || started.elapsed() >= WATCH_MAX {
            let away = peers.iter().filter(|peer| !is_connected(peer)).count();
            if away > 0 || peers.is_empty() {
                ui.note(format_args!(
                    "{} connected, {away} away; `attic-node peers` shows them",
                    connected.len()
                ));
            }
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_connected(peer: &PeerView) -> bool {
    peer.state == PeerState::Connected
}

/// The longest wait for members that are not connected yet.
const WATCH_MAX: Duration = Duration::from_secs(5);

/// Members are discovered through each other, so the list counts as complete only after this long without a new peer.
const DISCOVERY_PAUSE: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LINE_INTERVAL: Duration = Duration::from_secs(3);
