//! `ls`: lists the paths of a cache, on this node or in the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use attic_node_core::api::PathView;
use attic_node_core::api::inspect::LifetimesByPath;
use attic_store::store_path::{StoreDir, StorePathHash};
use tokio::task::JoinSet;

use self::printer::ListingPrinter;
use crate::args::{LsArgs, StorePathArg};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{Result, fail_with};
use crate::format::count;
use crate::input::cache_paths::check_all_found;
use crate::show::path_details::holders_text;
use crate::ui::Ui;

mod printer;

pub(super) async fn run(context: &Context, args: &LsArgs) -> Result<()> {
    let client = context.viewer()?;
    let store_dir = client.cache(&args.cache).await?.store_dir;
    let store_dir: StoreDir = store_dir.parse().unwrap_or_default();
    let mut printer = ListingPrinter::new(&context.ui, args, store_dir);
    if args.paths.is_empty() {
        return list_all(&client, args, printer).await;
    }
    let mut found = look_up(&client, args).await?;
    let mut elsewhere = BTreeMap::new();
    if !args.cluster {
        (found, elsewhere) = found.into_iter().partition(|(_, view)| is_here(view));
        // Without `--cluster`, the output does not say who else stores a path.
        for view in found.values_mut() {
            view.copies = None;
        }
    }
    if printer.shows_lifetimes() {
        printer.lifetimes = lifetimes_of(&client, args, &found).await?;
    }
    printer.print(found.values())?;
    print_elsewhere_count(&context.ui, args, elsewhere.len() as u64);
    check_named(&client, args, &found, &elsewhere).await
}

type PathsByHash = BTreeMap<StorePathHash, PathView>;

async fn list_all(client: &Client, args: &LsArgs, mut printer: ListingPrinter<'_>) -> Result<()> {
    if printer.shows_lifetimes() {
        printer.lifetimes = client.lifetimes(&args.cache).await?;
    }
    let mode = if args.cluster { "list" } else { "count" };
    let only = if args.long || args.json {
        ""
    } else {
        "&only=names"
    };
    let mut elsewhere = 0;
    let mut next = Some(String::new());
    while let Some(after) = next {
        let query = format!("elsewhere={mode}{only}{after}");
        let page = client.paths(&args.cache, &query).await?;
        printer.print_names(&page.names)?;
        printer.print(&page.paths)?;
        elsewhere += page.elsewhere.unwrap_or(0);
        next = page.next.map(|after| format!("&after={after}"));
    }
    print_elsewhere_count(printer.ui, args, elsewhere);
    Ok(())
}

/// Gets the lifetimes of `paths`. For a few, one request each is quicker than having the node read the whole cache.
async fn lifetimes_of(
    client: &Client,
    args: &LsArgs,
    paths: &PathsByHash,
) -> Result<LifetimesByPath> {
    if paths.len() > SINGLE_QUERIES_MAX {
        return Ok(client.lifetimes(&args.cache).await?);
    }
    let mut lifetimes = LifetimesByPath::new();
    for hash in paths.keys() {
        if let Some(details) = client.path_details(&args.cache, hash).await? {
            lifetimes.insert(*hash, details.lifetime.summary());
        }
    }
    Ok(lifetimes)
}

fn is_here(view: &PathView) -> bool {
    view.copies.as_ref().is_none_or(|copies| copies.here)
}

fn print_elsewhere_count(ui: &Ui, args: &LsArgs, paths: u64) {
    if paths > 0 && !args.cluster {
        ui.note(format_args!(
            "Not listed: {} that only other members or the bucket store. Add --cluster to see all",
            count(paths, "path")
        ));
    }
}

/// Fails if a named path was not listed, and says where it is instead.
async fn check_named(
    client: &Client,
    args: &LsArgs,
    listed: &PathsByHash,
    elsewhere: &PathsByHash,
) -> Result<()> {
    let is_missing = |path: &&StorePathArg| !listed.contains_key(&path.hash);
    let missing = || args.paths.iter().filter(is_missing);
    if missing().count() > SINGLE_QUERIES_MAX {
        let names: Vec<&str> = missing().map(|path| path.text.as_str()).collect();
        let scope = if args.cluster {
            "in the cluster"
        } else {
            "on this node"
        };
        return fail_with([format!("not stored {scope}: {}", names.join(", "))]);
    }
    let mut absent = BTreeSet::new();
    let mut errors = Vec::new();
    for StorePathArg { hash, text, .. } in missing() {
        if let Some(copies) = elsewhere.get(hash).and_then(|view| view.copies.as_ref()) {
            let holders = holders_text(copies);
            errors.push(format!(
                "{text} is not stored on this node, but by {holders}"
            ));
        } else if let Ok(diagnosis) = client.diagnosis(&args.cache, hash).await
            && let Some(served) = diagnosis.served
        {
            errors.push(format!(
                "{text} is not stored on this node, but served from {}",
                served.from
            ));
        } else {
            absent.insert(hash);
        }
    }
    if let Err(error) = check_all_found(&args.cache, &args.paths, |hash| !absent.contains(hash)) {
        errors.push(error.to_string());
    }
    fail_with(errors)
}

/// Looks up the named paths that the cache has, and with `--closure` also their closures.
async fn look_up(client: &Client, args: &LsArgs) -> Result<PathsByHash> {
    let mut seen: BTreeSet<_> = args.paths.iter().map(|path| path.hash).collect();
    let mut found = BTreeMap::new();
    let mut todo: Vec<_> = seen.iter().copied().collect();
    let mut known = client
        .named_paths(&args.cache, todo.clone(), args.closure)
        .await?;
    let mut requests = JoinSet::new();
    loop {
        while requests.len() < REQUESTS_MAX
            && let Some(hash) = todo.pop()
        {
            let client = client.clone();
            let cache = args.cache.clone();
            let view = known.remove(&hash);
            requests.spawn(async move {
                match view {
                    Some(view) => Ok(view),
                    None => client.path(&cache, hash).await,
                }
            });
        }
        let Some(result) = requests.join_next().await else {
            return Ok(found);
        };
        let Some(view) = result?? else { continue };
        if args.closure && (args.cluster || is_here(&view)) {
            let references = view.info.references.iter().map(|path| *path.hash());
            todo.extend(references.filter(|hash| seen.insert(*hash)));
        }
        found.insert(*view.info.path.hash(), view);
    }
}

const REQUESTS_MAX: usize = 8;
/// The most paths to query one by one, since the node may query members and upstreams for each.
const SINGLE_QUERIES_MAX: usize = 8;
