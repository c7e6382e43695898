//! Takes paths from clients: plans a push, stores its chunks, and has its paths signed and published.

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
