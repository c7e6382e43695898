//! `login`: stores, lists and removes logins.

use std::path::{self, Path};

use crate::args::login::LoginArgs;
use crate::client::{Client, ClientError, Endpoint};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::input::secret;
use crate::logins::{Login, LoginName, LoginsFile};
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &LoginArgs) -> Result<()> {
    let ui = &context.ui;
    let dir = context.logins_dir()?;
    let Some(name) = &args.name else {
        return list(ui, &LoginsFile::read(&dir)?);
    };
    if args.remove {
        LoginsFile::change(&dir, |logins| logins.remove(name).map(drop))?;
        ui.note(format_args!("✅ Removed login \"{name}\""));
        ui.note("Nix keeps the caches and the token that `use` gave it, until `attic-node unuse CACHE`.");
        return Ok(());
    }
    let login = login_from_args(context, args, &dir, name)?;
    // The node is contacted unless the command only changes which login is the default.
    if args.address.is_some()
        || args.set_default.is_none()
        || context.global_args().token_file.is_some()
    {
        let client = context.client_for_login(&login)?;
        check_login(&client).await.map_err(CliError::Login)?;
    }
    let endpoint = login.endpoint.clone();
    let has_token = login.token.is_some();
    LoginsFile::change(&dir, |logins| {
        logins.logins.insert(name.clone(), login);
        match args.set_default {
            Some(true) => logins.default = Some(name.clone()),
            Some(false) if logins.default.as_ref() == Some(name) => logins.default = None,
            Some(false) | None => {}
        }
        Ok(())
    })?;
    let bare = if LoginsFile::read(&dir)?.default.as_ref() == Some(name) {
        ", or just CACHE"
    } else {
        ""
    };
    ui.note(format_args!(
        "✅ Logged in to {endpoint}; its caches are {name}:CACHE{bare}"
    ));
    if !has_token {
        ui.note("Without a token, this login can only use public caches.");
    }
    Ok(())
}

/// Checks the node and the token. `about` works without a token, so only another route shows that it is accepted.
async fn check_login(client: &Client) -> Result<(), ClientError> {
    client.about().await?;
    if client.token_text().is_some() {
        client.caches().await?;
    }
    Ok(())
}

/// Merges the arguments into the stored login. A new endpoint starts afresh, so the old token is never sent there.
fn login_from_args(
    context: &Context,
    args: &LoginArgs,
    dir: &Path,
    name: &LoginName,
) -> Result<Login> {
    let stored = LoginsFile::read(dir)?.remove(name);
    let mut login = match &args.address {
        None => stored?,
        Some(address) => {
            // The text is left out of the error, since it may be the token.
            let parsed = address.trim().parse::<Endpoint>();
            let endpoint =
                parsed.map_err(|error| CliError::Usage(format!("the endpoint is {error}")))?;
            match stored {
                Ok(stored) if stored.endpoint == endpoint => stored,
                Ok(_) | Err(_) => Login {
                    endpoint,
                    token: None,
                    ca_file: None,
                },
            }
        }
    };
    if let Some(token) = given_token(context, args)? {
        login.token = Some(token);
    }
    if let Some(file) = &context.global_args().ca_file {
        login.ca_file = Some(path::absolute(file).map_err(CliError::file("read", file))?);
    }
    Ok(login)
}

fn given_token(context: &Context, args: &LoginArgs) -> Result<Option<String>> {
    let text = match (&args.token, &context.global_args().token_file) {
        (Some(given), _) => secret::read(given).map_err(CliError::file("read token", given))?,
        (None, Some(file)) => secret::read_private(file)?,
        (None, None) if args.address.is_some() && secret::is_input_redirected() => {
            let piped = secret::read_private(Path::new("-"))?;
            let token = secret::token(&piped, "standard input")?;
            return Ok(Some(token).filter(|token| !token.is_empty()));
        }
        (None, None) => return Ok(None),
    };
    secret::token(&text, "read token").map(Some)
}

fn list(ui: &Ui, logins: &LoginsFile) -> Result<()> {
    if logins.logins.is_empty() {
        ui.note("There is no login; `attic-node login NAME ENDPOINT TOKEN` adds one.");
        return Ok(());
    }
    let yes_or_no = |value: bool| if value { "yes" } else { "no" }.to_owned();
    let rows = logins.logins.iter().map(|(name, login)| {
        [
            name.to_string(),
            login.endpoint.to_string(),
            yes_or_no(login.token.is_some()),
            yes_or_no(logins.default.as_ref() == Some(name)),
        ]
    });
    ui.table(["NAME", "ENDPOINT", "TOKEN", "DEFAULT"], 0..0, rows)
}
