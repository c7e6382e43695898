//! `invite`: creates a ticket with which other machines can join the cluster.

use std::collections::BTreeSet;

use attic_node_core::api::advice::install_command;
use attic_node_core::api::caveats::unmatched_patterns;
use attic_node_core::api::cluster::ticket_public_addresses;
use attic_node_core::api::command_hints::NodeLocation;
use attic_node_core::api::token::CachePattern;
use attic_node_core::api::{CacheView, InviteRequest};

use crate::args::cluster::{InviteArgs, InviteRole};
use crate::context::Context;
use crate::exit::Result;
use crate::format::{count, date};
use crate::show::caveats::show_caveats;
use crate::show::cluster::{no_key_suffix, patterns_text, show_port, warn_of_unshared};
use crate::ui::{Ui, inline, unix_now};

/// Prints a ticket as the only output on stdout. On a terminal, the command that uses the ticket comes with it.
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
        person: args.person,
    };
    let client = context.client()?;
    let reply = client.invite(&request).await?;
    print_created(ui, &request);
    let is_for_person = !args.json && ui.data_screen().is_some();
    let command = install_command(&request);
    if !is_for_person {
        ui.note(format_args!(
            "{SECRET_WARNING} On the other machine, give it to `{command}` or `attic-node join -`"
        ));
    } else if ui.shell().location == NodeLocation::RunByUser {
        ui.note(format_args!("{SECRET_WARNING} On the other machine, run this, or `sudo attic-node install -` for a service:"));
        ui.data(format_args!("attic-node join {}", reply.ticket))?;
    } else {
        ui.note("On the other machine, run:");
        ui.data(command)?;
        ui.note(format_args!("It asks for this ticket. {SECRET_WARNING}"));
        ui.data(&reply.ticket)?;
    }
    // Any member admits the holder of an open ticket, so this node's port matters only for the others.
    if request.uses.is_some() {
        show_port(ui, &client).await;
    }
    ui.note(ticket_reach(&reply.ticket));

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
    let mut whom = match request.uses {
        Some(uses) => count(uses.into(), &request.role.to_string()),
        None => format!("any number of {}s", request.role),
    };
    if let Some(person) = &request.person {
        whom += &format!(" ({})", inline(person.trim()));
    }
    let until = date(unix_now().saturating_add(request.expires_seconds));
    let read = patterns_text(&request.read);
    let write = patterns_text(&request.write) + no_key_suffix(request.no_key);
    ui.note(format_args!(
        "✅ Created a ticket for {whom}, valid until {until}. Reads: {read}; writes: {write}"
    ));
}

/// Says from which networks a ticket works.
fn ticket_reach(ticket: &str) -> String {
    match ticket_public_addresses(ticket).as_slice() {
        [] => "The ticket works in the office only. For home and hosted CI, set `http.public-url` and print a new one.".to_owned(),
        public => format!("The ticket also works from home and hosted CI, at {}", public.join(" or ")),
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
