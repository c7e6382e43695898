//! The lines of `doctor PATH` about a path's history: who pushed it, who stores it, and whether it was removed.

use attic_node_core::api::CacheView;
use attic_node_core::api::diagnosis::ServedPath;
use attic_node_core::api::inspect::Problem;
use attic_node_core::api::inspect::Severity::{Error, Notice};
use attic_store::StorePath;

use crate::client::Client;
use crate::format::count;
use crate::show::path_details::{expiry_text, holders_text, reference_count};
use crate::show::pushers::by_whom_and_when;

/// Says who has pushed the path. Empty if it is not in the cache, but comes from an upstream or a Nix store.
pub(super) fn push_lines(served: &ServedPath) -> Vec<String> {
    if !served.is_in_cache {
        return Vec::new();
    }
    let Some((first, later)) = served.pushers.split_first() else {
        return vec!["Who pushed it is unknown: its record does not say".to_owned()];
    };
    let mut lines = vec![format!("It was pushed {}", by_whom_and_when(first))];
    for pusher in later {
        lines.push(format!("It was pushed again {}", by_whom_and_when(pusher)));
    }
    lines
}

/// For each cache that the user may list: the holders of a path, and what keeps it from expiry.
pub(super) async fn retention_lines(
    viewer: &Client,
    caches: &[&CacheView],
    path: &StorePath,
) -> Vec<String> {
    let mut lines = Vec::new();
    for CacheView { name, .. } in caches {
        let Ok(Some(mut details)) = viewer.path_details(name, path.hash()).await else {
            continue;
        };
        // The names of somebody else's machines would mean nothing to a user of a login.
        let holders = &mut details.copies.holders;
        if viewer.is_from_login && !holders.is_empty() {
            *holders = vec![count(holders.len() as u64, "other member")];
        }
        let mut locations = holders_text(&details.copies);
        if details.has_bucket && !details.copies.durable {
            locations += "; it is not in the bucket";
        }
        lines.extend([
            format!("In \"{name}\", {} is stored by {locations}", path.name()),
            format!(
                "Its reference count is {}",
                reference_count(&details.lifetime)
            ),
            expiry_text(&details.lifetime),
        ]);
    }
    lines
}

pub(super) fn pushed_here_first(path: &StorePath) -> Problem {
    Notice.of(
        format!("This machine pushed {} first", path.name()),
        "",
        "If Nix has built it here, that is because the cache did not have it yet.",
    )
}

pub(super) fn removed_problem(what: &str, is_expired: bool) -> Problem {
    let (cause, hint) = if is_expired {
        ("it has expired", "Push it again. Pin it to prevent this.")
    } else {
        (
            "somebody has removed it",
            "Push it again, unless it was removed for a reason.",
        )
    };
    Error.of(format!("The cache had {what}, but {cause}"), "", hint)
}

pub(super) fn quarantined_problem(path: &StorePath) -> Problem {
    Error.of(
        format!("{} was removed from the cache by a quarantine", path.name()),
        "",
        "If this machine has it, delete it with `nix-store --delete`. Then build it from its sources, and push that.",
    )
}

/// Lists the cached paths with the same name, which a user may mistake for this one.
pub(super) async fn same_name_notices(
    viewer: &Client,
    caches: &[&CacheView],
    path: &StorePath,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for cache in caches {
        let others = viewer.same_name_paths(&cache.name, path).await;
        for other in others.unwrap_or_default() {
            let title = format!(
                "\"{}\" has {}, of the same name but with other inputs",
                cache.name, other.path
            );
            let pushed = match &other.pushed_by {
                Some(pusher) => format!("pushed {}", by_whom_and_when(pusher)),
                None => "who pushed it is unknown".to_owned(),
            };
            let hint = match &other.deriver {
                Some(deriver) => format!(
                    "Compare the checkouts, lock files and systems of the two builds. Its derivation is {deriver}."
                ),
                None => {
                    "Compare the checkouts, lock files and systems of the two builds.".to_owned()
                }
            };
            problems.push(Notice.of(title, pushed, hint));
        }
    }
    problems
}
