//! `cluster`: creates a cluster, shows it, or rebuilds it from the journals in its S3 bucket.

use attic_node_core::api::cluster::RestoreFromBucketRequest;
use attic_node_core::api::{ClusterCache, ClusterInitRequest, ClusterView, RenamedCache};
use attic_node_core::config::pasted_secrets;

use crate::args::cluster::ClusterCommand;
use crate::args::flags::JsonArgs;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{bytes, count, suffix};
use crate::input::secret;
use crate::machine::refresh;
use crate::show::cluster::{connected_text, count_connected, no_key_suffix, show_port};
use crate::show::storage::bucket_line;
use crate::ui::{Ui, certificate_status, unix_now};

mod backup;

pub(super) async fn run(context: &Context, subcommand: ClusterCommand) -> Result<()> {
    match subcommand {
        ClusterCommand::Init { name, json } => init(context, name, json).await,
        ClusterCommand::Info(args) => {
            let cluster = context.client()?.cluster().await?;
            context.ui.report(args.json, &cluster, print)
        }
        ClusterCommand::Backup { file } => backup::write(context, &file).await,
        ClusterCommand::Restore {
            file,
            from_s3,
            json,
        } => match backup::read(&file)? {
            (_, request) if from_s3 => rebuild(context, request, json).await,
            (text, _) => backup::restore(context, &text, json).await,
        },
        ClusterCommand::Refound {
            force,
            confirm,
            json,
        } => backup::refound(context, force, confirm, json).await,
        ClusterCommand::Rebuild(args) => {
            let request = RestoreFromBucketRequest {
                cluster_key: pasted_secrets::cluster_key(&secret::read_private(&args.cluster_key)?),
                cluster: args.cluster,
            };
            rebuild(context, request, args.json).await
        }
    }
}

async fn init(context: &Context, name: Option<String>, args: JsonArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let made = client.init_cluster(&ClusterInitRequest { name }).await?;
    if args.json {
        return ui.json(&made);
    }
    ui.note(format_args!("✅ Created cluster \"{}\"", made.name));
    show_port(ui, &client).await;
    ui.note("Run `attic-node invite` to add other machines");
    ui.data(made.cluster)
}

async fn rebuild(
    context: &Context,
    request: RestoreFromBucketRequest,
    args: JsonArgs,
) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let waiting = ui.wait("Looking for the cluster in the bucket");
    let rebuild = client.rebuild_cluster(&request);
    let rebuilt = waiting.follow(rebuild, || client.progress()).await?;
    let refreshed = refresh(ui, &client, &rebuilt.renamed).await;
    if args.json {
        return ui.json(&rebuilt).and(refreshed);
    }
    let name = &rebuilt.name;
    ui.note(format_args!("✅ Rebuilt cluster \"{name}\" on this node"));
    for cache in &rebuilt.caches {
        let lost = suffix((cache.lost > 0).then(|| {
            format!(
                ", {} more have no NAR in the bucket: never durable, or lost there",
                cache.lost
            )
        }));
        let paths = count(cache.paths, "path");
        let key = &cache.public_key;
        ui.note(format_args!("{}: {paths}{lost}", cache.name));
        ui.note(format_args!("extra-substituters = {}", cache.substituter));
        ui.note(format_args!("extra-trusted-public-keys = {key}"));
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
    ui.note("Run `attic-node invite` to add other machines");
    ui.data(rebuilt.cluster)?;
    // `refused` counts damaged objects, and `left_out` the segments that are unusable because an earlier one is lost.
    match rebuilt.refused + rebuilt.left_out {
        0 => refreshed,
        _ => Err(CliError::Incomplete(format!(
            "the journals in the bucket are incomplete: {} damaged, {} after a gap; their \
             records are lost",
            rebuilt.refused, rebuilt.left_out
        ))),
    }
}

fn print(ui: &Ui, cluster: &ClusterView) -> Result<()> {
    let issuer = suffix(cluster.issuer.then_some(", administrator"));
    let revoked = cluster.revoked.as_ref();
    let mut certificate = certificate_status(
        (cluster.certificate_expires, cluster.lasting),
        revoked,
        cluster.forked,
    );
    let connected = count_connected(cluster.connected, cluster.members, revoked, cluster.forked);
    let mut members = format!("{} ({connected} connected)", cluster.members);
    // A terminal gets friendlier text. The output for a pipe stays as scripts expect it.
    if ui.data_screen().is_some() && revoked.is_none() && !cluster.forked {
        members = connected_text(connected, cluster.members);
        if !cluster.lasting && cluster.certificate_expires >= unix_now() {
            certificate.push_str("; renewed automatically");
        }
    }
    let mut lines = vec![
        ("Name", cluster.name.clone()),
        ("Cluster", cluster.cluster.to_string()),
        ("Node", cluster.node.to_string()),
        ("Role", format!("{}{issuer}", cluster.role)),
        ("Certificate", ui.advice(&certificate)),
        ("Members", members),
    ];
    let addresses = cluster.addresses.iter();
    let caches = cluster.caches.iter();
    lines.extend(addresses.map(|address| ("Address", address.clone())));
    lines.extend(caches.map(|cache| ("Cache", describe_cache(cache))));
    lines.push(("Paths", cluster.paths.to_string()));
    let segments = count(cluster.log.segments, "segment");
    lines.push(("Log", format!("{segments}, {}", bytes(cluster.log.bytes))));
    if let Some(bucket) = &cluster.bucket {
        lines.push(("Bucket", bucket_line(bucket)));
    }
    ui.fields(&lines)
}

fn describe_cache(cache: &ClusterCache) -> String {
    let write = suffix(cache.writable.then_some(" and write"))
        + no_key_suffix(cache.no_key && cache.writable);
    let access = if cache.public {
        format!("public, read{write}")
    } else {
        format!("private, read{write}, {}", count(cache.readers, "reader"))
    };
    match &cache.founded_as {
        Some(founded) => format!("{} ({access}, the cluster's \"{founded}\")", cache.name),
        None => format!("{} ({access})", cache.name),
    }
}
