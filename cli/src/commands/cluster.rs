//! `cluster init | info`

use std::collections::BTreeSet;

use attic_node_core::api::bucket::BucketView;
use attic_node_core::api::cluster::RebuildRequest;
use attic_node_core::api::{ClusterCache, ClusterInit, ClusterView, RenamedCache};

use crate::args::{ClusterVerb, JsonArgs, RebuildArgs};
use crate::client::Client;
use crate::context::Context;
use crate::exit::CliError;
use crate::pasted;
use crate::ui::{Ui, standing};
use crate::words::{bytes, count};

pub(super) async fn run(context: &Context, verb: ClusterVerb) -> Result<(), CliError> {
    match verb {
        ClusterVerb::Init { name, json } => init(context, name, json).await,
        ClusterVerb::Info(json) => info(context, json).await,
        ClusterVerb::Rebuild(args) => rebuild(context, args).await,
    }
}

async fn init(context: &Context, name: Option<String>, args: JsonArgs) -> Result<(), CliError> {
    let client = context.client()?;
    let made = client.init_cluster(&ClusterInit { name }).await?;
    if args.json {
        return context.ui.json(&made);
    }
    context
        .ui
        .note(format_args!("✅ Made cluster \"{}\"", made.name));
    show_port(&context.ui, &client).await;
    context
        .ui
        .note("Run `attic-node invite` to add other nodes");
    context.ui.data(made.cluster)
}

/// Shows the port that this node opened for the other nodes of its cluster.
pub(super) async fn show_port(ui: &Ui, client: &Client) {
    // The port is only a hint for firewall setup, so errors are ignored.
    let Ok(cluster) = client.cluster().await else {
        return;
    };
    let port = |address: &String| {
        let (_, rest) = address.split_once("/tcp/")?;
        rest.split('/').next().map(str::to_owned)
    };
    let ports: BTreeSet<String> = cluster.addresses.iter().filter_map(port).collect();
    if !ports.is_empty() {
        ui.note(format_args!(
            "Other nodes connect to TCP port {} of this machine, which is open now (mesh.listen sets another)",
            Vec::from_iter(ports).join(", ")
        ));
    }
}

async fn info(context: &Context, args: JsonArgs) -> Result<(), CliError> {
    let cluster = context.client()?.cluster().await?;
    if args.json {
        return context.ui.json(&cluster);
    }
    print(&context.ui, &cluster)
}

async fn rebuild(context: &Context, args: RebuildArgs) -> Result<(), CliError> {
    let key = pasted::read_private(&args.cluster_key)?;
    let request = RebuildRequest {
        cluster_key: pasted::word(&key),
        cluster: args.cluster,
    };
    let (client, waiting) = (
        context.client()?,
        context.ui.wait("Looking for the cluster in the bucket"),
    );
    let rebuilt = waiting
        .follow(client.rebuild_cluster(&request), async || {
            client.progress().await
        })
        .await?;
    if args.json.json {
        return context.ui.json(&rebuilt);
    }
    let ui = &context.ui;
    ui.note(format_args!(
        "✅ Rebuilt cluster \"{}\" on this node",
        rebuilt.name
    ));
    for cache in &rebuilt.caches {
        let lost = match cache.lost {
            0 => String::new(),
            lost => {
                format!(", {lost} more have no NAR in the bucket: never durable, or lost there")
            }
        };
        let paths = count(cache.paths, "path");
        ui.note(format_args!("{}: {paths}{lost}", cache.name));
        ui.note(format_args!("extra-substituters = {}", cache.substituter));
        ui.note(format_args!(
            "extra-trusted-public-keys = {}",
            cache.public_key
        ));
    }
    if rebuilt.refused > 0 {
        let refused = count(rebuilt.refused, "object");
        ui.note(format_args!(
            "warning: {refused} in the bucket could not be read"
        ));
    }
    if rebuilt.unopened > 0 {
        let unopened = count(rebuilt.unopened, "private cache");
        ui.note(format_args!(
            "warning: {unopened} cannot be opened without copies of `cluster/owners` and `cluster/readers` of \
             the node that made it"
        ));
    }
    for RenamedCache { from, to } in &rebuilt.renamed {
        ui.note(format_args!(
            "this node's own cache {from} is called {to} now"
        ));
    }
    for name in &rebuilt.dropped {
        ui.note(format_args!(
            "this node's own cache {name}, which had no paths, is gone"
        ));
    }
    ui.note("Run `attic-node invite` to add other nodes");
    ui.data(rebuilt.cluster)?;
    match rebuilt.refused + rebuilt.left_out {
        0 => Ok(()),
        _ => Err(CliError::Incomplete(format!(
            "the journals in the bucket are incomplete: {} damaged, {} after a gap; their \
             records are lost",
            rebuilt.refused, rebuilt.left_out
        ))),
    }
}

