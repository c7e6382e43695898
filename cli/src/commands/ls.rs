//! `ls`

use std::collections::BTreeSet;

use attic_node_core::api::PathView;
use attic_store::cache_name::CacheName;
use attic_store::references::References;
use attic_store::store_path::{StoreDir, StorePathHash};

use crate::args::{LsArgs, PathName};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{Result, fail_with};
use crate::format::{bytes, date};
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &LsArgs) -> Result<()> {
    let client = context.client()?;
    let store_dir = client.cache(&args.cache).await?.store_dir;
    let store_dir: StoreDir = store_dir.parse().unwrap_or_default();
    let mut wanted = BTreeSet::from_iter(args.paths.iter().map(|path| path.hash));
    if args.closure {
        let mut references = References::default();
        let mut visit = |view: PathView| {
            references.insert(&view.info);
            Ok(())
        };
        for_each_path(&client, &args.cache, &mut visit).await?;
        wanted = references.closure(&wanted);
    }
    let mut found = BTreeSet::new();
    let mut visit = |view: PathView| {
        let hash = *view.info.path.hash();
        if args.paths.is_empty() || wanted.contains(&hash) {
            found.insert(hash);
            print(&context.ui, args, &store_dir, &view)?;
        }
        Ok(())
    };
    for_each_path(&client, &args.cache, &mut visit).await?;
    all_found(&args.cache, &args.paths, |hash| found.contains(hash))
}

async fn for_each_path(
    client: &Client,
    cache: &CacheName,
    visit: &mut dyn FnMut(PathView) -> Result<()>,
) -> Result<()> {
    let mut next = Some(String::new());
    while let Some(query) = next {
        let page = client.paths(cache, &query).await?;
        page.paths.into_iter().try_for_each(&mut *visit)?;
        next = page.next.map(|after| format!("?after={after}"));
    }
    Ok(())
}

pub(super) fn all_found(
    cache: &CacheName,
    asked: &[PathName],
    found: impl Fn(&StorePathHash) -> bool,
) -> Result<()> {
    let absent = asked.iter().filter(|path| !found(&path.hash));
    let paths: Vec<_> = absent.map(|path| path.text.clone()).collect();
    fail_with((!paths.is_empty()).then(|| format!("not in cache {cache}: {}", paths.join(", "))))
}

fn print(ui: &Ui, args: &LsArgs, store_dir: &StoreDir, view: &PathView) -> Result<()> {
    if args.json {
        return ui.json(view);
    }
    let path = view.info.path.full(store_dir);
    if !args.long {
        return ui.data(path);
    }
    let nar_size = bytes(view.info.nar_size);
    let file_size = view.file_size.map_or_else(|| "damaged".to_owned(), bytes);
    let published = date(view.published_at);
    ui.data(format_args!(
        "{nar_size:>11} {file_size:>11}  {published}  {path}"
    ))
}
