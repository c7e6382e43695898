//! Serves a client's request to wait until pushed paths are durable. Paths of a private cache also wait until the
//! bucket has its escrow record, which a cluster that is rebuilt from the bucket needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::bucket::{AwaitUploadReply, AwaitUploadRequest};
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::directory::events::ClusterEvent;
use crate::jobs::bucket::backlog::UploadBacklog;

/// Waits until the paths are durable or the time is up, and returns those that are not.
pub(crate) async fn wait_until_durable(
    member: &Arc<Member>,
    backlog: Option<&UploadBacklog>,
    local_cache: &Cache,
    request: AwaitUploadRequest,
) -> Result<AwaitUploadReply, Failure> {
    let context = &member.context;
    let cache = request.cache;
    let mut left = request.paths;
    let id = local_cache.settings.shared_as.ok_or_else(|| {
        let why = "the bucket only stores shared caches";
        let message = format!("cache {cache} is not the cluster's: {why}");
        Failure::new(ErrorKind::Conflict, message)
    })?;
    if !context.blocking(|context| context.view.has_bucket()).await {
        let message = "nothing becomes durable: no node of this cluster has an [s3] table in its configuration";
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    let is_private = !local_cache.settings.public;
    if is_private && !wait_for_escrow(member, id).await {
        let message = format!(
            "nothing becomes durable: `cluster rebuild` could not open the private cache {cache}, whose keys the \
             node that made it has not sealed to the cluster's key; it does so when it runs this version"
        );
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    let deadline = Instant::now() + Duration::from_secs(request.timeout_seconds).min(WAIT_MAX);
    let mut changes = context.events.subscribe(ClusterEvent::DurableChanged);
    loop {
        let checked = member.blocking(move |member| {
            let has_keys = !is_private || member.configs.is_escrow_durable(id);
            // A path that this node has yet to announce may get a newer log record, which is not durable yet.
            left.retain(|hash| {
                !has_keys
                    || member.announcer.is_pending(id, hash)
                    || !member.context.view.is_durable(id, *hash)
            });
            (left, has_keys)
        });
        let (waiting, has_keys) = checked.await;
        left = waiting;
        let now = Instant::now();
        if left.is_empty() || now >= deadline {
            if !left.is_empty() && !context.is_keeper() {
                // A large cluster connects on demand, so a keeper is dialed before it is reported as unreachable.
                context.network.reach(&context.view.keepers()).await;
            }
            let has_keeper = context.is_keeper() || !context.connected_keepers().is_empty();
            let error = match backlog.and_then(|backlog| backlog.progress().error) {
                None if !has_keys => Some(NO_KEYS.to_owned()),
                None if !has_keeper => Some(NO_KEEPER.to_owned()),
                error => error,
            };
            return Ok(AwaitUploadReply {
                left,
                trouble: error,
            });
        }
        let _ = timeout((deadline - now).min(POLL_INTERVAL), changes.next()).await;
    }
}

/// Returns whether a private cache's keys are in escrow. It waits briefly, in case the cache was just created.
async fn wait_for_escrow(member: &Arc<Member>, cache: CacheId) -> bool {
    let deadline = Instant::now() + ESCROW_WAIT_MAX;
    let mut changes = member
        .context
        .events
        .subscribe(ClusterEvent::DirectoryApplied);
    loop {
        let is_in_escrow = member.blocking(move |member| member.configs.is_in_escrow(cache));
        if is_in_escrow.await {
            return true;
        }
        let rest = deadline.saturating_duration_since(Instant::now());
        if rest.is_zero() {
            return false;
        }
        let _ = timeout(rest, changes.next()).await;
    }
}

/// The longest wait for one request. A client repeats its request to wait longer.
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const NO_KEEPER: &str = "no keeper of the bucket is connected";
const NO_KEYS: &str = "no keeper has confirmed that the bucket has the keys of this private cache";
/// How long to wait for a cache's escrow record to appear in the log.
const ESCROW_WAIT_MAX: Duration = Duration::from_secs(3);
