//! Formats the status line that says whether a machine's pushed builds have copies elsewhere in its cluster.

use attic_node_core::api::own_builds::{ServerCopyState, UnreplicatedBuilds};

use crate::format::{bytes, count, suffix};

/// Returns a line like `3 paths (1.20 MiB) only here: 3 being copied; 1 path not on a server yet: s1 is full`.
pub(crate) fn line(builds: &UnreplicatedBuilds) -> String {
    line_for(builds, "here")
}

/// Returns the line about the builds that automatic pushes have left out.
pub(crate) fn stayed_line(builds: u64) -> String {
    let builds = count(builds, "build");
    format!("{builds} in the last week; `attic-node queue list` names them")
}

/// Like [`line()`], with another word for the machine's `location`.
pub(crate) fn line_for(builds: &UnreplicatedBuilds, location: &str) -> String {
    if builds.paths() == 0 {
        return "nothing waits to be copied".to_owned();
    }
    let about = suffix(builds.is_estimate.then_some("about "));
    let mut parts = Vec::new();
    if builds.only_here_paths > 0 {
        let paths = count(builds.only_here_paths, "path");
        // The node may be unable to read the sizes of queued paths.
        let size = match builds.only_here_bytes {
            0 => String::new(),
            size => format!(" ({})", bytes(size)),
        };
        let because = &builds.because;
        parts.push(format!("{about}{paths}{size} only {location}: {because}"));
    }
    if builds.not_on_server_paths > 0 {
        let paths = count(builds.not_on_server_paths, "path");
        let mut servers = Vec::new();
        for (name, state) in &builds.servers {
            servers.push(format!("{name} is {}", state_text(*state)));
        }
        let because = servers.join(", ");
        parts.push(format!("{about}{paths} not on a server yet: {because}"));
    }
    parts.join("; ")
}

fn state_text(state: ServerCopyState) -> &'static str {
    match state {
        ServerCopyState::Copying => "copying",
        ServerCopyState::Full => "full",
        ServerCopyState::Off => "off or paused",
        ServerCopyState::Other => "not copying",
    }
}

#[cfg(test)]
mod tests {
    use attic_node_core::api::own_builds::OnlyHereReason;

    use super::*;

    #[test]
    fn the_line_speaks_of_pushed_paths_and_of_where_they_are() {
        let mut builds = UnreplicatedBuilds::default();
        assert_eq!(line(&builds), "nothing waits to be copied");
        builds.not_on_server_paths = 2;
        builds
            .servers
            .insert("attic".to_owned(), ServerCopyState::Full);
        assert_eq!(line(&builds), "2 paths not on a server yet: attic is full");
        builds.add(OnlyHereReason::Queued, 1, 0);
        assert_eq!(
            line_for(&builds, "there"),
            "1 path only there: queued; 2 paths not on a server yet: attic is full"
        );
    }
}
