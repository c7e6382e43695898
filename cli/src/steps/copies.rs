//! Implements `--wait=copied`: polls the node until pushed paths are safely copied, so that they would survive the loss
//! of its machine.

use std::time::{Duration, Instant};

use attic_node_core::api::PLAN_PATHS_MAX;
use attic_node_core::api::own_builds::{OnlyHereReason, ReplicationQuery, UnreplicatedBuilds};
use attic_store::{Backoff, CacheName, StorePathHash};
use tokio::time::sleep;

use crate::client::{Client, RetryPolicy};
use crate::exit::{CliError, Result};
use crate::show::own_builds;
use crate::ui::Ui;

/// Fails if no copy of this cache's paths can ever be made. The node reports that even for a query about no paths.
pub(crate) async fn check(client: &Client, cache: &CacheName) -> Result<()> {
    query_copies(client, cache, Some(&[])).await.map(drop)
}

/// Waits for copies of `paths`. If that is `None`, waits for all paths that were pushed to this cache of the node.
///
/// Returns whether they are safely copied. While no server is on and has free space, another member's copy ends the
/// wait, with a warning.
pub(crate) async fn wait(
    ui: &Ui,
    client: &Client,
    cache: &CacheName,
    paths: Option<&[StorePathHash]>,
    deadline: Instant,
) -> Result<bool> {
    let client = client.with_retries(RetryPolicy::PERSISTENT);
    let bar = ui.wait("Waiting for a copy");
    let mut total = 0;
    let mut printed = None;
    let mut polls = 0;
    loop {
        let queried_at = Instant::now();
        let left = query_copies(&client, cache, paths).await?;
        if left.paths() == 0 {
            return Ok(true);
        }
        let line = own_builds::line(&left);
        if !left.is_worth_waiting() {
            ui.warn(format_args!(
                "another member has a copy, which colleagues get only while it is on; {line}"
            ));
            return Ok(false);
        }
        // No member learns of a path that has too many references to be announced, or that is not in the cache.
        if left.count(&[OnlyHereReason::Unannounceable, OnlyHereReason::Absent]) > 0 {
            return Err(CliError::Incomplete(format!("no copy can be made: {line}")));
        }
        if Instant::now() >= deadline {
            return Err(CliError::Incomplete(format!(
                "pushed, but not safely copied within the time given: {line}"
            )));
        }
        total = left.paths().max(total);
        bar.show(&line, total - left.paths(), total);
        let only_here: Vec<OnlyHereReason> = left.reasons.into_keys().collect();
        let reasons = Some((only_here, left.servers));
        // Without a terminal there is no bar, so a line is printed whenever the reasons for waiting change.
        if !ui.is_terminal() && reasons != printed {
            ui.note(line);
            printed = reasons;
        }
        // Slow queries are spaced out, so that they take at most a fifth of the node's time.
        sleep(POLL_PAUSES.pause(polls).max(4 * queried_at.elapsed())).await;
        polls += 1;
    }
}

async fn query_copies(
    client: &Client,
    cache: &CacheName,
    paths: Option<&[StorePathHash]>,
) -> Result<UnreplicatedBuilds> {
    let parts: Vec<Option<&[StorePathHash]>> = match paths {
        Some(paths) if !paths.is_empty() => paths.chunks(PLAN_PATHS_MAX).map(Some).collect(),
        all => vec![all],
    };
    let mut left = UnreplicatedBuilds::default();
    for part in parts {
        let query = ReplicationQuery {
            cache: cache.clone(),
            paths: part.map(<[StorePathHash]>::to_vec),
        };
        left.merge(client.copies(&query).await?);
    }
    Ok(left)
}

const POLL_PAUSES: Backoff = Backoff {
    first: Duration::from_millis(10),
    max: Duration::from_millis(100),
};
