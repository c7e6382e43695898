//! Works out from Nix's settings which builds it can run on this machine, and how many at once. The build hook needs
//! this so that it announces a build to the cluster only if the build will really start.

use std::process::{Command, Stdio};

use crate::build_hook::protocol::HookRequest;
use crate::nix::program::stdout_of;
use crate::nix::settings::NixSettings;

pub(super) struct BuildSlots {
    /// Nix's setting `max-jobs`.
    pub(super) jobs: usize,
    /// The number of build users, of which each build needs one. Debian creates only ten.
    pub(super) users: usize,
}

impl BuildSlots {
    pub(super) fn of(settings: &NixSettings) -> Self {
        let max_jobs = settings.get("max-jobs");
        let jobs = max_jobs.and_then(|jobs| jobs.parse().ok()).unwrap_or(1);
        let needs_users = jobs > 1 && settings.get("auto-allocate-uids") != Some("true");
        let users = match settings.get("build-users-group") {
            Some(group) if needs_users => count_members(group).unwrap_or(jobs),
            _ => jobs,
        };
        Self { jobs, users }
    }
}

pub(super) fn is_buildable_here(settings: &NixSettings, request: &HookRequest) -> bool {
    let has = |list, word: &String| settings.list(list).any(|listed| listed == word);
    let mut features = request.features.iter();
    (has("system", &request.system) || has("extra-platforms", &request.system))
        && features.all(|feature| has("system-features", feature))
}

/// Counts the members of a Unix group, at least one. Returns `None` on macOS, which has no `getent`.
fn count_members(group: &str) -> Option<usize> {
    let mut getent = Command::new("getent");
    let entry = stdout_of(getent.args(["group", "--", group]).stdin(Stdio::null()))?;
    Some(entry.rsplit(':').next()?.split(',').count())
}
