//! `join`

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use attic_node_core::api::admins::RedeemReply;
use attic_node_core::api::{
    ClusterView, JoinReply, JoinRequest, JoinedCache, PeerState, PeerView, ticket_cluster,
};
use attic_store::cache_name::CacheName;
use serde_json::json;
use tokio::time::sleep;

use crate::args::cluster::JoinArgs;
use crate::client::{Client, ClientError};
use crate::commands::cluster::show_port;
use crate::commands::share;
use crate::commands::up::RunningNode;
use crate::commands::use_cache::report_in_use;
use crate::context::Context;
use crate::doctor;
use crate::exit::{CliError, Result};
use crate::machine::refresh;
use crate::nix_conf::Substituter;
use crate::ticket;
use crate::ui::Ui;

/// Joins with the running node, or starts a node in the foreground and joins with that.
pub(super) async fn run(context: &Context, args: &JoinArgs) -> Result<()> {
    let request = JoinRequest {
        temporary: false,
        ticket: ticket::read(&args.ticket.join(" "))?,
    };
    if args.share.dry_run {
        ticket_cluster(&request.ticket).map_err(CliError::Ticket)?;
        return share::preview(context, args.share);
    }
    let client = context.client()?;
    match join(&client, &request).await {
        Err(CliError::Client(ClientError::NotRunning(_))) if !context.names_endpoint() => {
            start_and_join(context, &request, args).await
        }
        joined => conclude(context, &client, &joined?, args).await,
    }
}

enum Joined {
    Now(JoinReply),
    /// The node was already in the ticket's cluster.
    Before(Box<ClusterView>, RedeemReply),
}

async fn join(client: &Client, request: &JoinRequest) -> Result<Joined> {
    match client.join(request).await {
        Err(error) if error.is("InCluster") => {
            let cluster = client.cluster().await?;
            let is_out = cluster.revoked.is_some() || cluster.forked;
            match ticket_cluster(&request.ticket) {
                Ok(wanted) if wanted != cluster.cluster => {
                    Err(CliError::OtherCluster(cluster.name))
                }
                Ok(_) if !is_out => {
                    let redeemed = match client.redeem(request).await {
                        // A node of an older version has no such route.
                        Err(error) if error.status() == Some(404) => RedeemReply::default(),
                        redeemed => redeemed?,
                    };
                    Ok(Joined::Before(Box::new(client.cluster().await?), redeemed))
                }
                Ok(_) | Err(_) => Err(error.into()),
            }
        }
        joined => Ok(Joined::Now(joined?)),
    }
}

async fn start_and_join(context: &Context, request: &JoinRequest, args: &JoinArgs) -> Result<()> {
    let ui = &context.ui;
    // Do not start a node for a mistyped ticket.
    ticket_cluster(&request.ticket).map_err(CliError::Ticket)?;
    // The key of the cache created on first start is only valid until the cluster's cache replaces
    // it.
    let mut up = RunningNode::start(context).await?;
    up.print_addresses(ui);
    let client = context.client()?;
    let joined = tokio::select! {
        joined = join(&client, request) => joined,
        () = up.signalled() => Err(CliError::Interrupted),
    };
    let shown = match joined {
        Ok(joined) => tokio::select! {
            shown = conclude(context, &client, &joined, args) => shown,
            // The join succeeded, so this is a normal shutdown.
            () = up.signalled() => return up.stop_on_signal(ui).await,
        },
        Err(error) => Err(error),
    };
    match shown {
        Ok(()) => up.until_signalled(ui).await,
        Err(error) => {
            if let Err(unclean) = up.stop().await {
                ui.warn(unclean);
            }
            Err(error)
        }
    }
}

async fn conclude(
    context: &Context,
    client: &Client,
    joined: &Joined,
    args: &JoinArgs,
) -> Result<()> {
    let ui = &context.ui;
    let renamed = match joined {
        Joined::Now(reply) => &reply.renamed[..],
        Joined::Before(..) => &[],
    };
    let caches = match joined {
        Joined::Now(reply) => reply.caches.clone(),
        Joined::Before(cluster, _) => caches_of(client, cluster),
    };
    match joined {
        Joined::Now(reply) if args.json.json => ui.json(reply)?,
        Joined::Before(cluster, redeemed) if args.json.json => ui.json(&json!({
            "cluster": cluster.cluster.to_string(), "name": cluster.name, "caches": caches,
            "renamed": [], "dropped": [], "ticket": redeemed,
        }))?,
        _ => {
            show_progress(ui, client, joined).await?;
        }
    }
    let refreshed = refresh(ui, client, renamed).await;
    if !args.json.json {
        show_caches(ui, client, caches).await?;
    }
    doctor::brief(ui, client, |_| false).await;
    share::decide(context, args.share).await?;
    refreshed
}

