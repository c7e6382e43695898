//! Takes paths from clients. In a push, `plan` finds the missing paths and stores their chunks, and `commit` publishes
//! them. `upload` takes `nix copy` instead.

pub(crate) mod blocker;
pub(crate) mod chunks;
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
