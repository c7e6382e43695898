//! `token create | inspect | list | revoke`

use std::path::Path;

use attic_node_core::api::token::{
    CacheRights, Rights, TokenCreate, TokenCreated, TokenReport, TokenRevoke,
};

use crate::args::{TokenCreateArgs, TokenRevokeArgs, TokenVerb};
use crate::context::Context;
use crate::exit::CliError;
use crate::pasted;
use crate::words::date;

pub(super) async fn run(context: &Context, verb: TokenVerb) -> Result<(), CliError> {
    match verb {
        TokenVerb::Create(args) => create(context, &args).await,
        TokenVerb::Exchange { token, json } => {
            let created = context.client()?.exchange_token(read(token)?).await?;
            print(context, &created, json.json)
        }
        TokenVerb::Inspect { token, json } => inspect(context, token, json.json).await,
        TokenVerb::List(json) => list(context, json.json).await,
        TokenVerb::Revoke(args) => revoke(context, args).await,
    }
}

async fn create(context: &Context, args: &TokenCreateArgs) -> Result<(), CliError> {
    let caches = args.rights().filter(|rights| !rights.entries().is_empty());
    let caches = caches.ok_or_else(|| {
        CliError::Usage(format!(
            "a token is for 1 to {} caches: name them with --pull, --push …",
            CacheRights::LEN_MAX
        ))
    })?;
    let wanted = TokenCreate {
        subject: args.sub.clone(),
        validity_seconds: args.validity.seconds(),
        caches,
    };
    let created = context.client()?.create_token(&wanted).await?;
    print(context, &created, args.json.json)
}

fn print(context: &Context, created: &TokenCreated, json: bool) -> Result<(), CliError> {
    if json {
        return context.ui.json(created);
    }
    let view = &created.view;
    context.ui.note(format_args!(
        "✅ Token {} for {}, good until {}",
        view.id,
        view.subject,
        date(view.expires_at)
    ));
    context.ui.data(&created.token)
}

/// Extracts the token from `given`, or from standard input for `-`.
fn read(given: String) -> Result<String, CliError> {
    if given != "-" {
        return Ok(pasted::token(&given));
    }
    let text = pasted::read_private(Path::new("-"))?;
    Ok(pasted::token(&text))
}

async fn inspect(context: &Context, token: String, json: bool) -> Result<(), CliError> {
    let report = context.client()?.inspect_token(read(token)?).await?;
    match json {
        true => context.ui.json(&report)?,
        false => show(context, &report)?,
    }
    match report.refused_because {
        Some(why) => Err(CliError::Incomplete(format!("token is not valid: {why}"))),
        None => Ok(()),
    }
}

fn show(context: &Context, report: &TokenReport) -> Result<(), CliError> {
    let ui = &context.ui;
    ui.data(format_args!("Id: {}", report.id))?;
    if let Some(subject) = &report.subject {
        ui.data(format_args!("For: {subject}"))?;
    }
    if let Some(expires_at) = report.expires_at {
        ui.data(format_args!("Until: {}", date(expires_at)))?;
    }
    for (pattern, rights) in report.caches.entries() {
        ui.data(format_args!("{pattern}: {}", words(*rights)))?;
    }
    Ok(())
}

async fn list(context: &Context, json: bool) -> Result<(), CliError> {
    let tokens = context.client()?.tokens().await?;
    if json {
        return context.ui.json(&tokens);
    }
    for token in tokens {
        let until = match token.revoked_at {
            Some(at) => format!("revoked {}", date(at)),
            None => format!("until {}", date(token.expires_at)),
        };
        let allowed = token.caches.entries().iter();
        let allowed = allowed.map(|(pattern, rights)| format!("{pattern}: {}", words(*rights)));
        let allowed = allowed.collect::<Vec<_>>().join("; ");
        let (id, subject) = (token.id, token.subject);
        context
            .ui
            .data(format_args!("{id}  {subject}  {until}  {allowed}"))?;
    }
    Ok(())
}

async fn revoke(context: &Context, args: TokenRevokeArgs) -> Result<(), CliError> {
    let (what, whom) = match (args.id, args.sub) {
        (Some(id), _) => (TokenRevoke::Id(id), format!("token {id}")),
        (None, Some(subject)) => {
            let whom = format!("all tokens of {subject}");
            (TokenRevoke::Subject(subject), whom)
        }
        (None, None) => return Err(CliError::Usage("revoke what?".to_owned())),
    };
    let client = context.client()?;
    let question = format_args!("Revoke {whom} for good?");
    context.ui.confirm(args.confirm, question)?;
    client.revoke_token(&what).await?;
    context.ui.note(format_args!("✅ Revoked {whom}"));
    Ok(())
}

fn words(rights: Rights) -> String {
    let all = [
        (rights.pull, "pull"),
        (rights.push, "push"),
        (rights.delete, "delete"),
        (rights.create, "create"),
        (rights.configure, "configure"),
        (rights.configure_retention, "configure retention"),
        (rights.destroy, "destroy"),
    ];
    let granted = all.into_iter().filter(|(granted, _)| *granted);
    let words: Vec<&str> = granted.map(|(_, word)| word).collect();
    match words.is_empty() {
        true => "nothing".to_owned(),
        false => words.join(", "),
    }
}
