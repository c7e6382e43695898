//! The output of `status` for a pipe: one line for each field. Scripts rely on these lines.

use attic_node_core::api::bucket::BucketView;
use attic_node_core::api::inspect::{Problem, Severity};
use attic_node_core::api::{ClusterStatus, CopyShortageCause, NodeStatus, UpstreamStatus};

use super::snapshot::StatusSnapshot;
use crate::doctor::describe;
use crate::exit::Result;
use crate::format::{bytes, count, elapsed, suffix};
use crate::show;
use crate::show::cluster::count_connected;
use crate::show::storage::{bucket_line, print_store};
use crate::steps::sharing;
use crate::ui::{Ui, certificate_status};

pub(super) fn print(ui: &Ui, snapshot: &StatusSnapshot) -> Result<()> {
    let status = &snapshot.status;
    print_health(ui, &status.problems, Some(status.cluster.is_some()))?;
    print_node(ui, status)?;
    if let Some(builds) = &status.own_builds {
        ui.field("Own builds", show::own_builds::line(builds))?;
    }
    if status.stayed_builds > 0 {
        let line = show::own_builds::stayed_line(status.stayed_builds);
        ui.field("Stayed here", ui.advice(&line))?;
    }
    sharing::print(ui, &status.nix_store)?;
    show::builds::print(ui, snapshot.builds_once, &status.builds)?;
    ui.field("Next collection", snapshot.collection_line())?;
    ui.extra_lines([format!("Saved: {}", show::savings::line(&status.savings))])
}

pub(super) fn print_health(ui: &Ui, problems: &[Problem], in_cluster: Option<bool>) -> Result<()> {
    let is_notice = |problem: &Problem| problem.severity == Severity::Notice;
    if problems.iter().all(is_notice) {
        ui.data(healthy_line(in_cluster))?;
    }
    ui.lines(problems.iter().flat_map(describe))
}

pub(super) fn healthy_line(in_cluster: Option<bool>) -> String {
    let alone = suffix((in_cluster == Some(false)).then_some(", and in no cluster"));
    format!("✅ This node is healthy{alone}")
}

/// Says how many paths wait for the bucket, and when they will be there. Some are `uploaded` but not yet recorded.
pub(super) fn backlog_line(bucket: &BucketView) -> String {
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
    format!("{waiting}; {outlook}")
}

fn print_node(ui: &Ui, status: &NodeStatus) -> Result<()> {
    let hits = status.narinfo_hits;
    let misses = status.narinfo_misses;
    let ratio = 100.0 * hits as f64 / (hits + misses).max(1) as f64;
    let narinfos = format!("{hits} found, {misses} not ({ratio:.1}% hits)");
    let now = status.now;
    let uptime = elapsed(now.saturating_sub(status.started_at));
    ui.fields(&[
        ("Version", status.version.clone()),
        ("Peer", status.peer_id.clone()),
        ("Data", status.data_dir.clone()),
        ("Serving on", status.addresses.join(", ")),
        ("Ready", if status.ready { "yes" } else { "no" }.to_owned()),
        ("Running for", uptime),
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
            ui.command("cluster init")
        ))?,
        (None, _) => {}
    }
    if let Some(bucket) = status.bucket.as_ref().filter(|bucket| bucket.waiting > 0) {
        ui.field("Not yet durable", backlog_line(bucket))?;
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
    let revoked = cluster.revoked.as_ref();
    let connected = count_connected(cluster.connected, members, revoked, cluster.forked);
    ui.data(format_args!(
        "Cluster: {name}, {members} members ({connected} connected{banned})"
    ))?;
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
        ui.field("Too few copies", copies_line(cluster))?;
    }
    match cluster.untold_paths {
        0 => Ok(()),
        paths => ui.data(format_args!(
            "Only here: {} with too many references to announce to the cluster",
            count(paths, "path")
        )),
    }
}

pub(super) fn copies_line(cluster: &ClusterStatus) -> String {
    let paths = count(cluster.paths_lacking_copies, "path");
    let because = match cluster.copies_lack_because {
        Some(CopyShortageCause::NoRoom) if cluster.one_copy_is_on_server => {
            "the member that keeps all copies has them, and the rest are full"
        }
        Some(CopyShortageCause::NoRoom) => "no other member has room",
        Some(CopyShortageCause::NoMember) => {
            "no member is connected that could take them, by its rights and its `mesh.copies`"
        }
        None => "copies are being made",
    };
    match cluster.paths_with_one_copy {
        0 => format!("{paths} ({because})"),
        single => format!("{paths}, {single} with one copy ({because})"),
    }
}

pub(super) fn upstream_line(upstream: &UpstreamStatus, now: u64) -> String {
    let UpstreamStatus { url, priority, .. } = upstream;
    let state = match (upstream.healthy, upstream.latency_ms) {
        (false, _) => "paused".to_owned(),
        (true, Some(latency)) => format!("answers in {latency} ms"),
        (true, None) => "no answer yet".to_owned(),
    };
    let hits = upstream.narinfo_hits;
    let received = bytes(upstream.received_bytes);
    let failing = suffix(upstream.failing_since.map(|since| {
        let error = upstream.last_error.as_deref().unwrap_or("unknown");
        let time = elapsed(now.saturating_sub(since));
        format!("; failing for {time}: {error}")
    }));
    let unknown: String = upstream
        .unknown_caches
        .iter()
        .map(|name| format!("; there is no cache {name}"))
        .collect();
    format!(
        "{url} (priority {priority}): {state}, {hits} found, {received} received{failing}{unknown}"
    )
}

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
        let check = |upstream: &UpstreamStatus, expected: &str| {
            let expected = format!("https://cache.example/ (priority 40): {expected}");
            assert_eq!(upstream_line(upstream, 1000), expected);
        };
        check(&upstream, "no answer yet, 0 found, 0 B received");
        upstream.last_error = Some("answered 500".to_owned());
        upstream.latency_ms = Some(12);
        check(&upstream, "answers in 12 ms, 0 found, 0 B received");
        upstream.healthy = false;
        upstream.failing_since = Some(910);
        let expected = "paused, 0 found, 0 B received; failing for 1 min 30 s: answered 500";
        check(&upstream, expected);
        upstream.unknown_caches = vec!["mian".parse().unwrap()];
        check(&upstream, &format!("{expected}; there is no cache mian"));
    }
}
