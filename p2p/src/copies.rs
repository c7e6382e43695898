//! Decides who keeps a path, and who may let go of it. The node and the simulator both run this.
//!
//! Start with [`plan()`], which says what happens to a path.
//!
//! A copy counts only while a member promises it in its log. Announcements of held NARs are hints
//! for downloads, and for whom to ask first.
//!
//! - Every member that stores a path repairs its [`Shortfall`]: it asks the members in the order of
//!   their rank until enough have promised ([`Search`]). All ask the same ones, so nothing is
//!   copied twice.
//! - A member promises only what it has checked and has [`Room`] for, and says so before bytes move
//!   ([`Request::step`]).
//! - It withdraws a promise only after another member has confirmed its own
//!   ([`handover`](crate::handover)).
//! - It deletes a promised path only for a reason that is on record.
//! - The promises of a member that has given no sign of life for [`LAPSE_AFTER`] do not count.

pub use crate::copies::cache_members::{
    CacheMembers, Copies, LAPSE_AFTER, PRESENCE_EVERY, Viewpoint, Whereabouts,
};
pub use crate::copies::plan::{Action, asks_for_copies, plan};
pub use crate::copies::request::{Holding, Request, Step};
pub use crate::copies::room::Room;
pub use crate::copies::search::{Answer, Goal, Search};
pub use crate::copies::shortfall::Shortfall;
pub use crate::copies::state::{
    Depth, Difference, Knowledge, PathState, Rejoined, Replacement, Rival, StoredPath, Trigger,
};

mod cache_members;
mod plan;
mod request;
mod room;
mod search;
mod shortfall;
mod state;
