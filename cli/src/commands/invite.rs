//! `invite`: creates a ticket with which other machines can join the cluster.

use std::collections::BTreeSet;

use attic_node_core::api::advice::install_command;
use attic_node_core::api::caveats::unmatched_patterns;
use attic_node_core::api::cluster::ticket_public_addresses;
use attic_node_core::api::command_hints::NodeLocation;
use attic_node_core::api::token::CachePattern;
use attic_node_core::api::{CacheView, InviteRequest};

use crate::args::cluster::{InviteArgs, InviteRole};
use crate::client::Client;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{count, date};
use crate::show::caveats::show_caveats;
use crate::show::cluster::{no_key_suffix, patterns_text, show_port, warn_of_unshared};
use crate::ui::{Ui, unix_now};

/// Prints a ticket as the only output on stdout. On a terminal, it prints the full command that uses the ticket.
pub(super) async fn run(context: &Context, args: InviteArgs) -> Result<()> {
    let ui = &context.ui;
    let uses = (!args.open).then_some(args.uses.unwrap_or(1));
    let mut read = args.read;
    if read.is_empty() {
        read.push(match args.role {
            InviteRole::Member => CachePattern::PUBLIC.to_owned(),
            InviteRole::Keeper => CachePattern::any().to_string(),
        });
    }
    let request = InviteRequest {
        role: args.role.into(),
        read,
        write: args.write,
        no_key: args.no_key,
        expires_seconds: args.expires.seconds(),
        uses,
    };
    let client = context.client()?;
    let reply = client.invite(&request).await?;
    print_created(ui, &request);
    let is_for_person = !args.json && ui.data_screen().is_some();
    if !is_for_person {
        ui.note(format_args!(
            "{SECRET_WARNING} On the other machine: {}, or attic-node join TICKET",
            install_command("TICKET", &request)
        ));
    } else if ui.shell().location == NodeLocation::RunByUser {
        ui.note(format_args!("{SECRET_WARNING} On the other machine, run this, or `sudo attic-node install TICKET` for a service:"));
        ui.data(format_args!("attic-node join {}", reply.ticket))?;
    } else {
        ui.note(format_args!("{SECRET_WARNING} On the other machine, run:"));
        ui.data(install_command(&reply.ticket, &request))?;
    }
    explain_reachability(ui, &client, &request, &reply.ticket).await;

    // Warn of patterns that match no cache of the cluster. This follows the invitation, which may create the cluster.
    if let Ok(caches) = client.caches().await {
        show_caveats(ui, &unmatched_patterns(&unknown_caches(&request, &caches)));
        warn_of_unshared(ui, &request.read, &request.write, &caches);
    }
    if args.json {
        return ui.json(&reply);
    }
    if is_for_person {
        return Ok(());
    }
    ui.data(&reply.ticket)
}

fn print_created(ui: &Ui, request: &InviteRequest) {
    let whom = match request.uses {
        Some(uses) => count(uses.into(), &request.role.to_string()),
        None => format!("any number of {}s", request.role),
    };
    let until = date(unix_now().saturating_add(request.expires_seconds));
    let read = patterns_text(&request.read);
    let write = patterns_text(&request.write) + no_key_suffix(request.no_key);
    ui.note(format_args!(
        "✅ Created a ticket for {whom}, valid until {until}. Reads: {read}; writes: {write}"
    ));
}

/// Says where machines can join: at this node's port, or with an open ticket (no limit on `uses`) at any member.
async fn explain_reachability(ui: &Ui, client: &Client, request: &InviteRequest, ticket: &str) {
    let public = ticket_public_addresses(ticket);
    if request.uses.is_some() {
        show_port(ui, client).await;
    }
    if !public.is_empty() {
        let list = public.join(" or ");
        ui.note(format_args!("From other networks, machines join at {list}"));
    } else if request.uses.is_none() {
        ui.note("The ticket names no public address. To join from home or hosted CI, set `http.public-url` on a member that has an https address, then print a new ticket");
    }
}

/// Returns the patterns that match no cache, and so may be misspelt. `founded_as` is a renamed cache's cluster name.
fn unknown_caches(request: &InviteRequest, caches: &[CacheView]) -> Vec<String> {
    let names = caches
        .iter()
        .map(|cache| cache.founded_as.as_ref().unwrap_or(&cache.name));
    let is_known = |pattern: CachePattern| {
        pattern == CachePattern::any()
            || pattern.is_public()
            || names.clone().any(|name| pattern.matches(name))
    };
    let mut unknown: BTreeSet<_> = request.read.iter().chain(&request.write).collect();
    unknown.retain(|pattern| !pattern.parse().is_ok_and(is_known));
    unknown.into_iter().cloned().collect()
}

const SECRET_WARNING: &str = "Treat it like a password.";
