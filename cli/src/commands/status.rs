//! `status`

use std::io::{IsTerminal, stdout};
use std::time::{Duration, Instant};

use attic_node_core::api::bucket::BucketView;
use attic_node_core::api::insight::{Problem, Severity};
use attic_node_core::api::{ClusterStatus, CopiesLack, GcReply, Status, UpstreamStatus};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::args::StatusArgs;
use crate::client::RetryPolicy;
use crate::context::Context;
use crate::doctor::describe;
use crate::exit::{CliError, Result};
use crate::format::{bytes, count, elapsed, suffix};
use crate::machine::build_hook;
use crate::show::storage::{bucket_line, print_store};
use crate::signals::Signals;
use crate::steps::sharing;
use crate::ui::{Ui, certificate_status, unix_now};
use crate::{doctor, show};

pub(super) async fn run(context: &Context, args: StatusArgs) -> Result<()> {
    if args.watch {
        Signals::new().stop(watch(context, args)).await
    } else {
        let taken = Snapshot::take(context, None).await;
        show_taken(context, args, taken).await.map(drop)
    }
}

/// Returns the snapshot, for the next one to build on.
async fn show_taken(
    context: &Context,
    args: StatusArgs,
    taken: Result<Snapshot>,
) -> Result<Option<Snapshot>> {
    let ui = &context.ui;
    match taken {
        Ok(snapshot) => snapshot.show(ui, args).map(|()| Some(snapshot)),
        // A node without a socket for guests tells them only its health.
        Err(CliError::Client(error))
            if error.status() == Some(403) && !context.names_endpoint() =>
        {
            let about = context.client()?.about().await?;
            if args.json {
                ui.json(&about)?;
            } else {
                print_health(ui, &about.problems, about.in_cluster)?;
            }
            ui.hint("to see more, leave out ATTIC_NODE_TOKEN and --token-file");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Goes on while the node is down.
async fn watch(context: &Context, args: StatusArgs) -> Result<()> {
    let ui = &context.ui;
    let mut before = None;
    loop {
        let taken = Snapshot::take(context, before.take()).await;
        if !args.json {
            let is_screen = ui.is_terminal() && stdout().is_terminal();
            ui.text(if is_screen { CLEAR_SCREEN } else { "\n" })?;
        }
        match show_taken(context, args, taken).await {
            Ok(snapshot) => before = snapshot,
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
    /// Whether the node refuses the dry run, as it does to a guest.
    #[serde(skip)]
    is_guest: bool,
    #[serde(skip)]
    dry_run_at: Instant,
    /// Whether this machine's Nix has the build hook, if the node is this machine's.
    #[serde(skip)]
    builds_once: Option<bool>,
}

impl Snapshot {
    async fn take(context: &Context, before: Option<Snapshot>) -> Result<Snapshot> {
        let client = context.viewer()?;
        let mut status = match before {
            Some(_) => client.recent_status().await?,
            None => client.status().await?,
        };
        status.problems.extend(status.now.and_then(doctor::clock));
        status
            .problems
            .extend(doctor::keys(&context.client()?).await);
        if !context.names_endpoint() {
            status.problems.extend(doctor::build_once::misconfigured());
        }
        for problem in &mut status.problems {
            problem.detail = context.ui.advice(&problem.detail);
            problem.remedy = context.ui.advice(&problem.remedy);
        }
        status.problems.sort_by_key(|problem| problem.severity);
        // A dry run reads the whole index, so it is not repeated each time.
        if let Some(before) = before.filter(|before| {
            before.next_collection.is_some() && before.dry_run_at.elapsed() < 30 * WATCH_INTERVAL
        }) {
            return Ok(Snapshot { status, ..before });
        }
        // A large cache answers 503 until its dry run has finished.
        let client = client.with_retries(RetryPolicy::NONE);
        let dry_run = timeout(WATCH_INTERVAL, client.next_collection()).await;
        Ok(Snapshot {
            status,
            is_guest: matches!(&dry_run, Ok(Err(error)) if matches!(error.status(), Some(401 | 403))),
            next_collection: dry_run.ok().and_then(Result::ok),
            dry_run_at: Instant::now(),
            builds_once: (!context.names_endpoint()).then(build_hook::is_on),
        })
    }

    fn show(&self, ui: &Ui, args: StatusArgs) -> Result<()> {
        if args.json {
            return ui.json(self);
        }
        let status = &self.status;
        // A node of an older version reports neither problems nor collections.
        if status.next_collection_at == 0 {
            return print(ui, status);
        }
        print_health(ui, &status.problems, Some(status.cluster.is_some()))?;
        print(ui, status)?;
        sharing::print(ui, &status.nix_store)?;
        show::builds::print(ui, self.builds_once, &status.builds)?;
        let now = status.now.unwrap_or_else(unix_now);
        let due = elapsed(status.next_collection_at.saturating_sub(now));
        if self.is_guest {
            return ui.data(format_args!("Next collection: in {due}"));
        }
        let effect = self.next_collection.as_ref().map_or_else(
            || "its dry run has not finished: try again".to_owned(),
            removal,
        );
        ui.data(format_args!("Next collection: in {due}; {effect}"))
    }
}

fn print_health(ui: &Ui, problems: &[Problem], in_cluster: Option<bool>) -> Result<()> {
    if problems
        .iter()
        .all(|problem| problem.severity == Severity::Notice)
    {
        let alone = suffix((in_cluster == Some(false)).then_some(", and in no cluster"));
        ui.data(format_args!("✅ This node is healthy{alone}"))?;
    }
    ui.lines(problems.iter().flat_map(describe))
}

fn removal(next: &GcReply) -> String {
    let expired: u64 = next.expired.iter().map(|expired| expired.paths).sum();
    let paths = count(next.evicted_paths + expired, "path");
    let freed = bytes(next.freed_bytes);
    format!("as of now it would remove {paths} and free {freed}")
}

fn backlog_line(bucket: &BucketView) -> String {
    let outlook = match bucket.written_per_hour {
        _ if !bucket.reachable || bucket.trouble.is_some() => {
            "stalled until the bucket works again".to_owned()
        }
        Some(rate @ 1..) => format!(
            "{:.1} a minute, done in about {}",
            rate as f64 / 60.0,
            elapsed((bucket.waiting.saturating_sub(bucket.uploaded).max(1) * 3600).div_ceil(rate))
        ),
        _ if bucket.writes => "no rate is known yet".to_owned(),
        _ => "`status` on a keeper shows the rate".to_owned(),
    };
    let waiting = count(bucket.waiting, "path");
    format!("Not yet durable: {waiting}; {outlook}")
}

fn print(ui: &Ui, status: &Status) -> Result<()> {
    let hits = status.narinfo_hits;
    let misses = status.narinfo_misses;
    let ratio = 100.0 * hits as f64 / (hits + misses).max(1) as f64;
    let narinfos = format!("{hits} found, {misses} not ({ratio:.1}% hits)");
    let now = status.now.unwrap_or_else(unix_now);
    ui.fields(&[
        ("Version", status.version.clone()),
        ("Peer", status.peer_id.clone()),
        ("Data", status.data_dir.clone()),
        ("Serving on", status.addresses.join(", ")),
        ("Ready", if status.ready { "yes" } else { "no" }.to_owned()),
        (
            "Running for",
            elapsed(now.saturating_sub(status.started_at)),
        ),
        ("Memory", status.rss_bytes.map_or("unknown".into(), bytes)),
        ("Connections", status.connections.to_string()),
        ("Push sessions", status.push_sessions.to_string()),
        ("Narinfo", narinfos),
        ("Sent", bytes(status.nar_bytes_sent)),
    ])?;
    if status.delta_saved_bytes > 0 {
        ui.field("Saved by deltas", bytes(status.delta_saved_bytes))?;
    }
    if let Some(cluster) = &status.cluster {
        print_cluster(ui, cluster)?;
    }
    match (&status.bucket, &status.cluster) {
        (Some(bucket), Some(_)) => ui.field("Bucket", bucket_line(bucket))?,
        (Some(bucket), None) => ui.data(format_args!(
            "Bucket: {}, only used in a cluster: {}",
            bucket.name,
            ui.advice("attic-node cluster init")
        ))?,
        (None, _) => {}
    }
    if let Some(bucket) = status.bucket.as_ref().filter(|bucket| bucket.waiting > 0) {
        ui.data(backlog_line(bucket))?;
    }
    for upstream in &status.upstreams {
        ui.field("Upstream", upstream_line(upstream, now))?;
    }
    print_store(ui, &status.store)
}

fn print_cluster(ui: &Ui, cluster: &ClusterStatus) -> Result<()> {
    let banned = suffix((cluster.banned > 0).then(|| format!(", {} banned", cluster.banned)));
    let name = &cluster.name;
    let members = cluster.members;
    let connected = cluster.connected;
    ui.data(format_args!(
        "Cluster: {name}, {members} members ({connected} connected{banned})"
    ))?;
    let revoked = cluster.revoked.as_ref();
    let certificate = certificate_status(
        (cluster.certificate_expires, cluster.lasting),
        revoked,
        cluster.forked,
    );
    ui.field("Certificate", ui.advice(&certificate))?;
    cluster.renamed.iter().try_for_each(|cache| {
        let from = &cache.from;
        let to = &cache.to;
        ui.data(format_args!("Renamed: {to} is the cluster's \"{from}\""))
    })?;
    if cluster.paths_lacking_copies > 0 {
        let paths = count(cluster.paths_lacking_copies, "path");
        let because = match cluster.copies_lack_because {
            Some(CopiesLack::NoRoom) => "no other member has room",
            Some(CopiesLack::NoMember) => {
                "no member is connected that could take them, by its rights and its `mesh.copies`"
            }
            None => "copies are being made",
        };
        let single = cluster.paths_with_one_copy;
        ui.data(format_args!(
            "Too few copies: {paths}, {single} with one copy ({because})"
        ))?;
    }
    match cluster.untold_paths {
        0 => Ok(()),
        paths => ui.data(format_args!(
            "Only here: {} with too many references to announce to the cluster",
            count(paths, "path")
        )),
    }
}

fn upstream_line(upstream: &UpstreamStatus, now: u64) -> String {
    let UpstreamStatus { url, priority, .. } = upstream;
    let state = match (upstream.healthy, upstream.latency_ms) {
        (false, _) => "paused".to_owned(),
        (true, Some(latency)) => format!("answers in {latency} ms"),
        (true, None) => "no answer yet".to_owned(),
    };
    let hits = upstream.narinfo_hits;
    let received = bytes(upstream.received_bytes);
    let failing = upstream
        .failing_since
        .map(|since| {
            let error = upstream.last_error.as_deref().unwrap_or("unknown");
            format!(
                "; failing for {}: {error}",
                elapsed(now.saturating_sub(since))
            )
        })
        .unwrap_or_default();
    let unknown: String = upstream
        .unknown_caches
        .iter()
        .map(|name| format!("; there is no cache {name}"))
        .collect();
    format!(
        "{url} (priority {priority}): {state}, {hits} found, {received} received{failing}{unknown}"
    )
}

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_line_reports_problems() {
        let mut upstream = UpstreamStatus {
            refuses_node: false,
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
            refused_caches: Vec::new(),
        };
        let check = |upstream: &UpstreamStatus, wanted: &str| {
            let wanted = format!("https://cache.example/ (priority 40): {wanted}");
            assert_eq!(upstream_line(upstream, 1000), wanted);
        };
        check(&upstream, "no answer yet, 0 found, 0 B received");
        upstream.last_error = Some("answered 500".to_owned());
        upstream.latency_ms = Some(12);
        check(&upstream, "answers in 12 ms, 0 found, 0 B received");
        upstream.healthy = false;
        upstream.failing_since = Some(910);
        let wanted = "paused, 0 found, 0 B received; failing for 1 min 30 s: answered 500";
        check(&upstream, wanted);
        upstream.unknown_caches = vec!["mian".parse().unwrap()];
        check(&upstream, &format!("{wanted}; there is no cache mian"));
    }
}
