//! `status`

use std::io::{IsTerminal, stdout};
use std::time::{Duration, Instant};

use attic_node_core::api::bucket::BucketView;
use attic_node_core::api::insight::Severity;
use attic_node_core::api::{ClusterStatus, GcReply, Status, UpstreamStatus};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::args::StatusArgs;
use crate::commands::cluster::bucket_line;
use crate::commands::signals::Signals;
use crate::commands::{du, share};
use crate::context::Context;
use crate::doctor::describe;
use crate::exit::CliError;
use crate::ui::{Ui, standing, unix_now};
use crate::words::{bytes, count};

pub(super) async fn run(context: &Context, args: StatusArgs) -> Result<(), CliError> {
    let ui = &context.ui;
    if !args.watch {
        return Snapshot::take(context, None).await?.show(ui, args);
    }
    let mut signals = Signals::new();
    tokio::select! {
        failed = watch(context, args) => failed,
        () = signals.next() => Ok(()),
    }
}

/// Goes on while the node is down.
async fn watch(context: &Context, args: StatusArgs) -> Result<(), CliError> {
    let (ui, mut before) = (&context.ui, None);
    loop {
        let taken = Snapshot::take(context, before.take()).await;
        if !args.json {
            ui.text(if ui.is_terminal() && stdout().is_terminal() {
                CLEAR_SCREEN
            } else {
                "\n"
            })?;
        }
        match taken {
            Ok(snapshot) => before.insert(snapshot).show(ui, args)?,
            Err(error @ CliError::Client(_)) => ui.fail(&error),
            Err(error) => return Err(error),
        }
        sleep(WATCH_INTERVAL).await;
    }
}

#[derive(Serialize)]
struct Snapshot {
    #[serde(flatten)]
    status: Status,
    /// `None` if the dry run took too long.
    next_collection: Option<GcReply>,
    #[serde(skip)]
    foreseen_at: Instant,
}

impl Snapshot {
    async fn take(context: &Context, before: Option<Snapshot>) -> Result<Snapshot, CliError> {
        let client = context.client()?;
        let status = client.status().await?;
        // A dry run reads the whole index, so it is not repeated each time.
        if let Some(before) = before.filter(|before| {
            before.next_collection.is_some() && before.foreseen_at.elapsed() < 30 * WATCH_INTERVAL
        }) {
            return Ok(Snapshot { status, ..before });
        }
        let foreseen = timeout(WATCH_INTERVAL, client.next_collection()).await;
        Ok(Snapshot {
            status,
            next_collection: foreseen.ok().and_then(Result::ok),
            foreseen_at: Instant::now(),
        })
    }

    fn show(&self, ui: &Ui, args: StatusArgs) -> Result<(), CliError> {
        if args.json {
            return ui.json(self);
        }
        let status = &self.status;
        // A node of an older version reports neither problems nor collections.
        if status.next_collection_at == 0 {
            return print(ui, status);
        }
        if status
            .problems
            .iter()
            .all(|problem| problem.severity == Severity::Notice)
        {
            ui.data("✅ This node is well")?;
        }
        status
            .problems
            .iter()
            .try_for_each(|problem| ui.data(describe(problem)))?;
        print(ui, status)?;
        share::print(ui, &status.nix_store)?;
        let due = span(status.next_collection_at.saturating_sub(unix_now()));
        let effect = self.next_collection.as_ref().map_or_else(
            || "its effect is being worked out: ask again".to_owned(),
            removal,
        );
        ui.data(format_args!("Next collection: in {due}; {effect}"))
    }
}

fn removal(next: &GcReply) -> String {
    let paths = next.evicted_paths
        + next
            .expired
            .iter()
            .map(|expired| expired.paths)
            .sum::<u64>();
    format!(
        "as of now it would remove {} and free {}",
        count(paths, "path"),
        bytes(next.freed_bytes)
    )
}

fn backlog_line(bucket: &BucketView) -> String {
    let outlook = match bucket.written_per_hour {
        _ if !bucket.reachable || bucket.trouble.is_some() => {
            "stalled until the bucket works again".to_owned()
        }
        Some(rate @ 1..) => format!(
            "{:.1} a minute, done in about {}",
            rate as f64 / 60.0,
            span((bucket.waiting.saturating_sub(bucket.uploaded).max(1) * 3600).div_ceil(rate))
        ),
        _ if bucket.writes => "no rate is known yet".to_owned(),
        _ => "`status` on a keeper shows the rate".to_owned(),
    };
    format!(
        "Not yet durable: {}; {outlook}",
        count(bucket.waiting, "path")
    )
}

