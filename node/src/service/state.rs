//! The state that the node's API operations keep in memory between requests.

pub(crate) mod fetches; // Remembers Nix's latest fetches, so that statistics count each once.
pub(crate) mod gc_preview; // Predicts the next garbage collection.
pub(crate) mod health_reports; // Caches what other members report about their health.
pub(crate) mod join_state; // Tracks how far this node has got in joining a cluster.
pub(crate) mod log_waits; // Detects that the members' logs of changes have stopped syncing.
pub(crate) mod probes; // Caches checks of the bucket, the clocks and the push queue.
pub(crate) mod progress; // Feeds the progress bar of a waiting command.
pub(crate) mod push_sessions; // Protects uploaded chunks until their paths are published.
pub(crate) mod recent_pushes; // Lists the latest pushes for the web page.
pub(crate) mod ticket_file; // Reads the configured password for joining a cluster.
pub(crate) mod upstream_downloads; // Stores upstream paths that `nix copy --to` has skipped.
