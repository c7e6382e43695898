//! Lists the paths that a subject has pushed. Each node records only the pushes that it received itself, in its
//! `push_log`, so the other members are queried.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{CacheName, PathInfo, StoreError, StorePathHash};
use futures::future::{join, join_all};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::api::PathsByPusherReply;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::auth::pushers::PushedPaths;
use crate::caches::Cache;
use crate::caches::publish_error::PublishError;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::{PeerReply, PushedByQuery};
use crate::cluster::replica::change_error::log_failure;
use crate::service::Services;
use crate::service::caches::manage::require_write_access;

impl Services {
    /// Records the caller's token subject as the pusher of the new or changed paths. The admin is not recorded.
    pub(crate) fn record_pusher(
        &self,
        caller: &Caller,
        cache: &Cache,
        infos: &[PathInfo],
    ) -> Result<(), PublishError> {
        let Caller::Token(token) = caller else {
            return Ok(());
        };
        let store_dir = &cache.settings.store_dir;
        let contents = self.local.contents(cache);
        let mut new = Vec::new();
        for info in infos {
            let hash = info.path.hash();
            let reported = self.reported_path(cache, hash);
            let known = contents
                .info(hash)?
                .or_else(|| Some(reported?.info.clone()));
            // Compare fingerprints, not only NAR hashes, since a bad push may change just the references.
            if known.is_none_or(|known| known.fingerprint(store_dir) != info.fingerprint(store_dir))
            {
                new.push(info.path.clone());
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        let by = token.subject.as_deref().unwrap_or_default();
        let recorded = self.pushes.log.record(by, &cache.name, new);
        recorded.map_err(|error| PublishError::Pushers(Arc::new(error)))
    }

    /// The paths a subject pushed to a cache on this node.
    pub(crate) fn pushed_by(&self, by: &str, cache: &CacheName) -> Result<PushedPaths, StoreError> {
        let pushed = self.pushes.log.pushed_by(by, cache);
        pushed.map_err(|source| StoreError::Io {
            action: "read",
            path: self.pushes.log.file.clone(),
            source,
        })
    }
}

/// Returns the subject's paths from all members. `silent` ones did not reply, and `cut` ones have dropped old entries.
pub(crate) async fn find_pushed_paths(
    services: &Arc<Services>,
    cache: Arc<Cache>,
    subject: String,
) -> Result<PathsByPusherReply, Failure> {
    let shared = require_write_access(services, &cache)?;
    let by = subject.clone();
    let here = services.blocking(move |services| services.pushed_by(&by, &cache.name));
    let mut replies = vec![(services.local.identity().node_id(), Some(here.await?))];
    if let Some((shared, cluster)) = shared {
        let mut readers = cluster.other_nodes();
        readers.retain(|node| cluster.context.view.may_read(*node, shared.id));
        let dials = Semaphore::new(DIALS_MAX);
        let queries = readers
            .iter()
            .map(|reader| query_member(&cluster.context, &dials, *reader, shared.id, &subject));
        let pushed = join_all(queries).await;
        replies.extend(readers.into_iter().zip(pushed));
    }
    let mut paths = BTreeSet::new();
    let mut reply = PathsByPusherReply::default();
    for (node, pushed) in replies {
        match pushed {
            Some(pushed) => {
                paths.extend(pushed.paths);
                if pushed.is_truncated {
                    reply.cut.push(node);
                }
            }
            None => reply.silent.push(node),
        }
    }
    reply.paths = paths.into_iter().collect();
    Ok(reply)
}

/// Fetches all pages from one node, or returns `None`. In a large cluster it may have to be dialed, which is throttled.
async fn query_member(
    context: &ClusterContext,
    dials: &Semaphore,
    node: NodeId,
    cache: CacheId,
    subject: &str,
) -> Option<PushedPaths> {
    let pages = fetch_all_pages(context, node, cache, subject);
    if context.is_connected(&node) || !context.network.is_dialing_on_demand() {
        return pages.await;
    }
    let _permit = dials.acquire().await.ok()?;
    let (pushed, ()) = join(pages, sleep(DIAL_PAUSE)).await;
    pushed
}

async fn fetch_all_pages(
    context: &ClusterContext,
    node: NodeId,
    cache: CacheId,
    subject: &str,
) -> Option<PushedPaths> {
    if context.stays_silent(node).await {
        return None;
    }
    let mut pushed = PushedPaths::default();
    let mut after = None;
    for _ in 0..PAGES_MAX {
        let request = PushedByQuery {
            cache,
            subject: subject.to_owned(),
            after,
        };
        let page = context.call(node, request).await.ok()?;
        pushed.is_truncated |= page.is_truncated;
        let last = page.paths.iter().max().copied();
        pushed.paths.extend(page.paths);
        // An empty page, or one that does not advance beyond the one before, is the last.
        match last.filter(|last| after.is_none_or(|after| *last > after)) {
            Some(last) => after = Some(last),
            None => return Some(pushed),
        }
    }
    Some(pushed)
}

/// Returns a page of the paths that a subject pushed here. Returns `None` if the peer is not authorized.
pub(crate) async fn reply_to_pushed_by(
    context: &ClusterContext,
    services: &Arc<Services>,
    from: NodeId,
    request: PushedByQuery,
) -> Option<PeerReply> {
    let cache = request.cache;
    let subject = request.subject;
    let after = request.after;
    // A member that may remove paths may also see who pushed them.
    if !context.view.may_write(from, cache) {
        return None;
    }
    let cache = services.local.caches.find_shared(&cache)?;
    // `last_reply` keeps the result for the later pages, and allows one scan at a time. Waiting for it longer than the
    // requester does would be useless.
    let lock = timeout(REQUEST_DEADLINE, services.pushes.log.last_reply.lock());
    let mut last = lock.await.ok()?;
    let pushed = match last.take() {
        Some((by, of, pushed)) if by == subject && of == cache.name && after.is_some() => pushed,
        _ => {
            let by = subject.clone();
            let name = cache.name.clone();
            let read = services.blocking(move |services| services.pushed_by(&by, &name));
            log_failure(read.await)?
        }
    };
    let later = (after.map_or(Unbounded, Excluded), Unbounded);
    let page: Vec<StorePathHash> = pushed.paths.range(later).take(PAGE_LEN).copied().collect();
    let is_last = page.is_empty();
    let is_truncated = pushed.is_truncated;
    if !is_last {
        *last = Some((subject, cache.name.clone(), pushed));
    }
    Some(if is_truncated {
        PeerReply::PushedRecently(page)
    } else {
        PeerReply::PushedBy(page)
    })
}

/// The most members that are dialed at a time. Dialing an offline member outlasts the request, so more would fill
/// the dialer, and online members would count as silent.
const DIALS_MAX: usize = 4;
/// Least time for each dial, so that connections open no faster than the dialer closes them.
const DIAL_PAUSE: Duration = Duration::from_millis(100);
const PAGE_LEN: usize = 32 << 10;
/// Bounds the pages from one node. They hold more paths than its `push_log` can, at 80 or more bytes per line.
const PAGES_MAX: usize = 96;
