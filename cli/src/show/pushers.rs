//! Names the member or CI job that has pushed a path.

use attic_node_core::api::pushers::PusherView;

use crate::format::{date, elapsed, suffix};
use crate::input::members::short_id;

/// Returns a name like `laptop`, `CI job on runner-3`, or `server (token ci)` for a client that pushed with a token.
pub(crate) fn name(pusher: &PusherView) -> String {
    let job = suffix(pusher.ci_job.then_some("CI job on "));
    let name = pusher.name.clone().unwrap_or_else(|| short_id(pusher.node));
    let subject = pusher.subject.as_ref();
    let token = suffix(subject.map(|subject| format!(" (token {subject})")));
    format!("{job}{name}{token}")
}

/// The text that follows "pushed". It includes the node's id, since a member chooses its own name.
pub(crate) fn by_whom_and_when(pusher: &PusherView) -> String {
    let took = pusher
        .build_seconds
        .map(|seconds| format!(", after a build of {}", elapsed(seconds.into())));
    let who = name(pusher);
    let id = short_id(pusher.node);
    let when = date(pusher.at);
    format!("by {who} [{id}] on {when}{}", suffix(took))
}
