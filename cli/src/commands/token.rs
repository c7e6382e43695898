//! `token create | exchange | inspect | list | revoke`: manages the access tokens of clients. `exchange` trades an
//! OpenID Connect token for one of the node's.

use std::collections::BTreeSet;
use std::path::Path;

use attic_node_core::api::token::{
    CacheRights, Rights, TokenCreateReply, TokenCreateRequest, TokenExchangeRequest,
    TokenInspectRequest, TokenReport, TokenRevoke, TokenView,
};

use crate::args::token::{TokenCommand, TokenCreateArgs, TokenRevokeArgs};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::date;
use crate::input::secret;
use crate::show::caveats::{after_caveats, show_caveats};
use crate::ui::Ui;

pub(super) async fn run(context: &Context, subcommand: TokenCommand) -> Result<()> {
    match subcommand {
        TokenCommand::Create(args) => create(context, &args).await,
        TokenCommand::Exchange { token, json } => {
            let request = TokenExchangeRequest {
                token: read(token)?,
            };
            let created = context.client()?.exchange_token(&request).await?;
            context.ui.report(json.json, &created, print_created)
        }
        TokenCommand::Inspect { token, json } => inspect(context, token, json.json).await,
        TokenCommand::List(json) => list(context, json.json).await,
        TokenCommand::Revoke(args) => revoke(context, args).await,
    }
}

async fn create(context: &Context, args: &TokenCreateArgs) -> Result<()> {
    let caches = args
        .rights()
        .filter(|rights| !rights.entries().is_empty())
        .ok_or_else(|| {
            CliError::Usage(format!(
                "a token is for 1 to {} caches: name them with --pull, --push …",
                CacheRights::LEN_MAX
            ))
        })?;
    let request = TokenCreateRequest {
        subject: args.sub.clone(),
        validity_seconds: args.validity.seconds(),
        caches,
    };
    let created = context.client()?.create_token(&request).await?;
    let created = after_caveats(&context.ui, created);
    // A node drops the rights that it does not know.
    if created.view.caches != request.caches {
        let message =
            "the node does not know all of these rights: upgrade it, then create the token again";
        return Err(CliError::Incomplete(message.to_owned()));
    }
    context.ui.report(args.json.json, &created, print_created)
}

fn print_created(ui: &Ui, created: &TokenCreateReply) -> Result<()> {
    let view = &created.view;
    let until = date(view.expires_at);
    ui.note(format!(
        "✅ Token {} for {}, valid until {until}",
        view.id, view.subject
    ));
    ui.data(&created.token)
}

/// Reads the token from `given`, or from standard input for `-`.
fn read(given: String) -> Result<String> {
    if given != "-" {
        return secret::token(&given, "read token");
    }
    let text = secret::read_private(Path::new("-"))?;
    secret::token(&text, "standard input")
}

async fn inspect(context: &Context, token: String, json: bool) -> Result<()> {
    let request = TokenInspectRequest {
        token: read(token)?,
    };
    let report = context.client()?.inspect_token(&request).await?;
    context.ui.report(json, &report, print_report)?;
    if let Some(why) = report.refused_because {
        return Err(CliError::Incomplete(format!("token is not valid: {why}")));
    }
    Ok(())
}

fn print_report(ui: &Ui, report: &TokenReport) -> Result<()> {
    ui.field("Id", report.id)?;
    ui.lines(report.subject.iter().map(|name| format!("For: {name}")))?;
    ui.lines(report.expires_at.map(|at| format!("Until: {}", date(at))))?;
    ui.lines(grant_lines(&report.caches))
}

fn grant_lines(caches: &CacheRights) -> Vec<String> {
    let entries = caches.entries().iter();
    let lines = entries.map(|(pattern, rights)| format!("{pattern}: {}", rights_text(*rights)));
    lines.collect()
}

async fn list(context: &Context, json: bool) -> Result<()> {
    let ui = &context.ui;
    let tokens = context.client()?.tokens().await?;
    if json {
        return ui.json(&tokens);
    }
    for token in tokens {
        let until = match token.revoked_at {
            Some(at) => format!("revoked {}", date(at)),
            None => format!("until {}", date(token.expires_at)),
        };
        let allowed = grant_lines(&token.caches).join("; ");
        ui.data(format_args!(
            "{}  {}  {until}  {allowed}",
            token.id, token.subject
        ))?;
    }
    Ok(())
}

/// Also revokes tokens that this node does not list, since other nodes and identity providers issue tokens too.
async fn revoke(context: &Context, args: TokenRevokeArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let tokens = client.tokens().await?;
    let (requests, whom, is_listed) = match (args.id, args.sub) {
        (Some(id), _) => {
            let is_listed = tokens.iter().any(|token| token.id == id);
            (vec![TokenRevoke::Id(id)], format!("token {id}"), is_listed)
        }
        (None, Some(subject)) => {
            let mut subjects = listed_spellings(&subject, &tokens);
            let is_listed = !subjects.is_empty();
            let whom = format!("all tokens of {}", subject.trim());
            subjects.extend([subject.trim().to_owned(), subject]);
            let requests = subjects.into_iter().map(TokenRevoke::Subject);
            (requests.collect(), whom, is_listed)
        }
        (None, None) => return Err(CliError::Usage("name a token or a subject".to_owned())),
    };
    if !is_listed {
        ui.warn(UNLISTED);
    }
    ui.confirm(args.confirm, format_args!("Revoke {whom} permanently?"))?;
    // The spellings of a subject all have the same caveats.
    let mut caveats = Vec::new();
    for request in &requests {
        caveats = client.revoke_token(request).await?;
    }
    show_caveats(ui, &caveats);
    if is_listed && caveats.is_empty() {
        ui.note(format_args!("✅ Revoked {whom}"));
    } else {
        ui.note(format_args!("Recorded the revocation of {whom}"));
    }
    Ok(())
}

/// The listed spellings of `subject`. Older nodes kept the white space around it, such as the CR from a file.
fn listed_spellings(subject: &str, tokens: &[TokenView]) -> BTreeSet<String> {
    let subjects = tokens.iter().map(|token| &token.subject);
    let same = subjects.filter(|listed| listed.trim() == subject.trim());
    same.cloned().collect()
}

fn rights_text(rights: Rights) -> String {
    let all = [
        (rights.pull, "pull"),
        (rights.push, "push"),
        (rights.delete, "delete"),
        (rights.pin, "pin"),
        (rights.create, "create"),
        (rights.configure, "configure"),
        (rights.configure_retention, "configure retention"),
        (rights.destroy, "destroy"),
    ];
    let granted = all.into_iter().filter(|(granted, _)| *granted);
    let words: Vec<&str> = granted.map(|(_, word)| word).collect();
    if words.is_empty() {
        "nothing".to_owned()
    } else {
        words.join(", ")
    }
}

const UNLISTED: &str = "no token in `attic-node token list` matches: check the spelling, unless the \
                        token is from another node or an identity provider";
