//! `peers`: lists the other members of the cluster, with their state, health and traffic.
//!
//! Only an administrator gets the peers' own health reports.

use std::collections::BTreeSet;

use attic_node_core::api::cluster::{PeerRoute, Role};
use attic_node_core::api::command_hints::NodeLocation;
use attic_node_core::api::inspect::Severity;
use attic_node_core::api::{PeerState, PeerView};

use crate::args::flags::JsonArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{bytes, count, date, suffix};
use crate::input::members::{require_cluster, short_id};
use crate::show::cluster::no_key_suffix;
use crate::show::{own_builds, savings};
use crate::ui::inline;
use crate::ui::table::{self, Column};
use crate::ui::terminal_size::{TerminalSize, shorten, width};

pub(super) async fn run(context: &Context, args: JsonArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let mut all = require_cluster(&client, client.members_with_health().await?).await?;
    let peers: Vec<PeerView> = all.iter().filter(|peer| !peer.is_self).cloned().collect();
    if args.json {
        return ui.json(&peers);
    }
    let (left, mut members): (Vec<_>, Vec<_>) = peers
        .iter()
        .partition(|peer| matches!(peer.state, PeerState::Left { .. }));
    if let Some(screen) = ui.data_screen() {
        members.sort_by_key(|peer| peer.name.as_deref().map(str::to_lowercase));
        ui.lines(table_for_screen(screen, &members))?;
        let hint = format!("More columns: {} | less -S", ui.command("peers"));
        ui.lines(screen.wrap("", &hint))?;
    } else {
        // The range names the numeric columns, which are aligned to the right.
        ui.table(PIPED_HEADINGS, 4..10, members.into_iter().map(piped_row))?;
    }
    ui.lines(departure_lines(&left))?;
    // As in `status`, the CI jobs of other machines do not count.
    all.retain(|peer| peer.is_self || !peer.temporary);
    let mut team = team_lines(&all);
    // Without any health report, show this node's own problems, which may be why the others are away.
    if all.iter().all(|peer| peer.verdict.is_none())
        && let Ok(status) = client.recent_status().await
    {
        // A service shows the causes only to root.
        let command = if ui.shell().location == NodeLocation::Service {
            "sudo attic-node status".to_owned()
        } else {
            ui.command("status")
        };
        for problem in &status.problems {
            if problem.severity != Severity::Notice {
                let title = &problem.title;
                team.push(format!("⚠️ this machine: {title}; see `{command}`"));
            }
        }
    }
    if let Some(screen) = ui.data_screen() {
        team = team.iter().flat_map(|line| screen.wrap("", line)).collect();
    }
    ui.extra_lines(team)
}

/// Names the former members. CI jobs are only counted, as each leaves a node behind.
fn departure_lines(left: &[&PeerView]) -> Vec<String> {
    let (jobs, members): (Vec<&PeerView>, Vec<_>) = left.iter().partition(|peer| peer.temporary);
    let mut lines = Vec::new();
    for peer in members {
        let name = peer.name.clone().unwrap_or_else(|| short_id(peer.node));
        let owner = suffix(people_text(peer).map(|people| format!(", a machine of {people},")));
        lines.push(format!("{name}{owner} left at {}", date(peer.since)));
    }
    if let Some(last) = jobs.iter().map(|peer| peer.since).max() {
        let jobs = count(jobs.len() as u64, "CI job");
        lines.push(format!(
            "{jobs} left, most recently at {}; --json lists them",
            date(last)
        ));
    }
    lines
}

fn people_text(peer: &PeerView) -> Option<String> {
    (!peer.people.is_empty()).then(|| inline(peer.people.join(", ")))
}

