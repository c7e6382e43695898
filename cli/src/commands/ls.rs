//! `ls`: lists the paths of a cache, on this node or in the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use attic_node_core::api::PathView;
use attic_node_core::api::inspect::Lifetimes;
use attic_store::store_path::{StoreDir, StorePathHash};
use tokio::task::JoinSet;

use self::printer::ListingPrinter;
use crate::args::{LsArgs, PathName};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result, fail_with};
use crate::format::count;
use crate::input::cache_paths::all_found;
use crate::show::path_facts::places;
use crate::ui::Ui;

mod printer;

pub(super) async fn run(context: &Context, args: &LsArgs) -> Result<()> {
    let client = context.viewer()?;
    let store_dir = client.cache(&args.cache).await?.store_dir;
    let store_dir: StoreDir = store_dir.parse().unwrap_or_default();
    if args.cluster {
        require_cluster_listing(&client, args).await?;
    }
    let mut printer = ListingPrinter::new(&context.ui, args, store_dir);
    if args.paths.is_empty() {
        return list_all(&client, args, printer).await;
    }
    let mut found = look_up(&client, args).await?;
    let mut elsewhere = BTreeMap::new();
    if !args.cluster {
        (found, elsewhere) = found.into_iter().partition(|(_, view)| is_here(view));
        for view in found.values_mut() {
            view.copies = None;
        }
    }
    if printer.shows_lifetimes() {
        printer.lifetimes = lifetimes_of(&client, args, &found).await?;
    }
    printer.print_headings()?;
    printer.print(found.values())?;
    note_elsewhere(&context.ui, args, elsewhere.len() as u64);
    check_named(&client, args, &found, &elsewhere).await
}

type Paths = BTreeMap<StorePathHash, PathView>;

async fn list_all(client: &Client, args: &LsArgs, mut printer: ListingPrinter<'_>) -> Result<()> {
    if printer.shows_lifetimes() {
        printer.lifetimes = client.lifetimes(&args.cache).await?;
    }
    printer.print_headings()?;
    let mode = if args.cluster { "list" } else { "count" };
    let only = if args.long || args.json {
        ""
    } else {
        "&only=names"
    };
    let mut elsewhere = 0;
    let mut next = Some(String::new());
    while let Some(after) = next {
        let query = format!("?elsewhere={mode}{only}{after}");
        let page = client.paths(&args.cache, &query).await?;
        printer.print_names(&page.names)?;
        printer.print(&page.paths)?;
        elsewhere += page.elsewhere.unwrap_or(0);
        next = page.next.map(|after| format!("&after={after}"));
    }
    note_elsewhere(printer.ui, args, elsewhere);
    Ok(())
}

/// Gets the lifetimes of `paths`. For a few, one request each is quicker than having the node read the whole cache.
async fn lifetimes_of(client: &Client, args: &LsArgs, paths: &Paths) -> Result<Lifetimes> {
    if paths.len() > EXPLAINED_MAX {
        return Ok(client.lifetimes(&args.cache).await?);
    }
    let mut lifetimes = Lifetimes::new();
    for hash in paths.keys() {
        // Errors are ignored, since an older node may refuse this request to this caller.
        if let Ok(Some(facts)) = client.path_facts(&args.cache, hash).await {
            lifetimes.insert(*hash, facts.lifetime.summary());
        }
    }
    Ok(lifetimes)
}

/// Fails if the node is too old for `--cluster`: it would list only its own paths, without saying so.
async fn require_cluster_listing(client: &Client, args: &LsArgs) -> Result<()> {
    let page = client
        .paths(&args.cache, "?elsewhere=count&limit=1")
        .await?;
    if page.elsewhere.is_none() {
        let message = "the node is too old for --cluster: upgrade and restart it";
        return Err(CliError::Incomplete(message.to_owned()));
    }
    Ok(())
}

fn is_here(view: &PathView) -> bool {
    view.copies.as_ref().is_none_or(|copies| copies.here)
}

fn note_elsewhere(ui: &Ui, args: &LsArgs, paths: u64) {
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
    listed: &Paths,
    elsewhere: &Paths,
) -> Result<()> {
    let missing = || {
        args.paths
            .iter()
            .filter(|path| !listed.contains_key(&path.hash))
    };
    if missing().count() > EXPLAINED_MAX {
        let names: Vec<&str> = missing().map(|path| path.text.as_str()).collect();
        let place = if args.cluster {
            "in the cluster"
        } else {
            "on this node"
        };
        return fail_with([format!("not stored {place}: {}", names.join(", "))]);
    }
    let mut absent = BTreeSet::new();
    let mut errors = Vec::new();
    for PathName { hash, text, .. } in missing() {
        if let Some(copies) = elsewhere.get(hash).and_then(|view| view.copies.as_ref()) {
            errors.push(format!(
                "{text} is not stored on this node, but by {}",
                places(copies)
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
    if let Err(error) = all_found(&args.cache, &args.paths, |hash| !absent.contains(hash)) {
        errors.push(error.to_string());
    }
    fail_with(errors)
}

/// Looks up the named paths that the cache has, and with `--closure` also their closures.
async fn look_up(client: &Client, args: &LsArgs) -> Result<Paths> {
    let mut seen: BTreeSet<_> = args.paths.iter().map(|path| path.hash).collect();
    let mut found = BTreeMap::new();
    let mut todo: Vec<_> = seen.iter().copied().collect();
    let mut requests = JoinSet::new();
    loop {
        while requests.len() < REQUESTS_MAX
            && let Some(hash) = todo.pop()
        {
            let client = client.clone();
            let cache = args.cache.clone();
            requests.spawn(async move { client.path(&cache, hash).await });
        }
        let Some(answer) = requests.join_next().await else {
            return Ok(found);
        };
        let Some(view) = answer?? else { continue };
        if args.closure && (args.cluster || is_here(&view)) {
            let references = view.info.references.iter().map(|path| *path.hash());
            todo.extend(references.filter(|hash| seen.insert(*hash)));
        }
        found.insert(*view.info.path.hash(), view);
    }
}

const REQUESTS_MAX: usize = 8;
/// The most paths to query one by one, since the node may query members and upstreams for each.
const EXPLAINED_MAX: usize = 8;
