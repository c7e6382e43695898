//! The state that the node's API operations keep in memory between requests.

pub(crate) mod attic_plans;
pub(crate) mod fetches; // Remembers Nix's latest fetches, so that statistics count each once.
pub(crate) mod gc_preview;
pub(crate) mod health_reports;
pub(crate) mod join_state;
pub(crate) mod log_waits; // Detects that the members' logs of changes have stopped syncing.
pub(crate) mod probes; // Caches checks of the bucket, the clocks and the push queue.
pub(crate) mod progress;
pub(crate) mod push_sessions;
pub(crate) mod recent_pushes;
pub(crate) mod ticket_file;
pub(crate) mod upstream_downloads; // Stores upstream paths that `nix copy --to` has skipped.
