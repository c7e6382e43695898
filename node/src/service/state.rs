//! The state that operations keep in memory between requests.

pub(crate) mod fetches;
pub(crate) mod gc_preview;
pub(crate) mod health_reports;
pub(crate) mod join_state;
pub(crate) mod log_waits;
pub(crate) mod probes;
pub(crate) mod progress;
pub(crate) mod push_sessions;
pub(crate) mod recent_pushes;
pub(crate) mod ticket_file;
pub(crate) mod upstream_downloads;
