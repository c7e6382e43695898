//! `use`: makes the local Nix substitute from a cache, and checks that it does.

use std::path::{Path, PathBuf};

use attic_node_core::api::CacheView;
use attic_node_core::nix_conf::system_conf_dir;
use attic_store::cache_name::CacheName;
use rustix::process::geteuid;

use crate::args::UseArgs;
use crate::client::Client;
use crate::context::{Context, user_nix_conf};
use crate::doctor;
use crate::doctor::Trial;
use crate::doctor::in_use::{check_effect, show_success, use_for_all};
use crate::exit::{CliError, Result, fail_with};
use crate::machine::apply::Restart;
use crate::machine::caches::{NodeCaches, is_abandoned, substituter};
use crate::machine::changes::Changes;
use crate::machine::conf::{Scope, SystemConf};
use crate::machine::setup::host_of;
use crate::machine::{Machine, daemon, narinfo_cache, service, token};
use crate::nix::effect::Settings;
use crate::nix::program::RunError;
use crate::nix_conf::{Substituter, is_same_cache, node_url};
use crate::ui::Ui;

/// Adds a cache to the user's `nix.conf`, or prints the lines to add elsewhere.
pub(super) async fn run(context: &Context, args: &UseArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let cache = client.cache(&args.cache).await?;
    let mut substituter = substituter(client.endpoint(), &cache).ok_or_else(|| {
        let endpoint = client.endpoint();
        CliError::Usage(format!(
            "Nix cannot substitute over {endpoint}; give an http:// endpoint"
        ))
    })?;
    fail_with(substituter.key_error())?;
    if args.print || args.nixos {
        if let Some(public_url) = client.about().await.ok().and_then(|about| about.public_url) {
            substituter.url = format!("{public_url}{}", args.cache);
        }
        if !cache.public {
            note_token(ui, &cache.name, &substituter.url);
        }
        return ui.text(&if args.print {
            substituter.nix_conf_lines()
        } else {
            substituter.nixos_module()
        });
    }
    if let Err(error @ RunError::Failed(_)) = Settings::of_user() {
        return Err(CliError::NixSettings(error));
    }
    let place = LinesTarget::find(args, &substituter)?;
    let changes = if matches!(place, LinesTarget::AddTo(Scope::System(_))) {
        Changes::as_root(ui, args.dry_run)?
    } else {
        Changes {
            ui,
            dry_run: args.dry_run,
        }
    };
    let as_root = (!geteuid().is_root()).then(|| use_for_all(ui, &args.cache));
    match add(
        changes,
        &client,
        &place,
        &cache,
        &substituter,
        as_root.as_deref(),
    )
    .await
    {
        // Root has given Nix a token already.
        Err(CliError::NoTokenForNix { .. })
            if matches!(place, LinesTarget::IsIn(_))
                && !args.dry_run
                && doctor::prove(ui.shell(), &client, &cache).await.is_ok() => {}
        added => added?,
    }
    let path = match place {
        LinesTarget::AddTo(scope) => scope.conf_file().map(Path::to_owned),
        LinesTarget::IsIn(path) => Some(path),
    };
    let Some(path) = path else {
        let remedy = if client.is_of_machine() && service::is_from_module() {
            service::follow_advice(&cache.name, cache.public)
        } else {
            ui.text(&substituter.nixos_module())?;
            "add the module above, and rebuild".to_owned()
        };
        return Err(CliError::Incomplete(format!(
            "this system's nix.conf is built from a configuration: {remedy}"
        )));
    };
    if args.system && !service::is_set_up() {
        ui.note(
            "While the node is down, Nix before 2.32 can fail builds; `unuse --system` ends that.",
        );
    }
    let mut fetches = None;
    if !args.dry_run {
        // Nix takes the refusal of an old token for a miss and caches it, so its cached misses are cleared.
        let has_forgotten = narinfo_cache::forget(&[node_url(&substituter.url).to_owned()]);
        fetches = check_effect(ui, &args.cache, &substituter, &path).await?;
        if fetches != Some(false) {
            note_misses(ui, &cache.name, has_forgotten);
        }
    }
    if fetches == Some(true) {
        fetches = Some(try_cache(ui, &client, &cache, &path).await);
    }
    doctor::brief(ui, &client, |cache| cache.name == args.cache).await;
    let is_unconfirmed = fetches.is_none() && !args.dry_run;
    if fetches == Some(false)
        || (is_unconfirmed && matches!(SystemConf::find(), SystemConf::Managed))
    {
        return Err(CliError::Incomplete(format!(
            "Nix does not substitute from \"{}\"",
            args.cache
        )));
    }
    Ok(())
}

/// Has Nix fetch a test path, and prints the outcome. Returns false only if the fetch has failed.
async fn try_cache(ui: &Ui, client: &Client, cache: &CacheView, conf: &Path) -> bool {
    match doctor::try_alone(client, cache).await {
        Trial::Fetched => show_success(ui, &cache.name, conf),
        Trial::Failed(problem) => {
            ui.notes(doctor::describe(&problem));
            return false;
        }
        Trial::Undecided(reason) => ui.note(format_args!(
            "\"{}\" is in {}, but Nix could not try it: {reason}",
            cache.name,
            conf.display()
        )),
    }
    if let Ok(settings) = Settings::of_user()
        && let Some(problem) = doctor::token_of_daemon(&settings, cache)
    {
        ui.notes(doctor::describe(&problem));
    }
    true
}

