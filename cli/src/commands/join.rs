//! `join`: makes the node a member of a cluster, and shows how to use its caches. A keyless ticket grants no signing
//! key, which sharing local builds would need.

use attic_node_core::api::cluster::is_ticket_keyless;
use attic_node_core::api::sharing::KEYLESS_BUILDS;
use attic_node_core::api::{ClusterView, JoinRequest, JoinedCache, ticket_cluster};
use attic_store::cache_name::CacheName;
use serde_json::json;

use crate::args::cluster::JoinArgs;
use crate::client::{Client, ClientError};
use crate::context::Context;
use crate::doctor;
use crate::doctor::in_use::report_in_use;
use crate::exit::{CliError, Result};
use crate::input::ticket;
use crate::machine::refresh;
use crate::nix_conf::Substituter;
use crate::path_filter::FilterArgs;
use crate::running_node::RunningNode;
use crate::show::cluster::show_port;
use crate::steps::joining::{JoinOutcome, join, show_joined, watch_peers};
use crate::steps::sharing;
use crate::ui::Ui;

/// Joins with the running node, or starts a node in the foreground and joins with that.
pub(super) async fn run(mut context: Context, args: &JoinArgs) -> Result<()> {
    let listen = args.listen.clone().map(|listen| ("http.listen", listen));
    context.sources.flags.extend(listen);
    let context = &context;
    let request = JoinRequest {
        ticket: ticket::read(&args.ticket.join(" "))?,
        ..JoinRequest::default()
    };
    if args.share.share_builds == Some(true) && is_ticket_keyless(&request.ticket) {
        let message = format!("nothing was changed, since {KEYLESS_BUILDS}");
        return Err(CliError::Incomplete(message));
    }
    if args.share.dry_run {
        ticket_cluster(&request.ticket).map_err(CliError::Ticket)?;
        return sharing::preview(context, args.share, None, &FilterArgs::default());
    }
    let client = context.client()?;
    match join(&context.ui, &client, &request).await {
        Err(CliError::Client(ClientError::NotRunning(_))) if !context.has_named_endpoint() => {
            start_and_join(context, &request, args).await
        }
        joined => {
            let joined = joined?;
            if args.listen.is_some() {
                context.ui.warn(format_args!(
                    "--listen has no effect, since the node runs already, at {}",
                    client.endpoint()
                ));
            }
            finish_join(context, &client, &joined, args).await
        }
    }
}

async fn start_and_join(context: &Context, request: &JoinRequest, args: &JoinArgs) -> Result<()> {
    let ui = &context.ui;
    // Do not start a node for a mistyped ticket.
    ticket_cluster(&request.ticket).map_err(CliError::Ticket)?;
    // Only the addresses are printed: the key of a new node's own cache is about to be replaced by the cluster's.
    let mut node = RunningNode::start(context).await?;
    node.print_addresses(ui);
    let client = context.client()?;
    let mut joined = tokio::select! {
        joined = join(ui, &client, request) => joined,
        () = node.wait_for_signal() => Err(CliError::Interrupted),
    };
    if let Ok(JoinOutcome::NewMember(reply)) = &mut joined
        && node.is_first_start()
        && !args.json.json
    {
        // `dropped` lists the empty local caches that the cluster's have replaced. This start has only just made them.
        reply.dropped.clear();
    }
    let shown = match joined {
        Ok(joined) => tokio::select! {
            shown = finish_join(context, &client, &joined, args) => shown,
            // The join succeeded, so this is a normal shutdown.
            () = node.wait_for_signal() => return node.stop_on_signal(ui).await,
        },
        Err(error) => Err(error),
    };
    match shown {
        Ok(()) => node.run_until_signal(ui).await,
        Err(error) => {
            if let Err(unclean) = node.stop().await {
                ui.warn(unclean);
            }
            Err(error)
        }
    }
}

/// Reports the join, updates the keys in nix.conf, checks the setup, and asks about sharing the Nix store.
async fn finish_join(
    context: &Context,
    client: &Client,
    joined: &JoinOutcome,
    args: &JoinArgs,
) -> Result<()> {
    let ui = &context.ui;
    let caches = match joined {
        JoinOutcome::NewMember(reply) => reply.caches.clone(),
        JoinOutcome::AlreadyMember(cluster, _) => caches_of(client, cluster),
    };
    match joined {
        JoinOutcome::NewMember(reply) if args.json.json => ui.json(reply)?,
        // For an existing member, `redeemed` says what the ticket has changed.
        JoinOutcome::AlreadyMember(cluster, redeemed) if args.json.json => ui.json(&json!({
            "cluster": cluster.cluster.to_string(), "name": cluster.name, "caches": caches,
            "renamed": redeemed.renamed, "dropped": redeemed.dropped, "ticket": redeemed,
        }))?,
        _ => {}
    }
    joined.check_complete()?;
    if !args.json.json {
        show_progress(ui, client, joined).await?;
    }
    let refreshed = refresh(ui, client, joined.renamed()).await;
    if !args.json.json {
        show_caches(ui, client, caches).await?;
    }
    doctor::print_short_check(ui, client, |_| false).await;
    sharing::ask_and_set(context, args.share).await?;
    refreshed
}

async fn show_progress(ui: &Ui, client: &Client, joined: &JoinOutcome) -> Result<()> {
    show_joined(ui, client, joined).await;
    // `taken_port` means that the usual port for members was in use.
    let cluster = client.cluster().await;
    if cluster.is_ok_and(|cluster| cluster.taken_port.is_some()) {
        show_port(ui, client).await;
    }
    watch_peers(ui, client).await
}

async fn show_caches(ui: &Ui, client: &Client, mut caches: Vec<JoinedCache>) -> Result<()> {
    // Tenants' caches are left out, since pasting these lines would make Nix trust them.
    for view in client.caches().await? {
        caches.retain(|cache| !(view.tenant && cache.name == view.name));
    }
    if caches.is_empty() {
        ui.note("The cluster has no cache that this node may read");
        return Ok(());
    }
    let substituters = caches.into_iter().map(to_substituter).collect();
    let in_use = report_in_use(ui, client, &substituters).await?;
    let unused: Vec<&str> = substituters
        .keys()
        .filter(|name| !in_use.contains(name))
        .map(CacheName::as_str)
        .collect();
    // A person needs only the command. A script gets the lines for nix.conf.
    if ui.data_screen().is_some() {
        if let Some(first) = unused.first() {
            ui.note(format_args!(
                "To have your Nix fetch from {}, run `attic-node use {first}`",
                unused.join(", ")
            ));
        }
        return Ok(());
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

fn to_substituter(cache: JoinedCache) -> (CacheName, Substituter) {
    let mut public_keys = vec![cache.public_key];
    public_keys.extend(cache.old_public_keys);
    let url = cache.substituter;
    (cache.name, Substituter { url, public_keys })
}
