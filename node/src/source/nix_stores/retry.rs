//! Repeats a request to a member's Nix store for as long as the member replies `NixStoreReply::RetryLater`.

use std::time::Duration;

use tokio::time::Instant;

/// The member is awake, but is still reading its store or has reached its upload limit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RequestPostponed;

/// Repeats `request` for as long as `may_wait` allows, given the time since the first attempt. This loop does not
/// sleep, because the `MemberStoreLink` pauses after each such reply.
pub(super) async fn repeat_while_postponed<T, F: Future<Output = Result<T, RequestPostponed>>>(
    may_wait: impl Fn(Duration) -> bool,
    request: impl Fn() -> F,
) -> Result<T, RequestPostponed> {
    let started = Instant::now();
    loop {
        match request().await {
            Err(RequestPostponed) if may_wait(started.elapsed()) => {}
            outcome => return outcome,
        }
    }
}
