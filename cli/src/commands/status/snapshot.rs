//! Gathers all that `status` shows: the node's own report, local checks of Nix, and a preview of garbage collection.

use std::time::{Duration, Instant};

use attic_node_core::api::{GcReply, NodeStatus};
use serde::Serialize;
use tokio::time::timeout;

use crate::client::RetryPolicy;
use crate::context::Context;
use crate::doctor;
use crate::exit::Result;
use crate::format::{bytes, count, elapsed};
use crate::machine::build_hook;

#[derive(Serialize)]
pub(super) struct StatusSnapshot {
    #[serde(flatten)]
    pub(super) status: NodeStatus,
    /// A dry run of the next garbage collection; `None` if it took too long.
    next_collection: Option<GcReply>,
    /// Whether the node refuses the dry run, as it does to a guest.
    #[serde(skip)]
    is_guest: bool,
    #[serde(skip)]
    dry_run_at: Instant,
    /// Whether Nix here has the hook that waits for members' builds. `None` if the node may be another machine's.
    #[serde(skip)]
    pub(super) builds_once: Option<bool>,
}

impl StatusSnapshot {
    /// `before` is the previous snapshot of `--watch`, whose expensive parts are reused.
    pub(super) async fn fetch(context: &Context, before: Option<Self>) -> Result<Self> {
        let client = context.viewer()?;
        let mut status = match before {
            Some(_) => client.recent_status().await?,
            None => client.status().await?,
        };
        // Add the problems that the node cannot see: a clock that differs from ours, and faults in Nix's settings.
        let problems = &mut status.problems;
        problems.extend(doctor::clock(status.now));
        problems.extend(doctor::check_trusted_keys(&context.client()?).await);
        if !context.has_named_endpoint() {
            problems.extend(doctor::build_once::check_settings());
        }
        context.ui.shell().adapt_problems(&mut status.problems);
        status.problems.sort_by_key(|problem| problem.severity);
        // A dry run reads the node's whole index, so it is repeated only once a minute.
        if let Some(before) = before.filter(|before| {
            before.next_collection.is_some() && before.dry_run_at.elapsed() < 30 * WATCH_INTERVAL
        }) {
            return Ok(Self { status, ..before });
        }
        // A node with a large cache responds with 503 until its dry run has finished.
        let client = client.with_retries(RetryPolicy::NONE);
        let dry_run = timeout(WATCH_INTERVAL, client.next_collection()).await;
        Ok(Self {
            status,
            is_guest: matches!(&dry_run, Ok(Err(error)) if matches!(error.status(), Some(401 | 403))),
            next_collection: dry_run.ok().and_then(Result::ok),
            dry_run_at: Instant::now(),
            builds_once: (!context.has_named_endpoint()).then(build_hook::is_on),
        })
    }

    pub(super) fn has_paths_to_collect(&self) -> bool {
        let next = self.next_collection.as_ref();
        next.is_some_and(|next| removed_paths(next) > 0)
    }

    /// When the next collection is due, and what it would do.
    pub(super) fn collection_line(&self) -> String {
        let now = self.status.now;
        let due = elapsed(self.status.next_collection_at.saturating_sub(now));
        match &self.next_collection {
            _ if self.is_guest => format!("in {due}"),
            Some(next) => format!("in {due}; {}", removal_text(next)),
            None => format!("in {due}; its dry run has not finished: try again"),
        }
    }
}

fn removed_paths(next: &GcReply) -> u64 {
    let expired: u64 = next.expired.iter().map(|expired| expired.paths).sum();
    next.evicted_paths + expired
}

fn removal_text(next: &GcReply) -> String {
    let paths = count(removed_paths(next), "path");
    let freed = bytes(next.freed_bytes);
    format!("as of now it would remove {paths} and free {freed}")
}

pub(super) const WATCH_INTERVAL: Duration = Duration::from_secs(2);
