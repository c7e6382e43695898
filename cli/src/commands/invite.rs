//! `invite`

use std::time::{SystemTime, UNIX_EPOCH};

use attic_node_core::api::InviteRequest;

use crate::args::InviteArgs;
use crate::commands::cluster::show_port;
use crate::context::Context;
use crate::exit::CliError;
use crate::ui::Ui;
use crate::words::{count, date};

/// Prints a ticket as the only output on stdout.
pub(super) async fn run(context: &Context, args: InviteArgs) -> Result<(), CliError> {
    let uses = (!args.open).then_some(args.uses.unwrap_or(1));
    let request = InviteRequest {
        role: args.role.into(),
        read: args.read,
        write: args.write,
        expires_seconds: args.expires.seconds(),
        uses,
    };
    let client = context.client()?;
    let reply = client.invite(&request).await?;
    explain(&context.ui, &request);
    show_port(&context.ui, &client).await;
    if args.json {
        return context.ui.json(&reply);
    }
    context.ui.data(&reply.ticket)
}

fn explain(ui: &Ui, request: &InviteRequest) {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let whom = match request.uses {
        Some(uses) => count(uses.into(), &request.role.to_string()),
        None => format!("any number of {}s", request.role),
    };
    let until = date(now.saturating_add(request.expires_seconds));
    ui.note(format_args!(
        "✅ Made a ticket for {whom}, good until {until}"
    ));
    ui.note(format_args!(
        "Reads: {}; writes: {}",
        patterns(&request.read),
        patterns(&request.write)
    ));
    ui.note("Anyone can use this ticket: treat it like a password. On the other machine:");
    ui.note(
        "sudo attic-node install TICKET, or for a node in the foreground: attic-node join TICKET",
    );
}

fn patterns(patterns: &[String]) -> String {
    match patterns {
        [] => "nothing".to_owned(),
        patterns => patterns.join(" "),
    }
}