/// Summarises the health reports: problems, builds that only one member has, and the sum of what the cache has saved.
fn team_lines(all: &[PeerView]) -> Vec<String> {
    let mut reports = all.iter().filter_map(|peer| peer.verdict.as_ref());
    let Some(mut total) = reports.next().map(|report| report.savings) else {
        return Vec::new();
    };
    let mut counted = 1;
    for report in reports {
        total.add(&report.savings);
        counted += 1;
    }
    let mut lines = Vec::new();
    let mut silent = Vec::new();
    let mut only_there = Vec::new();
    for peer in all.iter().filter(|peer| peer.state == PeerState::Connected) {
        let name = peer.name.clone().unwrap_or_else(|| short_id(peer.node));
        let Some(report) = &peer.verdict else {
            silent.push(name);
            continue;
        };
        for problem in &report.problems {
            let mark = if problem.severity == Severity::Error {
                "❌"
            } else {
                "⚠️"
            };
            lines.push(format!("{mark} {name}: {}", problem.title));
        }
        if let Some(builds) = &report.own_builds
            && builds.paths() > 0
        {
            let line = own_builds::line_for(builds, if peer.is_self { "here" } else { "there" });
            only_there.push(format!("Builds of {name}: {line}"));
        }
    }
    if !lines.is_empty() {
        lines.push(
            "`sudo attic-node status` on that machine gives the cause and the remedy.".to_owned(),
        );
    } else if counted > 1 {
        lines.push(format!(
            "✅ All {counted} members that have answered are healthy"
        ));
    }
    lines.extend(only_there);
    if !silent.is_empty() {
        lines.push(format!(
            "No verdict, as it is slow or hangs: {}",
            silent.join(", ")
        ));
    }
    let has_left = |peer: &&PeerView| matches!(peer.state, PeerState::Left { .. });
    let members = (all.len() - all.iter().filter(has_left).count()) as u64;
    let uncounted = (members > counted).then(|| {
        let others = count(members - counted, "member");
        format!(", without {others} that did not answer")
    });
    lines.push(format!(
        "Saved on {}{}: {}",
        count(counted, "machine"),
        suffix(uncounted),
        savings::line(&total)
    ));
    lines
}

fn health_text(peer: &PeerView) -> String {
    let word = match peer.verdict.as_ref().map(|report| report.problems.first()) {
        None => "-",
        Some(None) => "healthy",
        Some(Some(worst)) if worst.severity == Severity::Error => "error",
        Some(Some(_)) => "warning",
    };
    word.to_owned()
}

/// Lays out as many columns as fit the screen, and below each member what is wrong with it.
fn table_for_screen(screen: TerminalSize, peers: &[&PeerView]) -> Vec<String> {
    let columns = columns(screen, peers);
    let mut rows = table::lines(table::fitting(&columns, screen.columns)).into_iter();
    let mut lines: Vec<_> = rows.next().into_iter().collect();
    for (row, peer) in rows.zip(peers) {
        lines.push(row);
        let mut notes = problem_notes(peer);
        if peer.route == Some(PeerRoute::OutOfReach) {
            notes.extend(peer.route_text());
        }
        if peer.strikes > 0 {
            notes.push(count(peer.strikes.into(), "strike"));
        }
        if let Some(behind @ 1..) = peer.behind {
            let segments = count(behind, "log segment");
            notes.push(format!("this node is {segments} behind it"));
        }
        lines.extend(screen.wrap("  └ ", &notes.join("; ")));
    }
    lines
}

/// Builds all columns for a terminal, the most important first.
fn columns(screen: TerminalSize, peers: &[&PeerView]) -> Vec<Column> {
    let cells = |cell: fn(&PeerView) -> String| peers.iter().map(move |peer| cell(peer));
    let name_max = screen.columns * 3 / 10;
    let names = cells(|peer| or_dash(peer.name.as_ref())).map(|name| shorten(&name, name_max));
    let mut columns = vec![Column::left("NAME", names)];
    // `revoke` needs the id of a member whose name is missing, shared or cut.
    let usable: BTreeSet<_> = peers
        .iter()
        .filter_map(|peer| peer.name.as_deref())
        .filter(|name| width(name) <= name_max)
        .collect();
    if usable.len() < peers.len() {
        columns.push(Column::left("PEER", cells(|peer| short_id(peer.node))));
    }
    if peers.iter().any(|peer| !peer.people.is_empty()) {
        let people = cells(|peer| or_dash(people_text(peer)));
        columns.push(Column::left(
            "PERSON",
            people.map(|people| shorten(&people, screen.columns / 5)),
        ));
    }
    let routes = cells(route_cell).map(|route| shorten(&route, screen.columns / 5));
    let states = cells(|peer| peer.state.as_str().to_owned());
    columns.push(Column::left("STATE", states));
    if peers.iter().any(|peer| peer.verdict.is_some()) {
        columns.push(Column::left("HEALTH", cells(health_text)));
    }
    columns.extend([
        Column::left("ROUTE", routes),
        Column::left("ROLE", cells(role_cell)),
        Column::left("VERSION", cells(|peer| or_dash(peer.version.as_ref()))),
        Column::right("SENT", cells(|peer| bytes(peer.sent_bytes))),
        Column::right("RECEIVED", cells(|peer| bytes(peer.received_bytes))),
        Column::right("RTT", cells(round_trip)),
        Column::left("WRITES", cells(writes)),
        Column::left(
            "ADDRESS",
            cells(|peer| or_dash(peer.url.as_ref().or(peer.address.as_ref()))),
        ),
    ]);
    columns
}

