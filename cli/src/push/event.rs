//! The events with which a push reports progress, and their receiver.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use attic_store::narinfo::PathInfo;
use attic_store::store_path::StorePath;

/// A progress event. Each path gets exactly one of `Pushed`, `Cached`, `Upstream`, `Excluded` and `Failed`.
#[derive(Debug)]
pub enum PushEvent<'a> {
    /// How far the upload is, and a path that it is working on. Emitted twice a second, if the observer
    /// [requests it](PushObserver::shows_progress).
    Progress(PushProgress, Option<&'a StorePath>),
    /// The upload has ended. The node has accepted this many bytes of chunks, compressed as they were sent.
    Ended(u64),
    /// The path is now in the cache, after sending this many uncompressed bytes in this time.
    Pushed(&'a PathInfo, u64, Duration),
    Cached(&'a PathInfo),
    /// The path is skipped because an upstream has signed it with the key of this name.
    Upstream(&'a PathInfo, &'a str),
    /// The path is left out for this reason, such as `--exclude`. That is no failure.
    Excluded(&'a PathInfo, &'a str),
    /// The path is cached, but has too many references to be announced to the other nodes, so only this node serves it.
    /// This is emitted once, after the path is pushed or found cached.
    Unannounced(&'a StorePath),
    /// Nix will refuse to unpack the path, because this file is nested too deeply or has too long a
    /// name. Emitted each time the NAR is read.
    RefusedByNix(&'a StorePath, &'a Path),
    /// A path that could not be pushed, or an argument that names no valid path, and the reason.
    Failed(&'a str, &'a str),
    /// An object like `log/<derivation>` that could not be sent, and the reason. No path fails.
    ObjectFailed(&'a str, &'a str),
}

/// How far an upload is, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PushProgress {
    /// The total size of the uncompressed NARs of all its paths.
    pub total: u64,
    /// The part of `total` that has been sent, or need not be.
    pub done: u64,
    /// Chunks that have left this machine, compressed as sent.
    pub sent: u64,
    /// Chunks that are about to follow, counted like `sent`.
    pub queued: u64,
}

/// Watches a push. It is called from several tasks, in the order of events for each path, and must not block for long.
pub trait PushObserver: Send + Sync {
    fn event(&self, event: &PushEvent<'_>);

    /// Whether the observer wants [`PushEvent::Progress`], which costs some processor time.
    fn shows_progress(&self) -> bool {
        false
    }

    /// A line about the paths and bytes that were pushed, if the observer's output is for a person.
    fn summary(&self) -> Option<String> {
        None
    }
}