fn print(ui: &Ui, status: &Status) -> Result<(), CliError> {
    let hits = status.narinfo_hits as f64;
    let ratio = 100.0 * hits / (hits + status.narinfo_misses as f64).max(1.0);
    let now = unix_now();
    let lines = [
        ("Version", status.version.clone()),
        ("Peer", status.peer_id.clone()),
        ("Data", status.data_dir.clone()),
        ("Serving on", status.addresses.join(", ")),
        ("Ready", if status.ready { "yes" } else { "no" }.to_owned()),
        ("Running for", span(now.saturating_sub(status.started_at))),
        (
            "Memory",
            status.rss_bytes.map_or_else(|| "unknown".to_owned(), bytes),
        ),
        ("Connections", status.connections.to_string()),
        ("Push sessions", status.push_sessions.to_string()),
        (
            "Narinfo",
            format!(
                "{} found, {} not ({ratio:.1}% hits)",
                status.narinfo_hits, status.narinfo_misses
            ),
        ),
        ("Sent", bytes(status.nar_bytes_sent)),
    ];
    lines
        .iter()
        .try_for_each(|(name, value)| ui.data(format_args!("{name}: {value}")))?;
    if let Some(cluster) = &status.cluster {
        print_cluster(ui, cluster)?;
    }
    match (&status.bucket, &status.cluster) {
        (Some(bucket), Some(_)) => ui.data(format_args!("Bucket: {}", bucket_line(bucket)))?,
        (Some(bucket), None) => ui.data(format_args!(
            "Bucket: {}, used by clusters alone: attic-node cluster init",
            bucket.name
        ))?,
        (None, _) => {}
    }
    if let Some(bucket) = status.bucket.as_ref().filter(|bucket| bucket.waiting > 0) {
        ui.data(backlog_line(bucket))?;
    }
    for upstream in &status.upstreams {
        ui.data(format_args!("Upstream: {}", upstream_line(upstream, now)))?;
    }
    du::print_store(ui, &status.store)
}

fn print_cluster(ui: &Ui, cluster: &ClusterStatus) -> Result<(), CliError> {
    let banned = match cluster.banned {
        0 => String::new(),
        banned => format!(", {banned} kept out"),
    };
    let (name, members, connected) = (&cluster.name, cluster.members, cluster.connected);
    ui.data(format_args!(
        "Cluster: {name}, {members} members ({connected} connected{banned})"
    ))?;
    let standing = standing(
        cluster.certificate_expires,
        cluster.revoked.as_ref(),
        cluster.forked,
    );
    ui.data(format_args!("Certificate: {standing}"))?;
    cluster.renamed.iter().try_for_each(|cache| {
        let (from, to) = (&cache.from, &cache.to);
        ui.data(format_args!("Renamed: {to} is the cluster's \"{from}\""))
    })?;
    match cluster.untold_paths {
        0 => Ok(()),
        paths => ui.data(format_args!(
            "Only here: {} with too many references to announce to the cluster",
            count(paths, "path")
        )),
    }
}

/// A one-line summary of an upstream's status.
fn upstream_line(upstream: &UpstreamStatus, now: u64) -> String {
    let UpstreamStatus { url, priority, .. } = upstream;
    let state = match (upstream.healthy, upstream.latency_ms) {
        (false, _) => "left alone".to_owned(),
        (true, Some(latency)) => format!("answers in {latency} ms"),
        (true, None) => "no answer yet".to_owned(),
    };
    let (hits, received) = (upstream.narinfo_hits, bytes(upstream.received_bytes));
    let failing = upstream.failing_since.map(|since| {
        let error = upstream.last_error.as_deref().unwrap_or("unknown");
        format!("; failing for {}: {error}", span(now.saturating_sub(since)))
    });
    let failing = failing.unwrap_or_default();
    let unknown = upstream.unknown_caches.iter();
    let unknown: String = unknown
        .map(|name| format!("; there is no cache {name}"))
        .collect();
    format!(
        "{url} (priority {priority}): {state}, {hits} found, {received} received{failing}{unknown}"
    )
}

/// Formats a duration with its two largest units.
fn span(seconds: u64) -> String {
    let (days, hours) = (seconds / 86_400, seconds / 3600 % 24);
    let (minutes, seconds) = (seconds / 60 % 60, seconds % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, _) => format!("{minutes} min {seconds} s"),
        (0, _, _) => format!("{hours} h {minutes} min"),
        _ => format!("{days} d {hours} h"),
    }
}

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_line_reports_problems() {
        let mut upstream = UpstreamStatus {
            url: "https://cache.example/".to_owned(),
            priority: 40,
            healthy: true,
            failing_since: None,
            last_error: None,
            latency_ms: None,
            narinfo_hits: 0,
            received_bytes: 0,
            errors: 0,
            unknown_caches: Vec::new(),
        };
        let start = "https://cache.example/ (priority 40): ";
        let line = upstream_line(&upstream, 1000);
        assert_eq!(line, format!("{start}no answer yet, 0 found, 0 B received"));
        upstream.last_error = Some("answered 500".to_owned());
        upstream.latency_ms = Some(12);
        let line = upstream_line(&upstream, 1000);
        assert_eq!(
            line,
            format!("{start}answers in 12 ms, 0 found, 0 B received")
        );
        upstream.healthy = false;
        upstream.failing_since = Some(910);
        let line = upstream_line(&upstream, 1000);
        let wanted = "left alone, 0 found, 0 B received; failing for 1 min 30 s: answered 500";
        assert_eq!(line, format!("{start}{wanted}"));
        upstream.unknown_caches = vec!["mian".parse().unwrap()];
        let line = upstream_line(&upstream, 1000);
        let unknown = "; there is no cache mian";
        assert_eq!(line, format!("{start}{wanted}{unknown}"));
    }
}
