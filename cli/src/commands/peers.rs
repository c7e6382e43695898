//! `peers`

use attic_node_core::api::{PeerState, PeerView};

use crate::args::flags::JsonArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{bytes, count, date};
use crate::input::members::peers_in_cluster;

pub(super) async fn run(context: &Context, args: JsonArgs) -> Result<()> {
    let peers = peers_in_cluster(&context.client()?).await?;
    if args.json {
        return context.ui.json(&peers);
    }
    let head = [
        "NAME", "STATE", "ROLE", "VERSION", "RTT", "SENT", "RECEIVED", "BEHIND", "LACKS",
        "STRIKES", "ROUTE", "ADDRESS", "PEER", "NOTE",
    ];
    let (left, members): (Vec<_>, Vec<_>) = peers
        .iter()
        .partition(|peer| matches!(peer.state, PeerState::Left { .. }));
    context
        .ui
        .table(head, 4..10, members.into_iter().map(row))?;
    if let Some(last) = left.iter().map(|peer| peer.since).max() {
        context.ui.data(format_args!(
            "{} left, most recently at {}; --json lists them",
            count(left.len() as u64, "node"),
            date(last)
        ))?;
    }
    Ok(())
}

fn row(peer: &PeerView) -> [String; 14] {
    let unknown = || "-".to_owned();
    [
        peer.name.clone().unwrap_or_else(unknown),
        peer.state.word().to_owned(),
        peer.role.to_string(),
        peer.version.clone().unwrap_or_else(unknown),
        peer.rtt_ms
            .map_or_else(unknown, |millis| format!("{millis:.1} ms")),
        bytes(peer.sent_bytes),
        bytes(peer.received_bytes),
        peer.behind.map_or_else(unknown, |count| count.to_string()),
        peer.lacks.map_or_else(unknown, |count| count.to_string()),
        peer.strikes.to_string(),
        peer.route_text().unwrap_or_else(unknown),
        peer.address.clone().unwrap_or_else(unknown),
        peer.node.to_string(),
        note(peer),
    ]
}

fn note(peer: &PeerView) -> String {
    if peer.quarantined {
        return "in quarantine: wrote two logs with one key".to_owned();
    }
    let state = match &peer.state {
        PeerState::Connected if peer.log_too_long => {
            "publishes more than is kept of one node (mesh.log-max)".to_owned()
        }
        PeerState::Connected => String::new(),
        PeerState::Away { reason } => reason.clone().unwrap_or_default(),
        PeerState::Left { left_at } => format!("at {}", date(*left_at)),
        PeerState::Banned {
            banned_until,
            reason,
        } => format!("until {}: {reason}", date(*banned_until)),
    };
    let writes = format!("writes {}", peer.write.join(" "));
    let notes = [
        (peer.admin, "administrator"),
        (!peer.admin && !peer.write.is_empty(), &writes),
        (peer.pending, "has not taken up its new rights"),
        (
            peer.needs_upgrade,
            "needs an upgrade to carry paths through a relay",
        ),
        (!state.is_empty(), &state),
    ];
    notes
        .into_iter()
        .filter_map(|(holds, note)| holds.then_some(note))
        .collect::<Vec<_>>()
        .join("; ")
}