fn print(ui: &Ui, cluster: &ClusterView) -> Result<(), CliError> {
    let issuer = if cluster.issuer {
        ", makes tickets"
    } else {
        ""
    };
    let mut lines = vec![
        ("Name", cluster.name.clone()),
        ("Cluster", cluster.cluster.to_string()),
        ("Node", cluster.node.to_string()),
        ("Role", format!("{}{issuer}", cluster.role)),
        (
            "Certificate",
            standing(
                cluster.certificate_expires,
                cluster.revoked.as_ref(),
                cluster.forked,
            ),
        ),
        (
            "Members",
            format!("{} ({} connected)", cluster.members, cluster.connected),
        ),
    ];
    let addresses = cluster.addresses.iter();
    lines.extend(addresses.map(|address| ("Address", address.clone())));
    lines.extend(
        cluster
            .caches
            .iter()
            .map(|cache| ("Cache", describe(cache))),
    );
    let (segments, log) = (
        count(cluster.log.segments, "segment"),
        bytes(cluster.log.bytes),
    );
    lines.push(("Paths", cluster.paths.to_string()));
    lines.push(("Log", format!("{segments}, {log}")));
    if let Some(bucket) = &cluster.bucket {
        lines.push(("Bucket", bucket_line(bucket)));
    }
    lines
        .into_iter()
        .try_for_each(|(name, value)| ui.data(format_args!("{name}: {value}")))
}

/// A one-line summary of the bucket's status.
pub(super) fn bucket_line(bucket: &BucketView) -> String {
    let role = if bucket.writes { "writes" } else { "reads" };
    let waiting = count(bucket.waiting, "path");
    let state = match (bucket.reachable, &bucket.trouble, &bucket.last_error) {
        (true, None, Some(why)) if bucket.failing_since.is_some() => format!("failing: {why}"),
        (true, None, _) => "reachable".to_owned(),
        (_, Some(why), _) => format!("in trouble: {why}"),
        (false, None, Some(why)) => format!("not reachable: {why}"),
        (false, None, None) => "not reachable".to_owned(),
    };
    let damaged = match bucket.damaged {
        0 => String::new(),
        damaged => format!(", {} found", count(damaged, "damaged pack")),
    };
    let garbage = bucket.uncollected.as_ref();
    let garbage = garbage.map(|why| format!("; garbage stays there: {why}"));
    let garbage = garbage.unwrap_or_default();
    format!(
        "{} ({role}, {waiting} waiting, {state}{damaged}){garbage}",
        bucket.name
    )
}

fn describe(cache: &ClusterCache) -> String {
    let visibility = if cache.public { "public" } else { "private" };
    let access = if cache.writable {
        "read and write"
    } else {
        "read"
    };
    let readers = match cache.public {
        true => String::new(),
        false => format!(", {}", count(cache.readers, "reader")),
    };
    let founded = match &cache.founded_as {
        Some(founded) => format!(", the cluster's \"{founded}\""),
        None => String::new(),
    };
    format!("{} ({visibility}, {access}{readers}{founded})", cache.name)
}
