//! Keeps a token for private caches in the netrc file that Nix reads.
//!
//! A netrc has one password for each host, so one token covers all private caches in use there.

use std::collections::BTreeSet;
use std::path::Path;

use attic_node_core::api::token::{CacheRights, Rights, TokenCreate, TokenId, TokenRevoke};
use attic_store::cache_name::CacheName;
use data_encoding::BASE64URL_NOPAD;
use reqwest::Url;
use rustix::system::uname;
use serde::Deserialize;

use self::file::NetrcFile;
use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::nix::effect::{Effect, Settings, effect};
use crate::nix_conf::{Substituter, cache_name};
use crate::system::changes::Changes;
use crate::system::substituters::in_use;

mod file;

/// Gives Nix a token for `cache`, which is in the user's `own_conf` or else in the system's
/// nix.conf. Returns whether that worked, and prints the cause and a remedy if not.
pub(crate) async fn store(
    changes: &Changes<'_>,
    client: &Client,
    cache: &CacheName,
    substituter: &Substituter,
    own_conf: Option<&Path>,
) -> Result<bool> {
    let refuse = |cause: &str, remedy: &str| {
        let ui = changes.ui;
        ui.warn(format_args!(
            "\"{cache}\" is private, and Nix was not given a token for it: {cause}"
        ));
        ui.hint(remedy);
        Ok(false)
    };
    let settings = if own_conf.is_some() {
        Settings::of_user()
    } else {
        Settings::of_system()
    };
    let (Ok(settings), Some(host)) = (settings, client.endpoint().host()) else {
        return refuse("Nix cannot be asked for its netrc-file", "put Nix on PATH");
    };
    let is_heeded = |_: &&Path| effect(&settings, substituter).is_ok_and(|it| it == Effect::Used);
    let file = NetrcFile::of(&settings);
    let Some(file) = file.clone().writable(own_conf.filter(is_heeded)) else {
        let cause = format!("this user cannot write {}", file.path().display());
        return refuse(&cause, SUDO_HINT);
    };
    let about = client.about().await?;
    let of_user = Settings::of_user().unwrap_or_default();
    let used = in_use(&of_user, client.endpoint(), &about).into_iter();
    let private = used.filter(|cache| !cache.public);
    let mut caches = BTreeSet::from_iter(private.map(|cache| cache.name.clone()));
    caches.insert(cache.clone());
    if about.admin {
        return issue(changes, client, &file, host, &caches)
            .await
            .map(|()| true);
    }
    let Some(token) = client.token_text().filter(|token| may_only_pull(token)) else {
        let remedy = format!(
            "use one from: attic-node token create --sub NAME --validity 1y --pull {cache}"
        );
        return refuse("yours allows more than to pull", &remedy);
    };
    let old = file.read()?.token(host).unwrap_or_default();
    for lost in in_use_with(&old, host)
        .iter()
        .filter(|cache| !may_pull(token, cache))
    {
        changes.ui.warn(format_args!(
            "Nix has one token for {host}, and this one cannot read \"{lost}\": ask for one that can read both"
        ));
    }
    file.set(changes, host, Some(token)).map(|()| true)
}

/// Gives the system's Nix the client's own token, whatever it allows, or takes it back.
pub(crate) fn lend(changes: &Changes, client: &Client, is_lent: bool) -> Result<()> {
    let file = NetrcFile::of(&Settings::of_system().map_err(CliError::NixSettings)?);
    let token = client.token_text().filter(|_| is_lent);
    client
        .endpoint()
        .host()
        .map_or(Ok(()), |host| file.set(changes, host, token))
}

/// Takes the right to read the cache at `url` from Nix's token, unless Nix still uses that cache.
/// The last cache takes the token with it, also if the node does not answer.
pub(crate) async fn withdraw(
    changes: &Changes<'_>,
    client: Option<&Client>,
    url: &str,
) -> Result<()> {
    let (Some(host), Ok(cache)) = (host_of(url), cache_name(url).parse()) else {
        return Ok(());
    };
    let client = client.filter(|client| client.endpoint().is_url_of(&cache, url));
    for file in NetrcFile::all() {
        let token = file.read().ok().and_then(|netrc| netrc.token(&host));
        let Some(token) = token.filter(|token| may_pull(token, &cache)) else {
            continue;
        };
        let mut rest = in_use_with(&token, &host);
        if rest.contains(&cache) {
            continue;
        }
        let about = match client {
            Some(client) => client.about().await.ok(),
            None => None,
        };
        let known = about.iter().flat_map(|about| &about.caches);
        for public in known.filter(|cache| cache.view.public) {
            rest.remove(&public.view.name);
        }
        let admin = client.filter(|_| about.is_some_and(|about| about.admin));
        match admin {
            _ if rest.is_empty() => {
                file.set(changes, &host, None)?;
                revoke(changes, admin, &token).await;
            }
            Some(admin) => issue(changes, admin, &file, &host, &rest).await?,
            None => changes.ui.note(format_args!(
                "The token in {} stays for other caches, and can still read \"{cache}\".",
                file.path().display()
            )),
        }
    }
    Ok(())
}

