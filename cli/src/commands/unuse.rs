//! `unuse`: undoes `use`, so that Nix no longer substitutes from a cache.

use std::path::Path;

use attic_store::cache_name::CacheName;

use crate::args::UnuseArgs;
use crate::client::Endpoint;
use crate::context::{Context, user_nix_conf};
use crate::exit::{CliError, Result};
use crate::machine::apply::DaemonRestart;
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::{ConfScope, DaemonConfFile};
use crate::machine::{LockedMachine, service, token};
use crate::nix::settings::{NixSettings, locations_of};
use crate::nix_conf::is_same_cache;
use crate::ui::Ui;

/// Removes the lines and the token that `use` added. Needs no running node. If several nodes serve a cache of this
/// name, `--endpoint` selects one. Without it, `--system` removes all, and a user removes that of the local node.
pub(super) async fn run(context: &Context, args: &UnuseArgs) -> Result<()> {
    let ui = &context.ui;
    let cache = &args.cache;
    let url_at = |endpoint: Endpoint| endpoint.cache_url(cache);
    let named = context.named_endpoint()?.and_then(url_at);
    // `named` is the cache's URL at `--endpoint`, and `own` that at the local node, if its configuration can be read.
    let own = context.own_endpoint().ok().and_then(url_at);
    let (scope, changes) = if args.system {
        (ConfScope::of_system(), ChangeReporter::as_root(ui, false)?)
    } else {
        let changes = ChangeReporter { ui, dry_run: false };
        (ConfScope::User(user_nix_conf()?), changes)
    };
    let machine = LockedMachine::lock(changes, scope.clone())?;
    let current = machine.setup();
    let mut urls = current.urls(cache);
    if args.system {
        urls.retain(|url| named.as_ref().is_none_or(|named| is_same_cache(named, url)));
    } else {
        urls = choose_url(cache, urls, named.as_deref(), own.as_deref())?;
    }
    let was_in_use = !urls.is_empty();
    if !was_in_use {
        // The lines may be gone while Nix still has the token, so the token is withdrawn all the same.
        urls.extend(named.or(own));
    }
    let mut desired = current.clone();
    // The setup remembers lines that another program has removed, and `attic-node install` would restore them.
    desired.forget_lost(cache);
    if was_in_use {
        for url in &urls {
            desired.unuse_cache(cache, url);
        }
    } else {
        desired.decline_cache(cache);
    }
    let client = context.client().ok();
    token::withdraw(changes, client.as_ref(), &current, &mut desired, &urls).await?;
    machine
        .apply_with_tokens(&desired, DaemonRestart::AfterBuilds, client.as_ref())
        .await?;
    // If NixOS or nix-darwin generates nix.conf, there is no file to edit, and only the token was removed.
    let Some(path) = scope.conf_file() else {
        return Err(CliError::Incomplete(format!(
            "this system's nix.conf is built from a configuration: {}",
            generated_advice(cache)
        )));
    };
    let is_still_used = report(ui, cache, path, &urls, was_in_use);
    if is_still_used && DaemonConfFile::find().is_none() {
        let message = "this system's nix.conf is built from a configuration";
        return Err(CliError::Incomplete(message.to_owned()));
    }
    Ok(())
}

/// Picks the one of the user's `urls` that the command means. An empty URL is an entry whose URL line was removed.
fn choose_url(
    cache: &CacheName,
    urls: Vec<String>,
    named: Option<&str>,
    own: Option<&str>,
) -> Result<Vec<String>> {
    if urls.is_empty() || (urls.len() == 1 && named.is_none()) {
        return Ok(urls);
    }
    if let Some(selected) = named.or(own)
        && urls
            .iter()
            .any(|url| url.is_empty() || is_same_cache(url, selected))
    {
        return Ok(vec![selected.to_owned()]);
    }
    let urls = urls.join(" and ");
    Err(CliError::Usage(format!(
        "\"{cache}\" is in use from {urls}; name its node with --endpoint or --data-dir"
    )))
}

fn generated_advice(cache: &CacheName) -> String {
    if service::is_from_module() {
        format!(
            "take \"{cache}\" out of `followCaches`, `privateCaches` or `caches` of services.attic-node, and rebuild"
        )
    } else {
        "remove the cache's URL and keys from `nix.settings`, and rebuild".to_owned()
    }
}

/// Prints, and returns, whether Nix still substitutes from one of `urls`.
fn report(ui: &Ui, cache: &CacheName, path: &Path, urls: &[String], was_in_use: bool) -> bool {
    let path = path.display();
    let settings = match NixSettings::of_user() {
        Ok(settings) => settings,
        Err(error) => {
            ui.note(format_args!(
                "The lines of `use {cache}` are not in {path} now"
            ));
            ui.warn(format_args!(
                "Nix cannot be asked whether it still uses the cache: {error}"
            ));
            return false;
        }
    };
    let Some(url) = urls.iter().find(|url| settings.has_substituter(url)) else {
        ui.note(if was_in_use {
            format!("✅ Nix no longer substitutes from \"{cache}\" ({path})")
        } else {
            format!("\"{cache}\" was not in use ({path})")
        });
        return false;
    };
    let files = locations_of(url).join(" and ");
    ui.warn(format_args!(
        "Nix still substitutes from \"{cache}\", which is named in {files}"
    ));
    let lists_cache = |file: &DaemonConfFile| {
        let listed = file.read().urls(cache);
        listed.iter().any(|listed| is_same_cache(listed, url))
    };
    ui.hint(match DaemonConfFile::find() {
        Some(file) if lists_cache(&file) => ui.command(format_args!("unuse {cache} --system")),
        Some(_) if !service::is_from_module() => {
            "remove its URL and keys there; restart nix-daemon after a change to the system's file"
                .to_owned()
        }
        Some(_) | None => generated_advice(cache),
    });
    true
}
