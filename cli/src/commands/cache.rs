//! `cache create | list | info | configure | destroy`: manages a node's caches through its API.

use attic_node_core::api::advice::add_right;
use attic_node_core::api::token::CachePattern;
use attic_node_core::api::{
    CacheCreateRequest, CachePatch, CacheView, PeerState, RetentionPeriod, Role,
};
use attic_node_core::config::keys::NIXOS_KEY;
use attic_store::cache_name::CacheName;
use serde_json::json;

use crate::args::flags::{ConfirmArgs, JsonArgs};
use crate::args::{
    CacheCommand, CacheConfigureArgs, CacheCreateArgs, CacheSettingsArgs, PublicKeyOrEmpty,
};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{bytes, span};
use crate::input::secret_key::read_secret_key;
use crate::show::caveats::{after_caveats, show_caveats};
use crate::show::cluster::member_label;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, subcommand: CacheCommand) -> Result<()> {
    match subcommand {
        CacheCommand::Create(args) => create(context, args).await,
        CacheCommand::List { json, .. } => list(context, json).await,
        CacheCommand::Info(args) => info(context, &args.cache, args.json).await,
        CacheCommand::Configure(args) => configure(context, &args).await,
        CacheCommand::Destroy {
            cache,
            confirm,
            json,
        } => destroy(context, &cache, confirm, json).await,
    }
}

async fn create(context: &Context, args: CacheCreateArgs) -> Result<()> {
    let ui = &context.ui;
    let key = args.key_file.as_deref().map(read_secret_key).transpose()?;
    let client = context.client()?;
    let mut settings = patch_from_args(&args.settings);
    settings.shared = args.local.then_some(false);
    settings.public.get_or_insert(settings.team == Some(true));
    let create = CacheCreateRequest {
        name: args.cache,
        settings,
        key,
    };
    let view = after_caveats(ui, client.create_cache(&create).await?);
    if !args.settings.skip_signed_by.is_empty() {
        warn_of_dropped_upstream(ui, &view);
    }
    warn_of_excluded_servers(ui, &client, &view).await;
    if !args.local {
        warn_of_node_local_settings(ui, &args.settings, &view);
    }
    if args.json.json {
        return ui.json(&view);
    }
    ui.note(format_args!("✅ Created cache \"{}\"", view.name));
    if let Some(why) = &view.unshared_because {
        ui.warn(format_args!(
            "the cache is on this node only, because {why}"
        ));
    }
    print_cache(ui, &view)
}

async fn list(context: &Context, json: JsonArgs) -> Result<()> {
    let ui = &context.ui;
    let caches = context.client()?.caches().await?;
    if json.json {
        return ui.json(&caches);
    }
    let row = |view: &CacheView| {
        [
            view.name.to_string(),
            visibility(view).to_owned(),
            view.priority.to_string(),
            if view.team { "yes" } else { "no" }.to_owned(),
        ]
    };
    let head = ["CACHE", "VISIBILITY", "PRIORITY", "TEAM"];
    ui.table(head, 2..3, caches.iter().map(row))?;
    for view in &caches {
        if let Some(founded) = &view.founded_as {
            ui.note(format_args!("{} is the cluster's \"{founded}\"", view.name));
        }
    }
    Ok(())
}

async fn info(context: &Context, cache: &CacheName, json: bool) -> Result<()> {
    let client = context.client()?;
    let view = client.cache(cache).await?;
    if json {
        return context.ui.json(&view);
    }
    if let Some(url) = client.endpoint().cache_url(cache) {
        context.ui.data(format_args!("URL: {url}"))?;
    }
    print_cache(&context.ui, &view)
}

async fn configure(context: &Context, args: &CacheConfigureArgs) -> Result<()> {
    let ui = &context.ui;
    let patch = CachePatch {
        shared: args.share.then_some(true),
        ..patch_from_args(&args.settings)
    };
    if patch == CachePatch::default() {
        return Err(CliError::Usage(
            "nothing to change; see --help for the settings".to_owned(),
        ));
    }
    let client = context.client()?;
    // A new list of keys may drop that of cache.nixos.org. Assume so if the token may not read the old list.
    let may_drop = patch.skip_signed_by.is_some() && {
        let before = client.cache(&args.cache).await.ok();
        before.is_none_or(|view| is_nixos_key_skipped(&view))
    };
    let view = after_caveats(ui, client.patch_cache(&args.cache, &patch).await?);
    if may_drop {
        warn_of_dropped_upstream(ui, &view);
    }
    if args.share {
        warn_of_excluded_servers(ui, &client, &view).await;
    }
    warn_of_node_local_settings(ui, &args.settings, &view);
    if args.json.json {
        return ui.json(&view);
    }
    ui.note(format_args!("✅ Configured cache \"{}\"", view.name));
    print_cache(ui, &view)
}

