//! The position of a record in its author's log: the number of its segment, and its index there.

use crate::ids::RecordId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
// Padding would add four bytes to the row of every path.
#[repr(C, packed(2))]
pub(crate) struct RecordPosition {
    /// The number of its segment. 0 for a record that a checkpoint adds, such as the certificate at the start.
    pub(crate) seq: u32,
    pub(crate) index: u16,
}

impl RecordPosition {
    /// The position in a dot. `None` if its segment number is too large to exist.
    pub(crate) fn of(dot: &RecordId) -> Option<Self> {
        let seq = u32::try_from(dot.seq).ok()?;
        let index = dot.index;
        Some(Self { seq, index })
    }
}