fn route_cell(peer: &PeerView) -> String {
    match peer.route {
        Some(PeerRoute::Direct | PeerRoute::Relayed) => or_dash(peer.route_text()),
        None if peer.not_dialed => "when needed".to_owned(),
        Some(PeerRoute::OutOfReach) | None => "-".to_owned(),
    }
}

fn writes(peer: &PeerView) -> String {
    peer.write.join(" ") + no_key_suffix(peer.no_key)
}

fn role_cell(peer: &PeerView) -> String {
    match (peer.admin, peer.role) {
        (false, _) if peer.temporary => "CI job".to_owned(),
        (true, Role::Member) => "admin".to_owned(),
        (true, role) => format!("admin,{role}"),
        (false, role) => role.to_string(),
    }
}

fn piped_row(peer: &PeerView) -> [String; 13] {
    [
        or_dash(peer.name.as_ref()),
        peer.state.as_str().to_owned(),
        peer.role.to_string(),
        or_dash(peer.version.as_ref()),
        round_trip(peer),
        bytes(peer.sent_bytes),
        bytes(peer.received_bytes),
        or_dash(peer.behind),
        or_dash(peer.lacks),
        peer.strikes.to_string(),
        or_dash(peer.address.as_ref()),
        peer.node.to_string(),
        note_cell(peer),
    ]
}

fn note_cell(peer: &PeerView) -> String {
    // The peer's records are ignored, because its log has forked, as happens when its data directory is copied.
    if peer.quarantined {
        return FORKED_NOTE.to_owned();
    }
    let mut notes = Vec::from_iter(people_text(peer).map(|people| format!("belongs to {people}")));
    if peer.temporary {
        notes.push("CI job".to_owned());
    }
    if peer.admin {
        notes.push("administrator".to_owned());
    } else if !peer.write.is_empty() {
        notes.push(format!("writes {}", writes(peer)));
    }
    notes.extend(problem_notes(peer));
    if peer.not_dialed {
        notes.push("dialed only when needed".to_owned());
    } else if peer.route != Some(PeerRoute::Direct) || peer.url.is_some() {
        notes.extend(peer.route_text());
    }
    notes.join("; ")
}

fn problem_notes(peer: &PeerView) -> Vec<String> {
    if peer.quarantined {
        return vec![FORKED_NOTE.to_owned()];
    }
    if peer.needs_upgrade {
        return vec!["is refused, as its version is older than 0.9.0, or than 0.11.0 in a cluster with team caches: upgrade it".to_owned()];
    }
    let mut notes = Vec::new();
    if peer.pending {
        notes.push("has not taken up its new rights".to_owned());
    }
    notes.extend(match &peer.state {
        PeerState::Connected if peer.log_too_long => {
            Some("publishes more than is kept of one node (mesh.log-max)".to_owned())
        }
        PeerState::Away { reason } if !peer.not_dialed => reason.clone(),
        PeerState::Banned {
            banned_until,
            reason,
        } => Some(format!("until {}: {reason}", date(*banned_until))),
        PeerState::Connected | PeerState::Away { .. } | PeerState::Left { .. } => None,
    });
    notes
}

fn round_trip(peer: &PeerView) -> String {
    or_dash(peer.rtt_ms.map(|millis| format!("{millis:.1} ms")))
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Scripts read these columns by position, and the last is free text. So new information must go into NOTE.
const PIPED_HEADINGS: [&str; 13] = [
    "NAME", "STATE", "ROLE", "VERSION", "RTT", "SENT", "RECEIVED", "BEHIND", "LACKS", "STRIKES",
    "ADDRESS", "PEER", "NOTE",
];
const FORKED_NOTE: &str = "ignored: wrote two logs with one key";
