//! `du`

use attic_node_core::api::{CacheUsage, StoreUsage};

use crate::args::DuArgs;
use crate::context::Context;
use crate::exit::CliError;
use crate::ui::Ui;
use crate::words::{bytes, count};

/// Shows the size of one or all caches, and total disk usage.
pub(super) async fn run(context: &Context, args: &DuArgs) -> Result<(), CliError> {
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
        let plain = bytes(cache.nar_bytes);
        [
            cache.name.to_string(),
            cache.paths.to_string(),
            match cache.quota {
                Some(quota) => format!("{plain} of {}", bytes(quota)),
                None => plain,
            },
            bytes(cache.file_bytes),
        ]
    };
    let mut rows = vec![["CACHE", "PATHS", "PLAIN", "COMPRESSED"].map(str::to_owned)];
    rows.extend(usage.caches.iter().map(row));
    context.ui.table([false, true, true, true], &rows)?;
    print_store(&context.ui, &usage.store)
}

/// Prints total disk usage.
pub(super) fn print_store(ui: &Ui, store: &StoreUsage) -> Result<(), CliError> {
    let limit = store
        .size_cap
        .map_or_else(|| "no limit".into(), |cap| format!("of {}", bytes(cap)));
    let free = store
        .free_bytes
        .map(|free| format!(", {} free", bytes(free)))
        .unwrap_or_default();
    ui.data(format_args!(
        "On disk, deduplicated: {} ({limit}{free})",
        bytes(store.disk_bytes)
    ))?;
    ui.data(format_args!(
        "Chunks: {} in {}",
        store.chunks,
        count(store.packs, "pack")
    ))?;
    if store.full {
        ui.data(
            "No room: pushes are refused, and paths from peers are served without being stored",
        )?;
    }
    if store.damaged_nars > 0 {
        ui.data(format_args!(
            "Damaged and not served: {}",
            count(store.damaged_nars, "NAR")
        ))?;
    }
    Ok(())
}
