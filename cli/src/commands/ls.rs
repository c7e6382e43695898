//! `ls`

use std::collections::{BTreeMap, BTreeSet};

use attic_node_core::api::PathView;
use attic_store::store_path::{StoreDir, StorePathHash};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::args::LsArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{bytes, date};
use crate::input::cache_paths::all_found;
use crate::show::pushers;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &LsArgs) -> Result<()> {
    let client = context.viewer()?;
    let store_dir = client.cache(&args.cache).await?.store_dir;
    let store_dir: StoreDir = store_dir.parse().unwrap_or_default();
    let print = |view: &PathView| print(&context.ui, args, &store_dir, view);
    if args.long && !args.json && context.ui.data_screen().is_some() {
        context
            .ui
            .data(row(["PLAIN", "COMPRESSED", "PUSHED", "BY", "PATH"]))?;
    }
    if args.paths.is_empty() {
        let mut next = Some(String::new());
        while let Some(query) = next {
            let page = client.paths(&args.cache, &query).await?;
            page.paths.iter().try_for_each(print)?;
            next = page.next.map(|after| format!("?after={after}"));
        }
        return Ok(());
    }
    let found = look_up(&client, args).await?;
    found.values().try_for_each(print)?;
    all_found(&args.cache, &args.paths, |hash| found.contains_key(hash))
}

/// The named paths that the cache has, with their closure if that is asked for.
async fn look_up(client: &Client, args: &LsArgs) -> Result<BTreeMap<StorePathHash, PathView>> {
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
        let references = view.info.references.iter().map(|path| *path.hash());
        todo.extend(references.filter(|hash| args.closure && seen.insert(*hash)));
        found.insert(*view.info.path.hash(), view);
    }
}

/// A line of `ls --json`.
#[derive(Serialize)]
struct Listed<'a> {
    /// In full, as Nix's commands take it.
    store_path: String,
    #[serde(flatten)]
    view: &'a PathView,
}

fn print(ui: &Ui, args: &LsArgs, store_dir: &StoreDir, view: &PathView) -> Result<()> {
    let path = view.info.path.full(store_dir);
    if args.json {
        return ui.json(&Listed {
            store_path: path,
            view,
        });
    }
    if !args.long {
        return ui.data(path);
    }
    let nar_size = bytes(view.info.nar_size);
    let file_size = view.file_size.map_or_else(|| "damaged".to_owned(), bytes);
    if ui.data_screen().is_some() {
        let (pushed, pusher) = match &view.pushed_by {
            Some(pusher) => (date(pusher.at), pushers::name(pusher)),
            None => (String::new(), "unknown".to_owned()),
        };
        return ui.data(row([&nar_size, &file_size, &pushed, &pusher, &path]));
    }
    let published = date(view.published_at);
    ui.data(format_args!(
        "{nar_size:>11} {file_size:>11}  {published}  {path}"
    ))
}

/// A line of `ls -l` on a terminal. The lines are printed as they come, so the widths are fixed.
fn row([nar_size, file_size, pushed, pusher, path]: [&str; 5]) -> String {
    format!("{nar_size:>11} {file_size:>11}  {pushed:20}  {pusher:16}  {path}")
}

const REQUESTS_MAX: usize = 8;
