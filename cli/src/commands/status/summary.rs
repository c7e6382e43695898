//! The output of `status` for a terminal: a headline, the problems, and only the most important fields.

use attic_node_core::api::inspect::{Problem, Severity};
use attic_node_core::api::sharing::ShareState;
use attic_node_core::api::{ClusterStatus, NodeStatus};

use super::layout::{Fact, Summary};
use super::plain::{backlog_line, copies_line, healthy_line, upstream_line};
use super::snapshot::Snapshot;
use crate::format::{count, date, elapsed, suffix};
use crate::show;
use crate::show::cluster::presence;
use crate::show::storage::{bucket_line, disk_line};
use crate::steps::sharing;
use crate::ui::{Ui, certificate_status, unix_now};

pub(super) fn of<'a>(ui: &Ui, snapshot: &'a Snapshot) -> Summary<'a> {
    let status = &snapshot.status;
    let now = status.now.unwrap_or_else(unix_now);
    let mut summary = of_health(&status.problems, Some(status.cluster.is_some()));
    let facts = &mut summary.facts;
    if let Some(builds) = &status.own_builds {
        facts.push(("Own builds", show::own_builds::line(builds)));
    }
    if status.stayed_builds > 0 {
        let line = show::own_builds::stayed_line(status.stayed_builds);
        facts.push(("Stayed here", line));
    }
    facts.extend(
        status
            .savings
            .map(|savings| ("Saved", show::savings::line(&savings))),
    );
    if let Some(cluster) = &status.cluster {
        facts.extend(cluster_facts(ui, cluster, now));
    }
    facts.push(("Disk", disk_line(&status.store)));
    facts.extend(source_facts(status, now));
    if snapshot.is_of_old_node() {
        summary.verdict = "This node is too old to report its health".to_owned();
    } else {
        facts.extend(sharing_facts(ui, snapshot));
        if snapshot.collects_paths() {
            facts.push(("Next collection", snapshot.collection()));
        }
    }
    facts.push(node_fact(status, now));
    summary
}

pub(super) fn of_health(problems: &[Problem], in_cluster: Option<bool>) -> Summary<'_> {
    let number = |severity| {
        problems
            .iter()
            .filter(|problem| problem.severity == severity)
            .count() as u64
    };
    let verdict = match (number(Severity::Error), number(Severity::Warning)) {
        (0, 0) => healthy_line(in_cluster),
        (0, warnings) => format!("⚠️ This node has {}", count(warnings, "warning")),
        (errors, 0) => format!("❌ This node has {}", count(errors, "error")),
        (errors, warnings) => format!(
            "❌ This node has {} and {}",
            count(errors, "error"),
            count(warnings, "warning")
        ),
    };
    Summary {
        verdict,
        problems,
        facts: Vec::new(),
    }
}

fn cluster_facts(ui: &Ui, cluster: &ClusterStatus, now: u64) -> Vec<Fact> {
    let name = &cluster.name;
    let expires = cluster.certificate_expires;
    let revoked = cluster.revoked.as_ref();
    if cluster.forked || revoked.is_some() || (!cluster.lasting && expires < now) {
        let certificate = certificate_status((expires, cluster.lasting), revoked, cluster.forked);
        return vec![
            ("Cluster", name.clone()),
            ("Membership", ui.advice(&certificate)),
        ];
    }
    let members = presence(cluster.connected, cluster.members);
    let banned = suffix((cluster.banned > 0).then(|| format!(", {} banned", cluster.banned)));
    let mut facts = vec![("Cluster", format!("{name}, {members}{banned}"))];
    // A lasting membership does not end with its certificate.
    if !cluster.lasting {
        facts.push((
            "Membership",
            format!("until {}, unless an administrator renews it", date(expires)),
        ));
    }
    for cache in &cluster.renamed {
        facts.push((
            "Renamed",
            format!("{} is the cluster's \"{}\"", cache.to, cache.from),
        ));
    }
    if cluster.paths_lacking_copies > 0 {
        facts.push(("Too few copies", copies_line(cluster)));
    }
    if cluster.untold_paths > 0 {
        let paths = count(cluster.untold_paths, "path");
        facts.push((
            "Only here",
            format!("{paths} with too many references to announce"),
        ));
    }
    facts
}

fn source_facts(status: &NodeStatus, now: u64) -> Vec<Fact> {
    let mut facts = Vec::new();
    if let Some(bucket) = &status.bucket
        && status.cluster.is_some()
    {
        facts.push(("Bucket", bucket_line(bucket)));
        if bucket.waiting > 0 {
            facts.push(("Not yet durable", backlog_line(bucket)));
        }
    }
    for upstream in &status.upstreams {
        facts.push(("Upstream", upstream_line(upstream, now)));
    }
    facts
}

fn sharing_facts(ui: &Ui, snapshot: &Snapshot) -> Vec<Fact> {
    let NodeStatus {
        nix_store, builds, ..
    } = &snapshot.status;
    let mut facts = Vec::new();
    let offer = &nix_store.offer;
    if offer.pause.is_some() || !matches!(offer.state, ShareState::Undecided | ShareState::Off) {
        facts.push(("Nix store", ui.advice(&sharing::state(nix_store))));
    }
    if snapshot.builds_once == Some(true) {
        facts.push(("Build once", "on".to_owned()));
    }
    for build in &builds.under_way {
        facts.push(("Building", show::builds::line(build)));
    }
    facts
}

fn node_fact(status: &NodeStatus, now: u64) -> Fact {
    let version = &status.version;
    let uptime = elapsed(now.saturating_sub(status.started_at));
    let unready = suffix((!status.ready).then_some("not ready, "));
    let address = suffix(
        status
            .addresses
            .first()
            .map(|address| format!(" on {address}")),
    );
    (
        "Node",
        format!("{unready}version {version}{address}, up for {uptime}"),
    )
}
