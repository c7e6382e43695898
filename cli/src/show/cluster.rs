//! Prints the messages about the cluster and its members that several commands share.

use std::collections::BTreeSet;
use std::net::IpAddr;

use attic_node_core::api::caveats::unheard_until;
use attic_node_core::api::pushers::KnownNode;
use attic_node_core::api::tickets::UnawareMember;
use attic_node_core::api::token::CachePattern;
use attic_node_core::api::{CacheView, LeaveReply, NodeId, RevocationEvidence};

use crate::client::Client;
use crate::format::{count, suffix};
use crate::input::members::short_id;
use crate::ui::{Ui, inline};

/// Reports that this node has left its cluster, and warns of the data that no other member has taken over.
pub(crate) fn show_left(ui: &Ui, name: &str, reply: &LeaveReply) {
    if reply.handed_off == 0 {
        ui.note(format_args!("✅ Left cluster \"{name}\""));
    } else {
        ui.note(format_args!(
            "✅ Left cluster \"{name}\" ({} handed over to other members)",
            count(reply.handed_off, "NAR")
        ));
    }
    if reply.unheard {
        let effect = "they count this node as a member";
        ui.warn(unheard_until(effect, "an administrator revokes it").text);
    }
    if reply.only_here > 0 {
        ui.warn(format_args!(
            "{} on no other member that is connected: not available to the cluster now",
            count(reply.only_here, "NAR")
        ));
    }
    if !reply.take_no_copies.is_empty() {
        ui.hint(format_args!(
            "these members take no paths, because their `mesh.copies` is \"own\": {}",
            reply.take_no_copies.join(", ")
        ));
    }
    if reply.realisations_only_here > 0 {
        ui.warn(format_args!(
            "{} taken over by no member: Nix will build those derivations again",
            count(reply.realisations_only_here, "realisation")
        ));
    }
    if reply.logs_only_here > 0 {
        ui.warn(format_args!("{} taken over by no member: either none that may write the cache is connected, or a log is larger than 1 MiB", count(reply.logs_only_here, "build log")));
    }
}

/// Shows the port on which this node listens for the other nodes of its cluster.
pub(crate) async fn show_port(ui: &Ui, client: &Client) {
    // The port is only a hint for firewall setup, so errors are ignored.
    let Ok(cluster) = client.cluster().await else {
        return;
    };
    // The addresses are libp2p multiaddresses, such as `/ip4/10.0.0.1/tcp/4001`.
    let port = |address: &String| {
        let (_, rest) = address.split_once("/tcp/")?;
        rest.split('/').next().map(str::to_owned)
    };
    let ports: BTreeSet<String> = cluster
        .addresses
        .iter()
        .filter(|address| !is_loopback(address))
        .filter_map(port)
        .collect();
    if !ports.is_empty() {
        let ports = Vec::from_iter(ports).join(", ");
        let taken = cluster.taken_port;
        let why = suffix(taken.map(|port| format!(", since {port} was taken")));
        ui.note(format_args!(
            "Other members connect to TCP port {ports} of this machine{why}"
        ));
    } else if let Some(taken) = cluster.taken_port {
        ui.note(format_args!(
            "This node listens for members on a free port, since {taken} was taken"
        ));
    }
}

fn is_loopback(multiaddr: &str) -> bool {
    let ip = multiaddr.split('/').nth(2).map(str::parse::<IpAddr>);
    matches!(ip, Some(Ok(ip)) if ip.is_loopback())
}

/// Names a member in a message: by its name on a terminal, and with its id too if the output goes to a log.
pub(crate) fn member_label(ui: &Ui, node: NodeId, name: Option<&str>) -> String {
    match name {
        Some(name) if ui.message_screen().is_some() => name.to_owned(),
        Some(name) => format!("{name} ({node})"),
        None => node.to_string(),
    }
}

/// Members choose their own names, and two may have the same.
pub(crate) fn describe_machine(machine: &KnownNode) -> String {
    match &machine.name {
        Some(name) => format!("{} ({})", inline(name), short_id(machine.node)),
        None => machine.node.to_string(),
    }
}

/// Any member can admit nodes, so this names those that do not know of a withdrawal.
pub(crate) fn warn_of_unaware(ui: &Ui, members: &[UnawareMember]) {
    for member in members {
        let name = member_label(ui, member.node, member.name.as_deref());
        ui.warn(format_args!(
            "{name} is away, and admits the ticket's holders until it meets another member"
        ));
    }
}

/// Like [`member_label`], for a line from which scripts read the id.
pub(crate) fn name_or_id(ui: &Ui, node: NodeId, name: Option<&str>) -> String {
    if ui.message_screen().is_some() {
        member_label(ui, node, name)
    } else {
        node.to_string()
    }
}

/// Counts the connected members. That includes this node, as the number of members and the web page do, unless it is
/// `revoked` or has `forked`.
pub(crate) fn count_connected(
    other_connected: u64,
    members: u64,
    revoked: Option<&RevocationEvidence>,
    forked: bool,
) -> u64 {
    if revoked.is_some() || forked {
        return other_connected;
    }
    (other_connected + 1).min(members)
}

/// Returns text like `3 of 3 members connected`.
pub(crate) fn connected_text(connected: u64, members: u64) -> String {
    format!("{connected} of {} connected", count(members, "member"))
}

pub(crate) fn patterns_text(patterns: &[String]) -> String {
    match patterns {
        [] => "nothing".to_owned(),
        [only] if only == CachePattern::PUBLIC => "public caches".to_owned(),
        _ => patterns.join(" "),
    }
}

/// Returns the suffix that marks a member or ticket that may write caches, but does not get their signing keys.
pub(crate) fn no_key_suffix(no_key: bool) -> &'static str {
    if no_key { " (no key)" } else { "" }
}

/// Warns of caches that the rights name, but that this node does not share with its cluster. The first `invite` shares
/// only the public caches. The pattern `*` names no cache in particular, and so causes no warning.
pub(crate) fn warn_of_unshared(ui: &Ui, read: &[String], write: &[String], caches: &[CacheView]) {
    let patterns: Vec<CachePattern> = read
        .iter()
        .chain(write)
        .filter_map(|pattern| pattern.parse().ok())
        .filter(|pattern| *pattern != CachePattern::any())
        .collect();
    for CacheView { name, shared, .. } in caches {
        if !shared && patterns.iter().any(|pattern| pattern.matches(name)) {
            ui.warn(format_args!(
                "\"{name}\" is not shared, so the member will not have it"
            ));
            let command = ui.command(format_args!("cache configure {name} --share"));
            ui.hint(format_args!("share it with: {command}"));
        }
    }
}
