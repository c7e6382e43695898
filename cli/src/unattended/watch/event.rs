//! What a watch of a directory waits for, and what it reports.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A file that was written to has been closed.
    Written,
    Removed,
}

/// Events since the previous read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Events {
    /// Names of the files, in the order of the events; at most some thousand. Names that are not
    /// UTF-8 are left out.
    pub(crate) names: Vec<String>,
    /// After an overflow, the Unix time in seconds since which events may be lost.
    pub(crate) missed_since: Option<u64>,
}