fn note_misses(ui: &Ui, cache: &CacheName, has_forgotten: bool) {
    if daemon::is_there() && !geteuid().is_root() {
        ui.note(format_args!(
            "The Nix daemon still remembers its misses in \"{cache}\", for its narinfo-cache-negative-ttl. This makes it forget them: {}",
            use_for_all(ui, cache)
        ));
    } else if !has_forgotten {
        ui.note(format_args!(
            "Nix may still remember its misses in \"{cache}\", for its narinfo-cache-negative-ttl: its cache could not be changed."
        ));
    }
}

/// Explains that a private cache also needs a token, which the printed lines do not contain.
fn note_token(ui: &Ui, cache: &CacheName, url: &str) {
    let host = host_of(url).unwrap_or_default();
    ui.note(format_args!(
        "\"{cache}\" is private, so Nix also needs a token in its netrc-file. Once these lines are in force, this writes one: {}",
        use_for_all(ui, cache)
    ));
    ui.note(format_args!(
        "Or set netrc-file to a secret file of your own, with the line: machine {host} password TOKEN"
    ));
}

/// The nix.conf that gets the lines of a cache, or that has them already.
enum LinesTarget {
    AddTo(Scope),
    /// The system's nix.conf at this path has them. A copy in the user's file would stay after a key rotation, and make
    /// the daemon warn of an untrusted user.
    IsIn(PathBuf),
}

impl LinesTarget {
    fn find(args: &UseArgs, substituter: &Substituter) -> Result<LinesTarget> {
        Ok(match SystemConf::find() {
            SystemConf::Managed if is_set_for_all(substituter) => {
                LinesTarget::IsIn(system_conf_dir().join("nix.conf"))
            }
            SystemConf::Managed if args.system => LinesTarget::AddTo(Scope::Generated),
            SystemConf::File(file) if args.system => LinesTarget::AddTo(Scope::System(file)),
            SystemConf::File(file) if !file.read().add(&args.cache, substituter) => {
                LinesTarget::IsIn(file.path().to_owned())
            }
            SystemConf::Managed | SystemConf::File(_) => {
                LinesTarget::AddTo(Scope::User(user_nix_conf()?))
            }
        })
    }
}

/// Adds the lines and the token. If there is no token for Nix, nothing is changed.
async fn add(
    changes: Changes<'_>,
    client: &Client,
    place: &LinesTarget,
    cache: &CacheView,
    substituter: &Substituter,
    as_root: Option<&str>,
) -> Result<()> {
    let scope = match place {
        LinesTarget::AddTo(Scope::Generated) if !geteuid().is_root() => return Ok(()),
        LinesTarget::AddTo(scope) => scope.clone(),
        LinesTarget::IsIn(_) if cache.public => return Ok(()),
        LinesTarget::IsIn(_) => Scope::Generated,
    };
    let machine = Machine::lock(changes, scope.clone())?;
    let mut wanted = machine.setup();
    if scope.conf_file().is_some() {
        wanted.use_cache(&cache.name, substituter);
        wanted.has_current_defaults = true;
        // The keys are read under the lock, so that they are not older than those that `follow` has written.
        if let Ok(about) = client.about().await {
            NodeCaches::of(client.endpoint(), &about).correct(&mut wanted, is_abandoned);
        }
    }
    let mut own_conf = None;
    if let Scope::User(path) = &scope {
        note_other_nodes(
            changes.ui,
            &cache.name,
            &wanted.urls(&cache.name),
            substituter,
        );
        if cache.public {
            return machine.apply(&wanted, Restart::Never);
        }
        own_conf = Some(path.as_path());
    }
    if !cache.public {
        token::store(changes, client, &mut wanted, &cache.name, own_conf, as_root).await?;
    }
    machine
        .apply_with_tokens(&wanted, Restart::AfterBuilds, Some(client))
        .await
}

fn is_set_for_all(substituter: &Substituter) -> bool {
    Settings::of_system().is_ok_and(|settings| {
        settings.has_substituter(&substituter.url)
            && substituter
                .public_keys
                .iter()
                .all(|key| settings.has_key(key))
    })
}

fn note_other_nodes(ui: &Ui, cache: &CacheName, urls: &[String], substituter: &Substituter) {
    let others: Vec<&str> = urls
        .iter()
        .map(String::as_str)
        .filter(|url| !url.is_empty() && !is_same_cache(url, &substituter.url))
        .collect();
    if !others.is_empty() {
        let urls = others.join(" and ");
        ui.note(format_args!("\"{cache}\" is in use from {urls} as well;"));
        ui.note(format_args!(
            "`attic-node unuse {cache} --endpoint URL-OF-THE-NODE` ends that."
        ));
    }
}
