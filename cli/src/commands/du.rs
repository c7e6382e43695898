//! `du`

use attic_node_core::api::CacheUsage;

use crate::args::DuArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{bytes, suffix};
use crate::show::storage::print_store;

pub(super) async fn run(context: &Context, args: &DuArgs) -> Result<()> {
    let client = context.client()?;
    let mut usage = client.usage().await?;
    if let Some(name) = &args.cache {
        client.cache(name).await?;
        usage.caches.retain(|cache| cache.name == *name);
    }
    if args.json {
        return context.ui.json(&usage);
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
    context.ui.table(head, 1..4, usage.caches.iter().map(row))?;
    print_store(&context.ui, &usage.store)
}