/// Stores a token that may pull exactly `caches`, and revokes the one that it replaces.
async fn issue(
    changes: &Changes<'_>,
    admin: &Client,
    file: &NetrcFile,
    host: &str,
    caches: &BTreeSet<CacheName>,
) -> Result<()> {
    let patterns = caches
        .iter()
        .filter_map(|cache| cache.as_str().parse().ok());
    let rights = CacheRights::cumulative(patterns.map(|pattern| (pattern, PULL)));
    let too_many = || {
        CliError::Usage(format!(
            "a token is for at most {} caches",
            CacheRights::LEN_MAX
        ))
    };
    let rights = rights.ok_or_else(too_many)?;
    let old = file.read()?.token(host);
    if let Some(old) = &old {
        let report = admin.inspect_token(old.clone()).await?;
        if report.refused_because.is_none() && report.caches == rights {
            return file.set(changes, host, Some(old));
        }
        for lost in in_use_with(old, host)
            .difference(caches)
            .filter(|_| report.refused_because.is_some())
        {
            changes.ui.warn(format_args!(
                "Nix has one token for {host}, and now none for \"{lost}\" of another node there"
            ));
        }
    }
    let names = Vec::from_iter(caches.iter().map(CacheName::as_str)).join(", ");
    if !changes.step(format_args!("create a token that may only pull {names}")) {
        return file.set(changes, host, Some("TOKEN"));
    }
    let create = TokenCreate {
        subject: subject(),
        validity_seconds: VALIDITY_SECONDS,
        caches: rights,
    };
    file.set(
        changes,
        host,
        Some(&admin.create_token(&create).await?.token),
    )?;
    if let Some(old) = old {
        revoke(changes, Some(admin), &old).await;
    }
    Ok(())
}

/// Revokes only a token that was made here: any other may be in use elsewhere.
async fn revoke(changes: &Changes<'_>, admin: Option<&Client>, token: &str) {
    let is_ours = claims(token).is_some_and(|claims| claims.sub == Some(subject()));
    if let Some(admin) = admin.filter(|_| is_ours && !changes.dry_run)
        && let Err(error) = admin
            .revoke_token(&TokenRevoke::Id(TokenId::of(token)))
            .await
    {
        changes
            .ui
            .warn(format_args!("Nix's old token was not revoked: {error}"));
    }
}

/// The caches that Nix substitutes from at `host`, and that the token may read.
fn in_use_with(token: &str, host: &str) -> BTreeSet<CacheName> {
    let settings = Settings::of_user().unwrap_or_default();
    let urls = settings
        .substituters()
        .filter(|url| host_of(url).as_deref() == Some(host));
    let caches = urls.filter_map(|url| cache_name(url).parse().ok());
    caches.filter(|cache| may_pull(token, cache)).collect()
}

fn host_of(url: &str) -> Option<String> {
    Some(
        Url::parse(url)
            .ok()?
            .host_str()?
            .trim_matches(['[', ']'])
            .to_owned(),
    )
}

fn may_pull(token: &str, cache: &CacheName) -> bool {
    claims(token).is_some_and(|claims| claims.attic.caches.of(cache).pull)
}

fn may_only_pull(token: &str) -> bool {
    let is_pull = |(_, rights): &(_, Rights)| rights.or(PULL) == PULL;
    claims(token).is_some_and(|claims| claims.attic.caches.entries().iter().all(is_pull))
}

#[derive(Deserialize)]
struct Claims {
    sub: Option<String>,
    #[serde(rename = "https://jwt.attic.rs/v1")]
    attic: AtticClaim,
}

#[derive(Deserialize)]
struct AtticClaim {
    caches: CacheRights,
}

/// The token's claims, unverified, so that no node is needed. `None` for the admin token.
fn claims(token: &str) -> Option<Claims> {
    let payload = BASE64URL_NOPAD.decode(token.split('.').nth(1)?.as_bytes());
    serde_json::from_slice(&payload.ok()?).ok()
}

fn subject() -> String {
    format!("nix@{}", uname().nodename().to_string_lossy())
}

const PULL: Rights = Rights {
    pull: true,
    ..Rights::NONE
};
/// Nix would take the refusal of an expired token for a miss, and build.
const VALIDITY_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;
const SUDO_HINT: &str =
    "run the same command with sudo and --system; name a node of your own with --data-dir";