fn is_nixos_key_skipped(view: &CacheView) -> bool {
    let mut keys = view.skip_signed_by.iter().chain(&view.upstream_key_names);
    keys.any(|key| key.starts_with("cache.nixos.org-"))
}

fn warn_of_dropped_upstream(ui: &Ui, view: &CacheView) {
    if !is_nixos_key_skipped(view) && !view.cache_everything {
        ui.warn("the new list lacks the key of cache.nixos.org, so pushes now include its paths");
        ui.hint(format_args!(
            "to skip them too, also give --skip-signed-by {NIXOS_KEY}"
        ));
    }
}

/// Names the members that keep all paths, on their disk or in the bucket, but may not read this private cache.
async fn warn_of_excluded_servers(ui: &Ui, client: &Client, view: &CacheView) {
    if view.public || !view.shared {
        return;
    }
    // A tenant may not list the members, and could not change their rights.
    let Ok(peers) = client.peers().await else {
        return;
    };
    let name = view.founded_as.as_ref().unwrap_or(&view.name);
    for peer in peers {
        let is_server = peer.keeps_all || peer.role == Role::Keeper;
        let has_left = matches!(peer.state, PeerState::Left { .. });
        if !is_server || has_left || covers(&peer.read, name) || covers(&peer.write, name) {
            continue;
        }
        let server = member_label(ui, peer.node, peer.name.as_deref());
        ui.warn(format_args!(
            "{server} may not read \"{name}\", and so keeps no copies of it"
        ));
        let command = ui.command(add_right(peer.node, "--read", &peer.read, name.as_str()));
        ui.hint(format_args!(
            "to let it, run on an administrator: {command}"
        ));
    }
}

/// Names the members whose latest pushes this node may not know of. Destroying the cache discards those too.
async fn warn_of_absent_writers(ui: &Ui, client: &Client, view: &CacheView) {
    if !view.shared {
        return;
    }
    let name = view.founded_as.as_ref().unwrap_or(&view.name);
    // A tenant may not list the members.
    let peers = client.peers().await.unwrap_or_default();
    let absent: Vec<String> = peers
        .iter()
        .filter(|peer| matches!(peer.state, PeerState::Away { .. }))
        .filter(|peer| !peer.not_dialed && !peer.temporary && covers(&peer.write, name))
        .map(|peer| member_label(ui, peer.node, peer.name.as_deref()))
        .collect();
    if absent.is_empty() {
        return;
    }
    ui.warn(format_args!(
        "members that may push to \"{}\" are out of reach, and their pushes and pins are destroyed too, even those that this node has not seen: {}",
        view.name,
        absent.join(", ")
    ));
}

/// Whether one of a member's patterns matches the original name of a cache.
fn covers(patterns: &[String], name: &CacheName) -> bool {
    patterns.iter().any(|text| {
        let pattern = text.parse::<CachePattern>();
        pattern.is_ok_and(|pattern| pattern.matches(name))
    })
}

/// Warns about the given settings that hold only on this node. A node without a cluster gets a note too, since a
/// server is usually set up before the others are invited.
fn warn_of_node_local_settings(ui: &Ui, settings: &CacheSettingsArgs, view: &CacheView) {
    let options = [
        (
            "--skip-signed-by",
            !settings.skip_signed_by.is_empty() && view.own_skip_list,
        ),
        (
            "--cache-everything",
            settings.cache_everything.is_some() && view.own_cache_everything,
        ),
        ("--quota", settings.quota.is_some()),
    ];
    let given: Vec<&str> = options
        .into_iter()
        .filter_map(|(option, is_given)| is_given.then_some(option))
        .collect();
    if given.is_empty() {
        return;
    }
    let given = given.join(", ");
    if view.shared {
        ui.warn(format_args!("set only on this node: {given}"));
        let name = view.founded_as.as_ref().unwrap_or(&view.name);
        let place = match settings.quota {
            Some(_) => "on each member that should have it",
            None => "on an administrator, to set it for all members",
        };
        ui.hint(format_args!(
            "give the same to `attic-node cache configure {name}` {place}"
        ));
    } else {
        ui.note(format_args!(
            "Set only on this node, even if the cache is shared later: {given}"
        ));
    }
}

