//! Keeps a token for private caches in the netrc file that Nix reads.
//!
//! A netrc has one password for each host, so one token covers all private caches in use there. The machine's token may
//! only pull. A CI job adds an entry of its own, which takes precedence. No file is written here: the functions edit
//! the `desired` setup, which the caller then applies in place of the `current` one.

use std::collections::BTreeSet;
use std::path::Path;

use attic_node_core::api::token::{
    CacheRights, Rights, TokenCreateRequest, TokenId, TokenInspectRequest, TokenRevoke,
};
use attic_store::cache_name::CacheName;
use data_encoding::BASE64URL_NOPAD;
use rustix::system::uname;
use serde::Deserialize;

use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::machine::changes::ChangeReporter;
use crate::machine::netrc::NetrcLogin;
use crate::machine::netrc_file::NetrcFile;
use crate::machine::setup::{MachineSetup, NetrcTokens, host_of};
use crate::nix::settings::{NixSettings, is_netrc_ignored_by_daemon, locations_of};
use crate::nix_conf::{cache_name, is_same_cache};
use crate::ui::Ui;

/// Puts a token for `cache` into `desired`. `user_conf` is the user's nix.conf, or `None` to set up the whole system.
/// If the client is the node's admin, it creates a token. Otherwise its own token is used, narrowed to pulling.
/// `as_root` is the current command with sudo, which an error may suggest.
pub(crate) async fn store(
    changes: ChangeReporter<'_>,
    client: &Client,
    desired: &mut MachineSetup,
    cache: &CacheName,
    user_conf: Option<&Path>,
    as_root: Option<&str>,
) -> Result<()> {
    let refuse = |cause: &str, hint: &str| {
        Err(CliError::NoTokenForNix {
            cache: cache.clone(),
            cause: cause.to_owned(),
            hint: hint.to_owned(),
        })
    };
    let settings = if user_conf.is_some() {
        NixSettings::of_user()
    } else {
        NixSettings::of_system()
    };
    let (Ok(settings), Some(host)) = (settings, client.endpoint().host()) else {
        return refuse("Nix cannot be asked for its netrc-file", "put Nix on PATH");
    };
    let hint = match as_root {
        Some(command) => format!("if all users of this machine may read it, run: {command}"),
        None => "set Nix's netrc-file to a file that root can write".to_owned(),
    };
    if user_conf.is_some() && is_netrc_ignored_by_daemon() {
        return refuse(
            "the Nix daemon takes none from a user who is not in its trusted-users",
            &hint,
        );
    }
    let used = SubstituterUrls::after(&MachineSetup::default(), desired);
    let file = NetrcFile::of(&settings);
    let writable = file.clone().writable(user_conf);
    let Some(tokens) = writable.and_then(|file| desired.tokens_in(&file)) else {
        let cause = format!("this user cannot write {}", file.path().display());
        return refuse(&cause, &hint);
    };
    let about = client.about().await?;
    if about.admin {
        let mut caches = BTreeSet::from([cache.clone()]);
        for view in about.caches.iter().map(|cache| &cache.view) {
            let mut urls = used.0.iter();
            if urls.any(|url| client.endpoint().is_url_of(&view.name, url)) && !view.is_open() {
                caches.insert(view.name.clone());
            }
        }
        issue(changes, client, tokens, host, &caches, &used).await?;
        return Ok(());
    }
    let token = match client.token_text().filter(|token| may_only_pull(token)) {
        Some(token) => token.to_owned(),
        None => client.pull_only_token().await?.token,
    };
    if let Some(old) = tokens.machine_token(host) {
        warn_of_replaced(changes.ui, &used, host, old, &token);
    }
    tokens.set(NetrcLogin::Machine, host, Some(&token));
    Ok(())
}

/// Warns if the `new` token for `host` belongs to somebody else than the `old` one, or cannot read a cache in use.
fn warn_of_replaced(ui: &Ui, used: &SubstituterUrls, host: &str, old: &str, new: &str) {
    let subject = |token| claims(token).and_then(|claims| claims.sub);
    if let Some(old_subject) = subject(old)
        && subject(new).as_ref() != Some(&old_subject)
    {
        ui.warn(format_args!(
            "Nix has one token for {host}, so this one replaces that of \"{old_subject}\""
        ));
    }
    for lost in used.readable_with(old, host) {
        if !may_pull(new, &lost) {
            ui.warn(format_args!(
                "Nix has one token for {host}, and this one cannot read \"{lost}\": ask for one that can read both"
            ));
        }
    }
}

