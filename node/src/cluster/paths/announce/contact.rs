//! The state of this node's contact with the members that may remove paths. `references.rs` checks and uses it.

use std::collections::BTreeMap;
use std::time::Instant;

use attic_p2p::ids::NodeId;

#[derive(Default)]
pub(super) struct WriterContact {
    /// The end of this node's log when it last lost contact with a member. It is `None` until the log is writable.
    pub(super) lost_at: Option<u64>,
    /// Whether all writers have replied to the last check, and none has disconnected since.
    pub(super) is_complete: bool,
    /// The connected writers that have failed a check, with the time of that.
    pub(super) silent_since: BTreeMap<NodeId, Instant>,
    /// When an upload last checked the connected writers, and when it last checked all.
    pub(super) upload_checked_at: Option<Instant>,
    pub(super) upload_checked_all_at: Option<Instant>,
}