async fn destroy(
    context: &Context,
    cache: &CacheName,
    confirm: ConfirmArgs,
    json: JsonArgs,
) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let view = match client.cache(cache).await {
        // The right to destroy a private cache does not include the right to see it.
        Err(error) if error.status() == Some(403) => json!({ "name": cache }),
        view => {
            let view = view?;
            warn_of_absent_writers(ui, &client, &view).await;
            json!(view)
        }
    };
    let question =
        format_args!("Destroy cache \"{cache}\" with all its paths, its pins and its key?");
    ui.confirm(confirm, question)?;
    show_caveats(ui, &client.destroy_cache(cache).await?.caveats);
    if json.json {
        return ui.json(&view);
    }
    ui.note(format_args!("✅ Destroyed cache \"{cache}\""));
    Ok(())
}

fn print_cache(ui: &Ui, view: &CacheView) -> Result<()> {
    let mut lines = vec![
        ("Name", view.name.to_string()),
        ("Visibility", visibility(view).to_owned()),
        ("Readers", readers_text(view).to_owned()),
        ("Team", view.team.to_string()),
        ("Tenant", view.tenant.to_string()),
        ("Cluster", sharing_text(view)),
        ("Priority", view.priority.to_string()),
        ("RetentionPeriod", retention_text(view)),
        ("KeepReferences", view.keep_references.to_string()),
        ("Quota", view.quota.map_or_else(|| "none".to_owned(), bytes)),
        ("StoreDir", view.store_dir.clone()),
        ("PublicKey", view.public_key.clone()),
    ];
    let each = |name, values: &[String]| {
        let fields = values.iter().map(|value| (name, value.clone()));
        fields.collect::<Vec<_>>()
    };
    lines.extend(each("OldPublicKey", &view.old_public_keys));
    lines.extend(each("SkipSignedBy", &view.skip_signed_by));
    lines.extend(each("SkipSignedByName", &view.upstream_key_names));
    lines.push(("CacheEverything", view.cache_everything.to_string()));
    lines.extend(each("RequireSignedBy", &view.require_signed_by));
    ui.fields(&lines)?;
    // Scripts that were written for attic look for this line on standard error.
    if ui.data_screen().is_none() && !ui.is_terminal() {
        ui.note(format_args!("Public Key: {}", view.public_key));
    }
    Ok(())
}

fn visibility(view: &CacheView) -> &'static str {
    if view.public { "public" } else { "private" }
}

/// Says who can read the cache, since attic's word "public" suggests the whole internet.
fn readers_text(view: &CacheView) -> &'static str {
    if !view.is_open() {
        "only those with a token for it"
    } else if view.is_closed_to_visitors() {
        "whoever can reach a node that has it, without a token; over https or through a proxy only if [[cache]] says public = true"
    } else {
        "whoever can reach a node that has it, without a token"
    }
}

fn sharing_text(view: &CacheView) -> String {
    let shared = match (view.shared, view.public) {
        (false, _) => "no, on this node alone",
        (true, true) => "shared",
        (true, false) => "shared with members that may read it",
    };
    match &view.founded_as {
        Some(founded) => format!("{shared}, as {founded}"),
        None => shared.to_owned(),
    }
}

fn patch_from_args(settings: &CacheSettingsArgs) -> CachePatch {
    CachePatch {
        public: (settings.public || settings.private).then_some(settings.public),
        priority: settings.priority,
        store_dir: settings.store_dir.as_ref().map(ToString::to_string),
        skip_signed_by: key_list(&settings.skip_signed_by),
        // Explicit keys also replace the upstream key names.
        upstream_key_names: key_list(&settings.skip_signed_by).map(|_| Vec::new()),
        cache_everything: settings.cache_everything,
        require_signed_by: key_list(&settings.require_signed_by),
        shared: None,
        retention_period: match (settings.retention_period, settings.reset_retention_period) {
            (Some(period), _) => Some(RetentionPeriod::Period(period.as_secs())),
            (None, true) => Some(RetentionPeriod::Global),
            (None, false) => None,
        },
        keep_references: settings.keep_references,
        tenant: settings.tenant,
        team: settings.team,
        quota: settings.quota,
    }
}

fn retention_text(view: &CacheView) -> String {
    match view.retention_period {
        RetentionPeriod::Global => "gc.default-retention-period".to_owned(),
        RetentionPeriod::Period(0) => "for ever".to_owned(),
        RetentionPeriod::Period(seconds) => span(seconds),
    }
}

fn key_list(keys: &[PublicKeyOrEmpty]) -> Option<Vec<String>> {
    let given = keys.iter().flatten().map(ToString::to_string).collect();
    (!keys.is_empty()).then_some(given)
}
