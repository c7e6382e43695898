//! Decides which members keep a path, and when one may drop its copy. The node and the simulator both run this code.
//!
//! Start with [`plan()`], which says what happens to a path.
//!
//! A *version* is a path with one particular NAR. A copy of it counts only while a member *promises* it, by a record in
//! its log that commits it to keep the version. Announcements of stored NARs are only hints at where to download.
//!
//! - If a path has too few copies ([`ShortfallReasons`]), every member that stores it requests more from the others,
//!   until enough have promised ([`PromiseSearch`]). All ask the members in the same order, so nothing is copied twice.
//! - A member promises only what it has verified and has [`StorageCapacity`] for. It refuses before any bytes are
//!   transferred ([`EvaluatedKeepRequest::next_step`]).
//! - A member withdraws a promise only after another has confirmed its own ([`handover`](crate::handover)).
//! - A member deletes a promised path only for a reason that the logs show.
//! - The promises of a member that has sent no heartbeat for [`LAPSE_AFTER`] do not count.

pub use crate::copies::cache_members::{
    CacheMembers, LAPSE_AFTER, LocalNodeState, PRESENCE_EVERY, PromisedCopies, RemoteCopyStatus,
};
pub use crate::copies::capacity::StorageCapacity;
pub use crate::copies::plan::{PathAction, plan, should_request_copies};
pub use crate::copies::request::{EvaluatedKeepRequest, KeepStep, LocalCopyState};
pub use crate::copies::search::{KeepReply, PromiseSearch, SearchGoal};
pub use crate::copies::shortfall::ShortfallReasons;
pub use crate::copies::state::{
    LogSyncState, PathMismatch, PathPlanInputs, PlanTrigger, RejoinedPathOrigin, ReplacedVersion,
    RivalAvailability, StoredPath, SweepDepth,
};

mod cache_members;
mod capacity; // How many bytes a member may promise.
mod plan; // What happens to one path on one node.
mod request; // What a member does when it is requested to keep a path.
mod search; // Which members to request a copy from.
mod shortfall; // Whether a path needs another copy.
mod state; // The inputs of `plan`.
