//! The second half of a join, after admission: fetches the members' logs, and then adopts the cluster's caches.
//!
//! Any log may create a cache or send this node the key that decrypts a private one, so all logs are needed in full.
//! The work has no deadline, does not depend on the client that asked for it, and resumes after a restart.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::replica::SyncProgress;
use tokio::time::{Instant, sleep, timeout};

use crate::api::ErrorKind;
use crate::api::cluster::JOIN_INCOMPLETE;
use crate::api::failure::Failure;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::network::peer_exchange::wait_for_members;
use crate::cluster::paths::flush::flush;
use crate::cluster::slot::no_cluster_failure;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::cluster::join_state::{CacheNameChanges, JoinState};
use crate::service::members::cache_names::adopt_caches;
use crate::sys::task::blocking;

/// Runs the first sync in the background, and reports each stage in `join_state`. Retries the adoption until it works.
pub(crate) async fn run(services: Arc<Services>, cluster: Arc<Cluster>) {
    poll_until(&cluster, has_logs).await;
    let _ = timeout(KEYS_WAIT_MAX, poll_until(&cluster, is_fully_synced)).await;
    introduce(&cluster).await;
    // The first lookups should find all paths, so this connects to the members and learns what their Nix stores offer.
    let _ = timeout(PEER_WAIT_MAX, wait_for_members(&cluster.context)).await;
    let _ = timeout(PEER_WAIT_MAX, cluster.sources.nix_stores.fetch_offers()).await;
    cluster.join_state.send_replace(JoinState::Adopting);
    loop {
        // The lock keeps `leave` from seeing caches that are half adopted.
        let membership = services.membership.change.lock().await;
        let state = match adopt_caches(&services, &cluster).await {
            Ok(changes) => JoinState::Complete(changes),
            Err(failure) => JoinState::Failing(failure.into_message()),
        };
        drop(membership);
        cluster.join_state.send_replace(state);
        if !cluster.is_joining() {
            return;
        }
        sleep(RETRY_AFTER).await;
    }
}

/// Waits for the end of the join, and shows its progress. Returns `None` if the sync has stalled. Cancel safe.
pub(crate) async fn wait(
    services: &Services,
    cluster: &Cluster,
) -> Result<Option<CacheNameChanges>, Failure> {
    let step = services
        .membership
        .progress
        .begin("Fetching the cluster's logs");
    let mut states = cluster.join_state.subscribe();
    let mut fetched_before = 0;
    let mut progressed_at = Instant::now();
    loop {
        let state = states.borrow_and_update().clone();
        match state {
            JoinState::Complete(changes) => {
                // The renamed and dropped caches are reported only once.
                let reported = JoinState::Complete(CacheNameChanges::default());
                cluster.join_state.send_replace(reported);
                return Ok(Some(changes));
            }
            JoinState::Failing(cause) => {
                let message = format!("adopt the cluster's caches: {cause}; the node keeps trying");
                return Err(Failure::new(ErrorKind::Internal, message));
            }
            JoinState::Syncing => {}
            JoinState::Adopting => progressed_at = Instant::now(),
        }
        if services.cluster.get().is_none() {
            return Err(no_cluster_failure());
        }
        let view = cluster.context.view.clone();
        let SyncProgress { fetched, left } = blocking(move || view.replica().sync_progress()).await;
        step.set_progress(fetched, left.map_or(0, |left| fetched.saturating_add(left)));
        // `left`, the amount still to fetch, is known only while a request runs. The network ends a stalled request
        // itself, so the timeout here applies only between requests.
        if fetched > fetched_before {
            fetched_before = fetched;
            progressed_at = Instant::now();
        } else if left.is_none() && progressed_at.elapsed() >= stall_timeout(&cluster.context) {
            return Ok(None);
        }
        let _ = timeout(PROGRESS_INTERVAL, states.changed()).await;
    }
}

/// Like [`wait`], for an operation that needs the cluster's caches.
pub(crate) async fn require(
    services: &Services,
    cluster: &Cluster,
) -> Result<CacheNameChanges, Failure> {
    let changes = wait(services, cluster).await?;
    changes.ok_or_else(|| Failure::new(ErrorKind::Conflict, JOIN_INCOMPLETE))
}

fn stall_timeout(context: &ClusterContext) -> Duration {
    if context.network.peers().is_empty() {
        STALL_TIMEOUT_ALONE
    } else {
        STALL_TIMEOUT_CONNECTED
    }
}

/// Polls until `condition` is met. It cannot wait for an event, as a sync that finds nothing new causes none.
async fn poll_until(cluster: &Arc<Cluster>, condition: fn(&Cluster) -> bool) {
    let started = Instant::now();
    loop {
        let polled = Arc::clone(cluster);
        if blocking(move || condition(&polled)).await {
            return;
        }
        sleep((started.elapsed() / 10).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
        let network = &cluster.context.network;
        network.until(|status| !status.peers.is_empty()).await;
    }
}

/// Whether this node has fetched all that some peer had, and is not behind again.
fn has_logs(cluster: &Cluster) -> bool {
    let view = &cluster.context.view;
    if !view.has_caught_up() || view.replica().is_catching_up() {
        return false;
    }
    // A peer whose log is still empty has told nothing, so a sync counts only if it shows another member.
    view.members().iter().any(|member| member.node != view.me)
}

/// Whether this node also has its keys and may write its own log, which at first waits for any parts that peers have.
fn is_fully_synced(cluster: &Cluster) -> bool {
    let view = &cluster.context.view;
    view.is_writable() && view.is_in_sync_with_a_peer() && has_all_keys(cluster)
}

/// Writes this node's membership certificate to its log, and sends it. Members serve it nothing until they have that.
async fn introduce(cluster: &Cluster) {
    let member = &cluster.member;
    member.blocking(|member| member.records.introduce()).await;
    flush(&cluster.context).await;
}

/// Whether no more keys are expected. A private cache's name is unknown until its key arrives, so this waits while the
/// node's rights (`scopes`) could match an undecrypted cache. A CI job needs only the caches in `only_caches`.
fn has_all_keys(cluster: &Cluster) -> bool {
    let Some(certificate) = cluster.context.members.effective_certificate() else {
        return true;
    };
    let directory = cluster.context.view.directory();
    let is_known = |name| directory.cache_by_name(name).is_some();
    let only_caches = cluster.only_caches.get();
    let has_only_caches = only_caches.is_some_and(|names| names.iter().all(is_known));
    has_only_caches || !directory.may_cover_undecrypted(&certificate.scopes)
}

/// How long to wait for keys once the logs are here. They may not be meant for this node, or the member that
/// grants them may be offline.
const KEYS_WAIT_MAX: Duration = Duration::from_secs(10);
/// Limits each wait for other members. One that has just gone to sleep is still listed by its peers, and never replies.
const PEER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Without peers, this is long enough to notice a lost connection and to dial again.
const STALL_TIMEOUT_ALONE: Duration = Duration::from_secs(30);
/// This is longer, because a connected member may be busy with many nodes that join at once.
const STALL_TIMEOUT_CONNECTED: Duration = Duration::from_mins(3);
const RETRY_AFTER: Duration = Duration::from_secs(5);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(500);
const POLL_PAUSE_MIN: Duration = Duration::from_millis(5);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(300);
