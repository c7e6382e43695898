//! Names the member or CI job that has pushed a path.

use attic_node_core::api::pushers::PusherView;

use crate::format::{date, elapsed, suffix};
use crate::input::members::short_id;

/// `laptop`, `CI job on runner-3`, `server (token ci)`.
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
    format!(
        "by {} [{}] on {}{}",
        name(pusher),
        short_id(pusher.node),
        date(pusher.at),
        suffix(took)
    )
}