/// Gives Nix the client's own token, with all its rights, for the duration of a CI job. That entry overrides the
/// machine's token for the host, so it is left out if Nix already uses this cache with a token that can read it.
pub(crate) fn store_for_job(
    client: &Client,
    settings: &NixSettings,
    user_conf: Option<&Path>,
    desired: &mut MachineSetup,
    cache: &CacheName,
) -> Result<()> {
    let Some(host) = client.endpoint().host() else {
        return Ok(());
    };
    let file = NetrcFile::of(settings);
    let writable = file.clone().writable(user_conf);
    let Some(tokens) = writable.and_then(|file| desired.tokens_in(&file)) else {
        return Err(CliError::Incomplete(format!(
            "\"{cache}\" is private, and this user cannot write {}: set Nix's netrc-file to another file",
            file.path().display()
        )));
    };
    let is_used = settings
        .substituters()
        .any(|url| client.endpoint().is_url_of(cache, url));
    let has_token = tokens
        .machine_token(host)
        .is_some_and(|token| may_pull(token, cache));
    if !(is_used && has_token) {
        tokens.set(NetrcLogin::Job, host, client.token_text());
    }
    Ok(())
}

/// Removes the right to read the caches at `urls` from Nix's tokens, unless Nix still uses them once `desired` has
/// replaced `current`. A token that no cache needs any more is removed, even if the node does not respond.
pub(crate) async fn withdraw(
    changes: ChangeReporter<'_>,
    client: Option<&Client>,
    current: &MachineSetup,
    desired: &mut MachineSetup,
    urls: &[String],
) -> Result<()> {
    let is_empty = |tokens: &NetrcTokens| tokens.entries.is_empty();
    if urls.is_empty() || desired.netrcs.iter().all(is_empty) {
        return Ok(());
    }
    let used = SubstituterUrls::after(current, desired);
    for url in urls {
        for tokens in &mut desired.netrcs {
            withdraw_from(changes, client, tokens, url, &used).await?;
        }
    }
    Ok(())
}

/// Removes the token for the host of `url`. If other private caches in use need it, an admin replaces it by a token for
/// just those. Anybody else cannot create tokens, and so keeps it.
async fn withdraw_from(
    changes: ChangeReporter<'_>,
    client: Option<&Client>,
    tokens: &mut NetrcTokens,
    url: &str,
    used: &SubstituterUrls,
) -> Result<()> {
    let (Some(host), Ok(cache)) = (host_of(url), cache_name(url).parse()) else {
        return Ok(());
    };
    let Some(token) = tokens.machine_token(&host) else {
        return Ok(());
    };
    let mut still_needed = used.readable_with(token, &host);
    // A token stays as it is if it cannot read the cache anyway, or Nix still uses the cache. But if Nix no longer uses
    // any cache at this host, the token is left over, and is removed whatever it can read.
    let mut hosts = used.0.iter().map(|url| host_of(url));
    let is_left_over = hosts.all(|other| other.as_ref() != Some(&host));
    if !is_left_over && (!may_pull(token, &cache) || still_needed.contains(&cache)) {
        return Ok(());
    }
    let mut admin = None;
    if let Some(client) = client
        && client.endpoint().is_url_of(&cache, url)
        && let Ok(about) = client.about().await
    {
        for public in about.caches.iter().filter(|cache| cache.view.is_open()) {
            still_needed.remove(&public.view.name);
        }
        admin = about.admin.then_some(client);
    }
    if still_needed.is_empty() {
        tokens.set(NetrcLogin::Machine, &host, None);
    } else if let Some(admin) = admin {
        issue(changes, admin, tokens, &host, &still_needed, used).await?;
    } else {
        changes.ui.note(format_args!(
            "The token in {} stays for other caches, and can still read \"{cache}\".",
            tokens.file.path().display()
        ));
    }
    Ok(())
}

