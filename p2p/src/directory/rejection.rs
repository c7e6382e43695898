//! The reasons why a segment is not folded.

use thiserror::Error;

use crate::log::LogError;
use crate::record::LogPosition;
use crate::segment::{ForkProof, SegmentError};

#[derive(Debug, Error)]
pub enum SegmentRejection {
    #[error("segment is known")]
    Duplicate,
    #[error("segments from {next} on are missing")]
    Gap {
        /// The first missing segment.
        next: u64,
    },
    /// The segment depends on a part of another log that is not received or folded yet.
    #[error("waiting for segment {} of {}", .0.seq, .0.node)]
    Waiting(LogPosition),
    /// The author signed two conflicting segments, and is excluded once this proof is folded.
    #[error("author wrote two logs")]
    Fork(Box<ForkProof>),
    #[error("author wrote two logs earlier")]
    ForkedEarlier,
    /// A revocation excludes the segment, or its author is a CI job whose log was dropped.
    #[error("author was revoked")]
    Revoked,
    /// The author has published no certificate for this cluster.
    #[error("author is not a member")]
    NotMember,
    #[error("segment of another cluster")]
    WrongCluster,
    /// The segment does not fit its claimed position.
    #[error("segment does not fit its position in the log")]
    Misplaced,
    /// The author's log has reached the size limit.
    #[error("log of its author is too long")]
    LogTooLong,
    #[error("too many authors")]
    TooManyAuthors,
    #[error("not a segment: {0}")]
    Malformed(#[from] SegmentError),
    /// Log storage failed. The segment is not folded.
    #[error(transparent)]
    Log(#[from] LogError),
}

impl SegmentRejection {
    /// Whether an honest node would have refused the segment instead of forwarding it.
    pub(crate) fn is_misbehaviour(&self) -> bool {
        matches!(
            self,
            Self::NotMember | Self::WrongCluster | Self::Misplaced | Self::Malformed(_)
        )
    }
}
