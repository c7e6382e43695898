//! Whether a machine's builds are with the team.

use attic_node_core::api::own_builds::OwnBuilds;

use crate::format::{bytes, count, suffix};

pub(crate) fn line(builds: &OwnBuilds) -> String {
    match builds.only_here_paths {
        0 => "all are with the team".to_owned(),
        _ => only_here(builds),
    }
}

/// `3 paths (1.20 MiB) only here: 1 queued, 2 being copied`
pub(crate) fn only_here(builds: &OwnBuilds) -> String {
    let about = suffix(builds.is_estimate.then_some("about "));
    let paths = count(builds.only_here_paths, "path");
    // The node may be unable to read the sizes of queued paths.
    let size =
        (builds.only_here_bytes > 0).then(|| format!(" ({})", bytes(builds.only_here_bytes)));
    format!(
        "{about}{paths}{} only here: {}",
        suffix(size),
        builds.because
    )
}
