//! The output of `status` for a terminal: a headline, the problems, and the fields, with the most important first.

use attic_node_core::api::inspect::{Problem, Severity};
use attic_node_core::api::sharing::ShareState;
use attic_node_core::api::{ClusterStatus, NodeStatus};

use super::layout::{StatusField, StatusScreen};
use super::plain::{backlog_line, copies_line, healthy_line, upstream_line};
use super::snapshot::StatusSnapshot;
use crate::doctor::no_cluster_hint;
use crate::format::{count, date, elapsed, suffix};
use crate::show;
use crate::show::cluster::{connected_text, count_connected};
use crate::show::storage::{bucket_line, disk_line};
use crate::steps::sharing;
use crate::ui::{Ui, certificate_status};

pub(super) fn summarize<'a>(ui: &Ui, snapshot: &'a StatusSnapshot) -> StatusScreen<'a> {
    let status = &snapshot.status;
    let now = status.now;
    let mut summary = summarize_health(&status.problems, Some(status.cluster.is_some()));
    let fields = &mut summary.fields;
    if status.cluster.is_none() {
        fields.push(("Cluster", format!("none. {}", no_cluster_hint(ui))));
    }
    if let Some(builds) = &status.own_builds {
        fields.push(("Own builds", show::own_builds::line(builds)));
    }
    if status.stayed_builds > 0 {
        let line = show::own_builds::stayed_line(status.stayed_builds);
        fields.push(("Stayed here", ui.advice(&line)));
    }
    fields.push(("Saved", show::savings::line(&status.savings)));
    if let Some(cluster) = &status.cluster {
        fields.extend(cluster_fields(ui, cluster, now));
    }
    fields.extend(sharing_fields(ui, snapshot));
    fields.push(("Disk", disk_line(&status.store)));
    fields.extend(source_fields(status, now));
    if snapshot.has_paths_to_collect() {
        fields.push(("Next collection", snapshot.collection_line()));
    }
    fields.push(node_field(status, now));
    summary
}

pub(super) fn summarize_health(problems: &[Problem], in_cluster: Option<bool>) -> StatusScreen<'_> {
    let number = |severity| {
        let severities = problems.iter().map(|problem| problem.severity);
        severities.filter(|found| *found == severity).count() as u64
    };
    let headline = match (number(Severity::Error), number(Severity::Warning)) {
        // A join may have failed, so this must not look like success.
        (0, 0) if in_cluster == Some(false) => "ℹ️ This node runs, but is in no cluster".to_owned(),
        (0, 0) => healthy_line(in_cluster),
        (0, warnings) => format!("⚠️ This node has {}", count(warnings, "warning")),
        (errors, 0) => format!("❌ This node has {}", count(errors, "error")),
        (errors, warnings) => format!(
            "❌ This node has {} and {}",
            count(errors, "error"),
            count(warnings, "warning")
        ),
    };
    StatusScreen {
        headline,
        problems,
        fields: Vec::new(),
    }
}

fn cluster_fields(ui: &Ui, cluster: &ClusterStatus, now: u64) -> Vec<StatusField> {
    let name = &cluster.name;
    let expires = cluster.certificate_expires;
    let revoked = cluster.revoked.as_ref();
    // If the membership has ended, show only why. A node has `forked` if its data was copied, and is then ignored.
    if cluster.forked || revoked.is_some() || (!cluster.lasting && expires < now) {
        let certificate = certificate_status((expires, cluster.lasting), revoked, cluster.forked);
        return vec![
            ("Cluster", name.clone()),
            ("Membership", ui.advice(&certificate)),
        ];
    }
    let connected = count_connected(cluster.connected, cluster.members, revoked, cluster.forked);
    let members = connected_text(connected, cluster.members);
    let banned = suffix((cluster.banned > 0).then(|| format!(", {} banned", cluster.banned)));
    let mut fields = vec![("Cluster", format!("{name}, {members}{banned}"))];
    // A lasting membership does not end with its certificate.
    if !cluster.lasting {
        let text = format!("until {}, unless an administrator renews it", date(expires));
        fields.push(("Membership", text));
    }
    for cache in &cluster.renamed {
        let text = format!("{} is the cluster's \"{}\"", cache.to, cache.from);
        fields.push(("Renamed", text));
    }
    if cluster.paths_lacking_copies > 0 {
        fields.push(("Too few copies", copies_line(cluster)));
    }
    if cluster.untold_paths > 0 {
        let paths = count(cluster.untold_paths, "path");
        let text = format!("{paths} with too many references to announce");
        fields.push(("Only here", text));
    }
    fields
}

fn source_fields(status: &NodeStatus, now: u64) -> Vec<StatusField> {
    let mut fields = Vec::new();
    if let Some(bucket) = &status.bucket
        && status.cluster.is_some()
    {
        fields.push(("Bucket", bucket_line(bucket)));
        if bucket.waiting > 0 {
            fields.push(("Not yet durable", backlog_line(bucket)));
        }
    }
    for upstream in &status.upstreams {
        fields.push(("Upstream", upstream_line(upstream, now)));
    }
    fields
}

/// Shows whether members may fetch from the Nix store, and whether Nix waits for their builds ("build once").
fn sharing_fields(ui: &Ui, snapshot: &StatusSnapshot) -> Vec<StatusField> {
    let nix_store = &snapshot.status.nix_store;
    let builds = &snapshot.status.builds;
    let mut fields = Vec::new();
    let offer = &nix_store.offer;
    // A pause also limits the machine's other work for members, so it is shown even if the store is not shared.
    if offer.pause.is_some() || !matches!(offer.state, ShareState::Undecided | ShareState::Off) {
        fields.push(("Nix store", ui.advice(&sharing::state_text(nix_store))));
    }
    if snapshot.builds_once == Some(true) {
        fields.push(("Build once", "on".to_owned()));
    }
    for build in &builds.under_way {
        fields.push(("Building", show::builds::line(build)));
    }
    fields
}

fn node_field(status: &NodeStatus, now: u64) -> StatusField {
    let version = &status.version;
    let uptime = elapsed(now.saturating_sub(status.started_at));
    let unready = suffix((!status.ready).then_some("not ready, "));
    let first = status.addresses.first();
    let address = suffix(first.map(|address| format!(" on {address}")));
    let text = format!("{unready}version {version}{address}, up for {uptime}");
    ("Node", text)
}
