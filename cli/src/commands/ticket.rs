//! `ticket list | revoke`: lists and withdraws tickets.

use attic_node_core::api::NodeId;
use attic_node_core::api::tickets::{TicketRevoke, TicketView, ticket_id};

use crate::args::cluster::{TicketCommand, TicketRevokeArgs};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::date;
use crate::input::ticket;
use crate::show::cluster::{no_key_suffix, patterns_text, warn_of_unaware};
use crate::ui::{Ui, inline};

pub(super) async fn run(context: &Context, subcommand: TicketCommand) -> Result<()> {
    let client = context.client()?;
    match subcommand {
        TicketCommand::List(args) => list(context, &client, args.json).await,
        TicketCommand::Revoke(args) => revoke(context, &client, &args).await,
    }
}

async fn list(context: &Context, client: &Client, json: bool) -> Result<()> {
    let tickets = client.tickets().await?;
    if json {
        return context.ui.json(&tickets);
    }
    if tickets.is_empty() {
        let message = "This node knows of no ticket that is valid.";
        context.ui.note(message);
        return Ok(());
    }
    let head = [
        "ID", "ADMITS", "ROLE", "READS", "WRITES", "EXPIRES", "FOR", "USED BY",
    ];
    let rows = tickets.iter().map(|ticket| row(&context.ui, ticket));
    context.ui.table(head, 0..0, rows)
}

fn row(ui: &Ui, ticket: &TicketView) -> [String; 8] {
    let patterns = |all: &[String]| {
        if all.is_empty() {
            "-".to_owned()
        } else {
            all.join(" ")
        }
    };
    // A script gets the patterns as `--read` takes them.
    let reads = if ui.data_screen().is_some() {
        patterns_text(&ticket.read)
    } else {
        patterns(&ticket.read)
    };
    let admits = match ticket.uses_left {
        _ if ticket.withdrawn => "nobody: withdrawn".to_owned(),
        Some(0) => "nobody: used up".to_owned(),
        Some(uses) => format!("{uses} more"),
        None => "any number".to_owned(),
    };
    [
        ticket.id.to_string(),
        admits,
        ticket.role.to_string(),
        reads,
        patterns(&ticket.write) + no_key_suffix(ticket.no_key),
        date(ticket.expires),
        ticket
            .person
            .as_deref()
            .map_or_else(|| "-".to_owned(), inline),
        match ticket.users(&[]).as_slice() {
            [] => "-".to_owned(),
            users => users.join(", "),
        },
    ]
}

async fn revoke(context: &Context, client: &Client, args: &TicketRevokeArgs) -> Result<()> {
    let ui = &context.ui;
    let given = args.ticket.join(" ");
    // A ticket's id has the same form as a node's. Any other text is the ticket itself, or a file with it.
    let (id, request) = match given.trim().parse::<NodeId>() {
        Ok(id) => (id, TicketRevoke::Id(id.to_string())),
        Err(_) => {
            let ticket = ticket::read(&given)?;
            let id = ticket_id(&ticket).map_err(|error| {
                CliError::Usage(format!(
                    "name an id from `attic-node ticket list`, or a ticket: {error}"
                ))
            })?;
            (id, TicketRevoke::Ticket(ticket))
        }
    };
    let question = format_args!("Withdraw ticket {id}? It can never admit a node again.");
    ui.confirm(args.confirm, question)?;
    let reply = client.revoke_ticket(&request).await?;
    if args.json.json {
        return ui.json(&reply);
    }
    ui.note(format_args!(
        "✅ Withdrew ticket {id}; nodes that have joined with it stay members"
    ));
    warn_of_unaware(ui, &reply.unheeding);
    Ok(())
}
