//! The kinds of change that a directory watch can wait for, and the events that it returns.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchedChangeKind {
    /// A file that was written to has been closed.
    Written,
    /// The lock file of a store path has been removed, which Nix does once the path is valid. The removal of other
    /// files may be reported too.
    Unlocked,
}

/// Events since the previous read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WatchEvents {
    /// Names of the files, without those that are not UTF-8.
    pub(crate) names: Vec<String>,
    /// The Unix time in seconds since which events may be lost, as after an overflow.
    pub(crate) missed_since: Option<u64>,
}

pub(super) const LOCK_SUFFIX: &str = ".lock";