/// Joins for `install`, which sets Nix up itself. Returns false if the node was a member already.
pub(super) async fn for_install(ui: &Ui, client: &Client, request: &JoinRequest) -> Result<bool> {
    let joined = join(client, request).await?;
    show_joined(ui, &joined);
    watch_peers(ui, client).await?;
    Ok(matches!(joined, Joined::Now(_)))
}

async fn show_progress(ui: &Ui, client: &Client, joined: &Joined) -> Result<()> {
    show_joined(ui, joined);
    show_port(ui, client).await;
    watch_peers(ui, client).await?;
    if matches!(joined, Joined::Now(reply) if reply.incomplete) {
        ui.warn(
            "still syncing with the cluster; run `attic-node cache list` later to see its \
             caches, and `attic-node use CACHE --print` for a cache's keys",
        );
    }
    Ok(())
}

async fn show_caches(ui: &Ui, client: &Client, caches: Vec<JoinedCache>) -> Result<()> {
    if caches.is_empty() {
        ui.note("The cluster has no cache that this node may read");
        return Ok(());
    }
    let substituters = caches.into_iter().map(substituter).collect();
    let in_use = report_in_use(ui, client, &substituters).await?;
    let unused = substituters.keys().filter(|name| !in_use.contains(name));
    let unused: Vec<&str> = unused.map(CacheName::as_str).collect();
    if let Some(first) = unused.first() {
        ui.note(format_args!(
            "Nix uses {} with these lines in its nix.conf; `attic-node use {first}` adds them to yours:",
            unused.join(", ")
        ));
    }
    let (urls, keys): (Vec<_>, Vec<_>) = substituters
        .into_values()
        .map(|cache| (cache.url, cache.public_keys))
        .unzip();
    let all = Substituter {
        url: urls.join(" "),
        public_keys: keys.concat(),
    };
    ui.text(&all.nix_conf_lines())
}

fn show_joined(ui: &Ui, joined: &Joined) {
    let reply = match joined {
        Joined::Now(reply) => reply,
        Joined::Before(cluster, redeemed) => return show_redeemed(ui, &cluster.name, redeemed),
    };
    ui.note(format_args!(
        "✅ Joined cluster \"{}\", admitted by {}",
        reply.name, reply.admitted_by
    ));
    if reply.new_identity {
        ui.note("This node was revoked permanently: it has another id now");
    }
    for cache in &reply.dropped {
        ui.note(format_args!(
            "Cache \"{cache}\" had no paths; the cluster's cache replaces it, with another key"
        ));
    }
    for cache in &reply.renamed {
        ui.warn(format_args!(
            "your cache \"{}\" is \"{}\" now; the cluster has one of its name",
            cache.from, cache.to
        ));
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

fn show_redeemed(ui: &Ui, name: &str, redeemed: &RedeemReply) {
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
            ui.hint("an administrator changes them with: attic-node member set NODE --write CACHE");
        }
    }
}

/// The cluster's caches in the form of a join reply.
fn caches_of(client: &Client, cluster: &ClusterView) -> Vec<JoinedCache> {
    let caches = cluster.caches.iter().filter_map(|cache| {
        let mut keys = cache.public_keys.iter().cloned();
        Some(JoinedCache {
            name: cache.name.clone(),
            founded_as: cache.founded_as.clone(),
            public_key: keys.next()?,
            old_public_keys: keys.collect(),
            substituter: client.endpoint().cache_url(&cache.name)?,
        })
    });
    caches.collect()
}

/// A cache's substituter with all its valid keys.
fn substituter(cache: JoinedCache) -> (CacheName, Substituter) {
    let mut public_keys = vec![cache.public_key];
    public_keys.extend(cache.old_public_keys);
    let url = cache.substituter;
    (cache.name, Substituter { url, public_keys })
}

/// Prints peers as they connect, until all are connected or the wait times out.
async fn watch_peers(ui: &Ui, client: &Client) -> Result<()> {
    let started = Instant::now();
    let mut newest = started;
    let mut connected = BTreeSet::new();
    loop {
        let mut peers = client.peers().await?;
        peers.retain(|peer| !matches!(peer.state, PeerState::Left { .. }));
        for peer in peers.iter().filter(|peer| is_connected(peer)) {
            if connected.insert(peer.node) {
                newest = Instant::now();
                let address = peer.address.as_deref().unwrap_or("unknown address");
                ui.note(format_args!("🔗 {} at {address}", display_name(peer)));
            }
        }
        let all = !peers.is_empty() && peers.iter().all(is_connected);
        let settled = all && newest.elapsed() >= QUIET;
        if settled || started.elapsed() >= WATCH_MAX {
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

fn display_name(peer: &PeerView) -> String {
    match &peer.name {
        Some(name) => format!("{name} ({})", peer.node),
        None => peer.node.to_string(),
    }
}

/// Maximum wait for unreachable peers.
const WATCH_MAX: Duration = Duration::from_secs(5);
/// Members are discovered through each other, so the list only counts as complete after this long
/// without a new peer.
const QUIET: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
