//! `du`

use attic_node_core::api::{CacheUsage, StoreUsage};

use crate::args::DuArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{bytes, count, suffix};
use crate::ui::Ui;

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

pub(super) fn print_store(ui: &Ui, store: &StoreUsage) -> Result<()> {
    let (used, packs) = (bytes(store.disk_bytes), count(store.packs, "pack"));
    let [cap, free] = [store.size_cap, store.free_bytes].map(|len| len.map(bytes));
    let limit = cap.map_or("no limit".into(), |cap| format!("of {cap}"));
    let free = suffix(free.map(|free| format!(", {free} free")));
    ui.field("On disk, deduplicated", format!("{used} ({limit}{free})"))?;
    ui.field("Chunks", format!("{} in {packs}", store.chunks))?;
    if store.full {
        ui.data(
            "No room: pushes are refused, and paths from peers are served without being stored",
        )?;
    }
    ui.count_if_any("Damaged and not served", store.damaged_nars, "NAR")
}
