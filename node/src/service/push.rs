//! Takes paths from clients. In a push, `plan` finds the missing paths and stores their chunks, `commit` publishes
//! them, and `session_reaper` ends idle sessions. `upload` takes `nix copy` instead, and `uses` delays paths' expiry.
//!
//! - `private`, `quarantine` and `blocker` find paths that would leak, paths removed as bad, and reasons to wait.
//! - With `signing`, a member without the cache's key has paths signed by another, which runs `sign_for_peer`.
//! - `own_builds` finds the builds that exist only here, and `servers` why the always-on members do not have them.

pub(crate) mod blocker;
pub(crate) mod commit;
pub(crate) mod own_builds;
pub(crate) mod plan;
pub(crate) mod private;
mod quarantine;
pub(crate) mod servers;
pub(crate) mod session_reaper;
pub(crate) mod sign_for_peer;
pub(crate) mod signing;
pub(crate) mod upload;
pub(crate) mod uses;
