//! `unuse`

use crate::args::UnuseArgs;
use crate::context::{Context, user_nix_conf};
use crate::exit::{CliError, Result};
use crate::nix::effect::{is_substituter, system_conf_dir};
use crate::nix_conf::edit;
use crate::system::changes::Changes;
use crate::system::conf::SystemConf;
use crate::system::substituters;

/// Removes the lines that `use` added to the user's `nix.conf`. Needs no running node. If the cache
/// is used from several nodes, the endpoint or else the data directory selects one.
pub(super) fn run(context: &Context, args: &UnuseArgs) -> Result<()> {
    let ui = &context.ui;
    let endpoint = context.named_endpoint()?;
    let named = endpoint.and_then(|endpoint| endpoint.cache_url(&args.cache));
    if args.system {
        return for_all_users(context, args, named);
    }
    let path = user_nix_conf()?;
    // Find the node as other commands do. An unreadable configuration matches no node.
    let own = || context.own_endpoint().ok()?.cache_url(&args.cache);
    let mut others = Vec::new();
    let removed = edit(&path, |conf| {
        let urls = conf.urls(&args.cache);
        let removed = match (&named, urls.as_slice()) {
            (Some(url), _) | (None, [url]) => conf.remove(&args.cache, url),
            (None, _) => own().is_some_and(|url| conf.remove(&args.cache, &url)),
        };
        if !removed {
            others = urls;
        }
        removed
    });
    if !others.is_empty() {
        let (cache, urls) = (&args.cache, others.join(" and "));
        return Err(CliError::Usage(format!(
            "\"{cache}\" is in use from {urls}; name its node with --endpoint or --data-dir"
        )));
    }
    let removed = removed.map_err(CliError::file("edit", &path))?;
    let (cache, path) = (&args.cache, path.display());
    let url = named.or_else(own);
    if url.is_some_and(|url| is_substituter(&url)) {
        let system = system_conf_dir().join("nix.conf");
        ui.warn(format_args!(
            "Nix still substitutes from \"{cache}\": a setting outside {path} names it"
        ));
        ui.hint(format_args!(
            "after `use --system` or `install`: sudo attic-node unuse {cache} --system; else remove its \
             lines from {}, and restart nix-daemon",
            system.display()
        ));
    } else if removed {
        ui.note(format_args!(
            "✅ Nix no longer substitutes from \"{cache}\" ({path})"
        ));
    } else {
        ui.note(format_args!("\"{cache}\" was not in use ({path})"));
    }
    Ok(())
}

fn for_all_users(context: &Context, args: &UnuseArgs, named: Option<String>) -> Result<()> {
    let SystemConf::File(file) = SystemConf::find() else {
        return Err(CliError::Incomplete(
            "nix.conf is built from the system's configuration: change that".to_owned(),
        ));
    };
    substituters::edit(&Changes::as_root(&context.ui, false)?, &file, |conf| {
        for url in named.map_or_else(|| conf.urls(&args.cache), |url| vec![url]) {
            conf.remove(&args.cache, &url);
        }
    })
}
