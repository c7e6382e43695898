//! `du`: shows the size of each cache and the disk usage of the node's store.

use attic_node_core::api::CacheUsage;
use attic_node_core::api::inspect::PathTotals;

use crate::args::DuArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{bytes, count, suffix};
use crate::show::storage::print_store;

pub(super) async fn run(context: &Context, args: &DuArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let mut usage = client.usage().await?;
    if let Some(name) = &args.cache {
        // This request only serves to fail if there is no such cache.
        client.cache(name).await?;
        usage.caches.retain(|cache| cache.name == *name);
    }
    if args.json {
        return ui.json(&usage);
    }
    let row = |cache: &CacheUsage| {
        let quota = suffix(cache.quota.map(|quota| format!(" of {}", bytes(quota))));
        [
            cache.name.to_string(),
            cache.paths.to_string(),
            bytes(cache.nar_bytes) + &quota,
            bytes(cache.file_bytes),
        ]
    };
    let head = ["CACHE", "PATHS", "PLAIN", "COMPRESSED"];
    ui.table(head, 1..4, usage.caches.iter().map(row))?;
    print_store(ui, &usage.store)?;
    ui.extra_lines(usage.caches.iter().flat_map(reason_lines))
}

/// Breaks a cache's size down by the reason why its paths are on this disk.
fn reason_lines(cache: &CacheUsage) -> Vec<String> {
    if cache.paths == 0 {
        return Vec::new();
    }
    let Some(reasons) = cache.reasons else {
        return Vec::new();
    };
    let about = suffix(reasons.is_estimate.then_some(", estimated from a sample"));
    let line = |label: &str, totals: PathTotals| {
        let size = bytes(totals.file_bytes);
        format!("  {label:18}{size:>11} in {}", count(totals.paths, "path"))
    };
    vec![
        format!("Compressed paths of \"{}\"{about}:", cache.name),
        line("pushed here", reasons.pushed),
        line("fetched", reasons.fetched),
        line("copies for others", reasons.copies),
    ]
}
