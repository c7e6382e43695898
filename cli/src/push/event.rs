//! The progress that a push reports.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use attic_store::narinfo::PathInfo;
use attic_store::store_path::StorePath;

/// A progress event. An uploaded path starts, advances and ends exactly once, but starts again on a
/// retry. Other paths end immediately.
#[derive(Debug)]
pub enum Event<'a> {
    /// Reading of the path's NAR has started.
    Started(&'a PathInfo),
    /// This many bytes of the NAR have been read so far.
    Advanced(&'a StorePath, u64),
    /// The path is now in the cache, after sending this many uncompressed bytes in this time.
    Pushed(&'a PathInfo, u64, Duration),
    /// The path was already in the cache.
    Cached(&'a PathInfo),
    /// The path is skipped because the upstream key of this name signed it.
    Upstream(&'a PathInfo, &'a str),
    /// The path is left out by `--exclude` or `--size-max`, for this reason.
    Excluded(&'a PathInfo, &'a str),
    /// The path is cached, but the node cannot announce it to the cluster. Emitted once, after the
    /// path is pushed or found cached.
    Unannounced(&'a StorePath),
    /// Nix will refuse to unpack the path, because this file is nested too deeply or has too long a
    /// name. Emitted each time the NAR is read.
    Refused(&'a StorePath, &'a Path),
    /// A path that could not be pushed, and the reason.
    Failed(&'a StorePath, &'a str),
    /// An argument that names no valid path, and the reason.
    Unusable(&'a str, &'a str),
    /// An object like `log/<derivation>` that could not be sent, and the reason. No path fails.
    ObjectFailed(&'a str, &'a str),
}

/// Watches a push. Called from several tasks, in the order of events for each path; must not block
/// for long.
pub trait Observer: Send + Sync {
    /// Handles an event.
    fn event(&self, event: &Event<'_>);
}
