//! Reports the [gaps](crate::service::caches::gaps) of all caches. Blocks on the disk.

use std::collections::BTreeSet;

use attic_store::StorePath;

use crate::api::failure::Failure;
use crate::api::inspect::Problem;
use crate::api::inspect::Severity::{Notice, Warning};
use crate::caches::Cache;
use crate::service::Services;
use crate::service::caches::gaps::find_gaps;

/// Every member would find the same gaps in a shared cache, so only administrators look for those.
pub(super) fn gap_problems(services: &Services) -> Vec<Problem> {
    let cluster = services.cluster.get();
    let is_admin = cluster.is_some_and(|cluster| cluster.context.members.is_admin());
    let caches = services.local.caches.snapshot();
    caches
        .values()
        .filter(|cache| is_admin || cache.settings.shared_as.is_none())
        // A damaged store is a problem of its own.
        .filter_map(|cache| gap_problem(services, cache).ok().flatten())
        .collect()
}

/// A gap is only a notice if its remover was told that other paths need it, and no pin is affected.
fn gap_problem(services: &Services, cache: &Cache) -> Result<Option<Problem>, Failure> {
    let gaps = find_gaps(services, cache, &services.pins(cache, None)?)?;
    let paths: BTreeSet<&StorePath> = gaps.paths.keys().chain(gaps.of_pinned.values()).collect();
    if paths.is_empty() {
        return Ok(None);
    }
    let is_deliberate =
        gaps.of_pinned.is_empty() && gaps.paths.values().all(|is_unneeded| !is_unneeded);
    let severity = if is_deliberate { Notice } else { Warning };
    let name = &cache.name;
    let named: Vec<String> = paths
        .iter()
        .take(NAMED_MAX)
        .map(|path| path.full(&cache.settings.store_dir).to_string())
        .collect();
    let named = named.join(" ");
    let detail = match paths.len().saturating_sub(NAMED_MAX) {
        0 => format!("in \"{name}\", {named}"),
        more => format!("in \"{name}\", {named} and {more} more"),
    };
    let remedy = format!(
        "On a machine that has or builds them, run `attic-node push {name} {named}`. If they must stay away, remove the paths and pins that need them."
    );
    let title = "Removed paths are needed by other paths or by pins, which Nix cannot fetch";
    Ok(Some(severity.of(title, detail, remedy)))
}

const NAMED_MAX: usize = 3;
