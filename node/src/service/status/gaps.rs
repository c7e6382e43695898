//! Reports the [gaps](crate::service::caches::gaps) of all caches. Blocks on the disk.

use crate::api::failure::Failure;
use crate::api::inspect::Problem;
use crate::api::inspect::Severity::{Notice, Warning};
use crate::caches::Cache;
use crate::service::Services;
use crate::service::caches::gaps::{GapCause, find_gaps};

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

/// A gap is only a notice if its remover was told that other paths need it, and no pin is affected. The commands name
/// paths, so they are in the detail, which only the admin gets.
fn gap_problem(services: &Services, cache: &Cache) -> Result<Option<Problem>, Failure> {
    let gaps = find_gaps(services, cache, &services.pins(cache, None)?)?;
    if gaps.paths.is_empty() {
        return Ok(None);
    }
    let is_deliberate =
        gaps.of_pinned.is_empty() && gaps.paths.values().all(|cause| *cause != GapCause::Mistake);
    let severity = if is_deliberate { Notice } else { Warning };
    let (quarantined, removed): (Vec<_>, Vec<_>) = gaps
        .paths
        .iter()
        .partition(|(_, cause)| **cause == GapCause::Quarantine);
    let mut steps = Vec::new();
    for (paths, place) in [
        (removed, PLACE_FOR_REMOVED),
        (quarantined, PLACE_FOR_QUARANTINED),
    ] {
        let named = paths.iter().take(NAMED_MAX);
        let named: Vec<String> = named
            .map(|(path, _)| path.full(&cache.settings.store_dir))
            .collect();
        if named.is_empty() {
            continue;
        }
        let mut step = format!(
            "{place}, run `attic-node push {} {}`",
            cache.name,
            named.join(" ")
        );
        if paths.len() > NAMED_MAX {
            step += &format!(", and then the same for {} more", paths.len() - NAMED_MAX);
        }
        steps.push(step);
    }
    let title = "Removed paths are needed by other paths or by pins, which Nix cannot fetch";
    let remedy =
        "Push them again. If they must stay away, remove the paths and pins that need them.";
    Ok(Some(severity.of(title, steps.join("; "), remedy)))
}

const PLACE_FOR_REMOVED: &str = "on a machine that has or builds them";
const PLACE_FOR_QUARANTINED: &str =
    "after building the quarantined ones anew on a machine that you trust";
const NAMED_MAX: usize = 20;
