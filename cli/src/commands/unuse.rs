//! `unuse`

use std::path::Path;

use attic_store::cache_name::CacheName;

use crate::args::UnuseArgs;
use crate::context::{Context, user_nix_conf};
use crate::exit::{CliError, Result};
use crate::nix::effect::{Settings, places_of};
use crate::nix_conf::{edit, is_same_cache};
use crate::system::changes::{Changes, warn_of_edit};
use crate::system::conf::{ConfFile, SystemConf};
use crate::system::{substituters, token};
use crate::ui::Ui;

/// Removes the lines and the token that `use` added. Needs no running node. If the cache is used
/// from several nodes, the endpoint or else the data directory selects one.
pub(super) async fn run(context: &Context, args: &UnuseArgs) -> Result<()> {
    let (ui, cache) = (&context.ui, &args.cache);
    let named = context
        .named_endpoint()?
        .and_then(|endpoint| endpoint.cache_url(cache));
    // Find the node as other commands do. An unreadable configuration matches no node.
    let own = context
        .own_endpoint()
        .ok()
        .and_then(|endpoint| endpoint.cache_url(cache));
    let (path, removed) = match SystemConf::find() {
        SystemConf::Managed if args.system => {
            let message = "nix.conf is built from the system's configuration: change that";
            if let Some(url) = named.or(own) {
                let changes = Changes::as_root(ui, false)?;
                token::withdraw(&changes, context.client().ok().as_ref(), &url).await?;
            }
            return Err(CliError::Incomplete(message.to_owned()));
        }
        SystemConf::File(file) if args.system => (
            file.path().to_owned(),
            remove_for_all(ui, cache, &file, named.as_deref())?,
        ),
        SystemConf::Managed | SystemConf::File(_) => {
            let path = user_nix_conf()?;
            let removed = remove_for_user(ui, cache, &path, named.as_deref(), own.as_deref())?;
            (path, removed)
        }
    };
    let was_in_use = !removed.is_empty();
    let urls = if was_in_use {
        removed
    } else {
        Vec::from_iter(named.or(own))
    };
    let (changes, client) = (Changes { ui, dry_run: false }, context.client().ok());
    for url in &urls {
        token::withdraw(&changes, client.as_ref(), url).await?;
    }
    report(ui, cache, &path, &urls, was_in_use);
    Ok(())
}

/// Returns the URLs that were removed.
fn remove_for_all(
    ui: &Ui,
    cache: &CacheName,
    file: &ConfFile,
    named: Option<&str>,
) -> Result<Vec<String>> {
    let mut urls = file.read().urls(cache);
    urls.retain(|url| named.is_none_or(|named| is_same_cache(named, url)));
    substituters::edit(&Changes::as_root(ui, false)?, file, |conf| {
        for url in &urls {
            conf.remove(cache, url);
        }
    })?;
    Ok(urls)
}

/// Returns the URL that was removed, if any.
fn remove_for_user(
    ui: &Ui,
    cache: &CacheName,
    path: &Path,
    named: Option<&str>,
    own: Option<&str>,
) -> Result<Vec<String>> {
    let (mut urls, mut removed) = (Vec::new(), None);
    let edited = edit(path, |conf| {
        urls = conf.urls(cache);
        let only = urls.first().filter(|_| urls.len() == 1).map(String::as_str);
        removed = named
            .or(only)
            .or(own)
            .filter(|url| conf.remove(cache, url))
            .map(str::to_owned);
        warn_of_edit(ui, path, conf);
        removed.is_some()
    });
    edited.map_err(CliError::file("edit", path))?;
    if removed.is_none() && !urls.is_empty() {
        let urls = urls.join(" and ");
        return Err(CliError::Usage(format!(
            "\"{cache}\" is in use from {urls}; name its node with --endpoint or --data-dir"
        )));
    }
    Ok(Vec::from_iter(removed))
}

/// Asks Nix whether it still substitutes from one of `urls`.
fn report(ui: &Ui, cache: &CacheName, path: &Path, urls: &[String], was_in_use: bool) {
    let path = path.display();
    let settings = match Settings::of_user() {
        Ok(settings) => settings,
        Err(error) => {
            ui.note(format_args!(
                "The lines of `use {cache}` are not in {path} now"
            ));
            return ui.warn(format_args!(
                "Nix cannot be asked whether it still uses the cache: {error}"
            ));
        }
    };
    let Some(url) = urls.iter().find(|url| settings.has_substituter(url)) else {
        return ui.note(if was_in_use {
            format!("✅ Nix no longer substitutes from \"{cache}\" ({path})")
        } else {
            format!("\"{cache}\" was not in use ({path})")
        });
    };
    let places = places_of(url).join(" and ");
    ui.warn(format_args!(
        "Nix still substitutes from \"{cache}\", which is named in {places}"
    ));
    let has_block = |file: &ConfFile| {
        file.read()
            .urls(cache)
            .iter()
            .any(|it| is_same_cache(it, url))
    };
    ui.hint(match SystemConf::find() {
        SystemConf::File(file) if has_block(&file) => {
            format!("sudo attic-node unuse {cache} --system")
        }
        _ => {
            "remove its URL and keys there; restart nix-daemon after a change to the system's file"
                .to_owned()
        }
    });
}
