//! The HTTP side of a request that waits for a source: ends it when its client has gone or the node stops.

use std::sync::Arc;
use std::time::Duration;

use hyper::http::request::Parts;
use tokio::time::sleep;

use crate::fetch::resolve::request::SourceRequest;
use crate::http::connection::ConnectionActivity;

/// Waits for the `search` of a request, which is held after [`HELD_AFTER`]. Returns `None` if the node stops first.
pub(super) async fn accompany<T>(
    head: &Parts,
    request: &SourceRequest,
    search: impl Future<Output = T>,
) -> Option<T> {
    let until_stop = async {
        sleep(HELD_AFTER).await;
        let connection = head.extensions.get::<Arc<ConnectionActivity>>();
        let _held = connection.map(ConnectionActivity::begin_hold);
        request.report_until_stop().await;
    };
    tokio::select! {
        biased;
        outcome = search => Some(outcome),
        () = until_stop => None,
    }
}

/// Whether the client wants an answer without waiting for an outage to end, as `doctor` does.
///
/// **Source**: RFC 7240, section 4.3.
pub(super) fn prefers_no_wait(head: &Parts) -> bool {
    head.headers
        .get("prefer")
        .is_some_and(|value| value == "wait=0")
}

/// An ordinary request is answered within this time, even if its client has closed its sending side or the node stops.
const HELD_AFTER: Duration = Duration::from_secs(2);
