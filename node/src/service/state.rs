//! The state that operations keep in memory between requests.

pub(crate) mod fetches;
pub(crate) mod join_state;
pub(crate) mod log_waits;
pub(crate) mod next_collection;
pub(crate) mod probes;
pub(crate) mod progress;
pub(crate) mod pusher_downloads;
pub(crate) mod recent_pushes;
pub(crate) mod sessions;
pub(crate) mod ticket_file;
pub(crate) mod verdicts;
