//! Prints a summary of what the machine does after `install`, including what earlier commands have set.

use attic_node_core::api::cluster::CopyPolicy;
use attic_node_core::api::inspect::ReadableCache;
use attic_node_core::api::sharing::{ShareState, StoreOfferStatus};

use crate::context::Context;
use crate::doctor::no_cluster_hint;
use crate::exit::Result;
use crate::format::{bytes, span};
use crate::machine::build_hook;
use crate::machine::new_caches::NewCachePolicy;
use crate::machine::setup::MachineSetup;
use crate::steps::pushing;
use crate::ui::terminal_size::TerminalSize;

/// Prints the features and the next step. `service` is the installed node's context, and `setup` has Nix's settings.
pub(super) async fn print(
    service: &Context,
    setup: &MachineSetup,
    screen: TerminalSize,
) -> Result<()> {
    let client = service.client()?;
    let config = service.config()?;
    let about = client.about().await?;
    let mut caches = about.caches;
    caches.retain(|cache| !setup.urls(&cache.view.name).is_empty());
    let mut lines: Vec<String> = caches.iter().map(fetch_line).collect();
    lines.push(match pushing::cache() {
        Some(cache) => format!("pushes its builds to \"{cache}\""),
        None => "pushes no builds (--push CACHE)".to_owned(),
    });
    lines.push(sharing_line(&client.sharing().await?.offer).to_owned());
    lines.push(match NewCachePolicy::saved_answer() {
        Some(true) => "also uses the cluster's new public caches".to_owned(),
        Some(false) | None => "uses no new caches unless they are team caches".to_owned(),
    });
    lines.push(if build_hook::is_on() {
        "waits for members' builds".to_owned()
    } else {
        "waits for no member's build (--build-once)".to_owned()
    });
    let copies = match config.copies() {
        CopyPolicy::All => "every pushed path",
        CopyPolicy::Some => "its share of the pushed paths",
        CopyPolicy::Own => "no new copies for others",
    };
    lines.push(match config.size_cap() {
        Some(cap) => format!("keeps {copies}, within {}", bytes(cap)),
        None => format!("keeps {copies}, with no size cap"),
    });
    let ui = &service.ui;
    let next_step = if about.in_cluster == Some(false) {
        format!("The node is in no cluster. {}", no_cluster_hint(ui))
    } else {
        "Use Nix as before. `attic-node status` shows what the cache saves.".to_owned()
    };
    ui.note("✅ This machine now");
    ui.notes(screen.wrap_items("  ", &lines));
    ui.note(next_step);
    Ok(())
}

fn fetch_line(cache: &ReadableCache) -> String {
    let expiry = match cache.retention_seconds {
        Some(seconds) => format!("expire after {} without use", span(seconds)),
        None => "never expire".to_owned(),
    };
    format!("fetches from \"{}\", whose paths {expiry}", cache.view.name)
}

fn sharing_line(offer: &StoreOfferStatus) -> &'static str {
    match offer.state {
        ShareState::Undecided | ShareState::Off => "does not share its Nix store (--share-store)",
        ShareState::Paused { .. } | ShareState::PausedByHook => {
            "has paused the sharing of its Nix store"
        }
        ShareState::On if offer.unreadable.is_some() => "cannot read its Nix store to share it",
        ShareState::On if offer.includes_builds() => "shares its Nix store, with local builds",
        ShareState::On => "shares the packages that Nix has downloaded",
    }
}