/// Sets a token that may pull exactly `caches`. The old one stays if this node accepts it with just those rights. If
/// the node refuses it, it is presumably from another node on the same host, whose caches Nix then loses.
async fn issue(
    changes: ChangeReporter<'_>,
    admin: &Client,
    tokens: &mut NetrcTokens,
    host: &str,
    caches: &BTreeSet<CacheName>,
    used: &SubstituterUrls,
) -> Result<()> {
    let patterns = caches
        .iter()
        .filter_map(|cache| cache.as_str().parse().ok());
    let Some(rights) = CacheRights::cumulative(patterns.map(|pattern| (pattern, Rights::PULL)))
    else {
        return Err(CliError::Usage(format!(
            "a token is for at most {} caches",
            CacheRights::LEN_MAX
        )));
    };
    if let Some(old) = tokens.machine_token(host).map(str::to_owned) {
        let request = TokenInspectRequest { token: old.clone() };
        let report = admin.inspect_token(&request).await?;
        if report.refused_because.is_some() {
            for lost in used.readable_with(&old, host).difference(caches) {
                changes.ui.warn(format_args!(
                    "Nix has one token for {host}, and now none for \"{lost}\" of another node there"
                ));
            }
        } else if report.caches == rights {
            tokens.set(NetrcLogin::Machine, host, Some(&old));
            return Ok(());
        }
    }
    let names: Vec<&str> = caches.iter().map(CacheName::as_str).collect();
    let names = names.join(", ");
    // A dry run creates no token, and plans with this placeholder.
    let mut token = "TOKEN".to_owned();
    if changes.step(format_args!("create a token that may only pull {names}")) {
        let create = TokenCreateRequest {
            subject: subject(),
            validity_seconds: VALIDITY_SECONDS,
            caches: rights,
        };
        token = admin.create_token(&create).await?.reply.token;
    }
    tokens.set(NetrcLogin::Machine, host, Some(&token));
    Ok(())
}

/// Revokes the tokens that were removed from the netrc, if this machine made them: others may be in use elsewhere.
pub(super) async fn revoke_dropped(
    changes: ChangeReporter<'_>,
    client: &Client,
    before: &MachineSetup,
    after: &MachineSetup,
) {
    let kept = after.machine_tokens();
    for token in before.machine_tokens() {
        if !kept.contains(token)
            && claims(token).is_some_and(|claims| claims.sub == Some(subject()))
            && !changes.dry_run
            && client.about().await.is_ok_and(|about| about.admin)
            && let Err(error) = client
                .revoke_token(&TokenRevoke::Id(TokenId::of(token)))
                .await
        {
            let warning = format!("Nix's old token was not revoked: {error}");
            changes.ui.warn(warning);
        }
    }
}

struct SubstituterUrls(Vec<String>);

impl SubstituterUrls {
    /// The URLs that Nix will use once `desired` has replaced `current`.
    fn after(current: &MachineSetup, desired: &MachineSetup) -> Self {
        // Nix's settings still list the URLs of `current`. Those go away, unless another configuration line has them.
        let is_only_ours = |url: &str| {
            let mut caches = current.caches.iter();
            caches.any(|cache| is_same_cache(&cache.substituter.url, url))
                && locations_of(url).len() <= 1
        };
        let settings = NixSettings::of_user().unwrap_or_default();
        let others = settings.substituters().filter(|url| !is_only_ours(url));
        let ours = desired.caches.iter();
        let ours = ours.map(|cache| cache.substituter.url.as_str());
        Self(others.chain(ours).map(str::to_owned).collect())
    }

    /// The caches at `host` that the token may read.
    fn readable_with(&self, token: &str, host: &str) -> BTreeSet<CacheName> {
        self.0
            .iter()
            .filter(|url| host_of(url).as_deref() == Some(host))
            .filter_map(|url| cache_name(url).parse().ok())
            .filter(|cache| may_pull(token, cache))
            .collect()
    }
}

fn may_pull(token: &str, cache: &CacheName) -> bool {
    claims(token).is_some_and(|claims| claims.attic.caches.for_cache(cache).pull)
}

fn may_only_pull(token: &str) -> bool {
    claims(token).is_some_and(|claims| claims.attic.caches == claims.attic.caches.only_pull())
}

#[derive(Deserialize)]
struct TokenClaims {
    sub: Option<String>,
    #[serde(rename = "https://jwt.attic.rs/v1", alias = "attic-node/derived")]
    attic: AtticClaim,
}

#[derive(Deserialize)]
struct AtticClaim {
    caches: CacheRights,
}

/// The claims of a JWT, unverified, so that no node is needed. `None` for the node's admin token, which is not a JWT.
fn claims(token: &str) -> Option<TokenClaims> {
    let payload = BASE64URL_NOPAD.decode(token.split('.').nth(1)?.as_bytes());
    serde_json::from_slice(&payload.ok()?).ok()
}

/// The subject of the tokens that this machine creates, by which it recognises them later.
fn subject() -> String {
    format!("nix@{}", uname().nodename().to_string_lossy())
}

/// The token practically never expires: Nix would take the refusal of an expired one for a miss, and build.
const VALIDITY_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;
