//! Lists the paths that a token subject pushed, across all nodes.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{CacheName, PathInfo, StoreError, StorePathHash};
use futures::future::join_all;
use tokio::time::timeout;

use crate::api::PushedByReply;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::auth::pushers::Pushed;
use crate::caches::Cache;
use crate::caches::publish_error::PublishError;
use crate::cluster::query::{PushedBy, Query, Reply};
use crate::cluster::{Mesh, log_failure};
use crate::service::Services;
use crate::service::caches::shared_to_write;
use crate::service::errors::try_blocking;
use crate::sys::task::blocking;

impl Services {
    /// Records the caller as pusher of the new or changed paths, before publishing. The admin is
    /// not recorded.
    pub(crate) fn note_pusher(
        &self,
        caller: &Caller,
        cache: &Cache,
        infos: &[PathInfo],
    ) -> Result<(), PublishError> {
        let Caller::Holder(token) = caller else {
            return Ok(());
        };
        let shared = cache.settings.shared_as.zip(self.mesh.get());
        let store_dir = &cache.settings.store_dir;
        let mut new = Vec::new();
        for info in infos {
            let hash = info.path.hash();
            let here = self
                .local
                .store
                .path(&cache.name, hash)?
                .map(|row| row.info);
            let known = here.or_else(|| {
                let (id, mesh) = shared.as_ref()?;
                let known = mesh.view.path(*id, hash).map(|record| record.info);
                // A path a peer reported may not have reached the directory yet.
                known.or_else(|| Some(mesh.finder.found_by_query(*id, hash)?.info.clone()))
            });
            // Compare fingerprints, since the references may be the bad part.
            if known.is_none_or(|known| known.fingerprint(store_dir) != info.fingerprint(store_dir))
            {
                new.push(info.path.clone());
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        let by = token.subject.as_deref().unwrap_or_default();
        let noted = self.pushers.note(by, &cache.name, new);
        noted.map_err(|error| PublishError::Pushers(Arc::new(error)))
    }

    /// The paths a subject pushed to a cache on this node.
    ///
    /// **Errors**: the list cannot be read.
    pub(crate) fn pushed_by(&self, by: &str, cache: &CacheName) -> Result<Pushed, StoreError> {
        let pushed = self.pushers.pushed_by(by, cache);
        pushed.map_err(|source| StoreError::Io {
            action: "read",
            path: self.pushers.file.clone(),
            source,
        })
    }
}

/// The paths that the subject pushed to any member.
pub(crate) async fn find(
    services: Arc<Services>,
    cache: Arc<Cache>,
    subject: String,
) -> Result<PushedByReply, Failure> {
    let shared = shared_to_write(&services, &cache)?;
    let (asked, by) = (Arc::clone(&services), subject.clone());
    let here = try_blocking(move || Ok(asked.pushed_by(&by, &cache.name)?)).await?;
    let mut told = vec![(services.local.identity().node_id(), Some(here))];
    if let Some((id, mesh)) = shared {
        told.extend(ask_members(&mesh, id, &subject).await);
    }
    let (mut paths, mut reply) = (BTreeSet::new(), PushedByReply::default());
    for (node, pushed) in told {
        match pushed {
            Some(pushed) => {
                paths.extend(pushed.paths);
                reply.cut.extend(pushed.is_cut.then_some(node));
            }
            None => reply.silent.push(node),
        }
    }
    reply.paths = paths.into_iter().collect();
    Ok(reply)
}

/// Queries every other member that may read the cache. A member that fails to reply gets
/// `None`.
pub(crate) async fn ask_members(
    mesh: &Mesh,
    cache: CacheId,
    subject: &str,
) -> Vec<(NodeId, Option<Pushed>)> {
    let members = mesh.view.members().into_iter().map(|member| member.node);
    let readers: Vec<NodeId> = members
        .filter(|node| *node != mesh.me && mesh.view.may_read(*node, cache))
        .collect();
    let asked = readers.into_iter().map(|node| async move {
        let told = pushed_to(mesh, node, cache, subject).await;
        (node, told)
    });
    join_all(asked).await
}

/// Fetches all pages from one node. `None` on failure.
async fn pushed_to(mesh: &Mesh, node: NodeId, cache: CacheId, subject: &str) -> Option<Pushed> {
    let mut pushed = Pushed::default();
    let mut after = None;
    for _ in 0..PAGES_MAX {
        let question = Query::PushedBy(PushedBy {
            cache,
            subject: subject.to_owned(),
            after,
        });
        let answer = mesh.network.request(node, question.encode()).await.ok()?;
        let page = match Reply::decode(&answer)? {
            Reply::PushedBy(page) => page,
            Reply::PushedRecently(page) => {
                pushed.is_cut = true;
                page
            }
            _ => return None,
        };
        let last = page.iter().max().copied();
        pushed.paths.extend(page);
        // Each page begins after the one before, or it is the last.
        match last.filter(|last| after.is_none_or(|after| *last > after)) {
            Some(last) => after = Some(last),
            None => return Some(pushed),
        }
    }
    Some(pushed)
}

/// Returns a page of the paths that a subject pushed here. `None` if the peer is not
/// authorized.
pub(crate) async fn answer_pushed_by(
    mesh: &Mesh,
    services: &Arc<Services>,
    from: NodeId,
    question: PushedBy,
) -> Option<Reply> {
    let PushedBy {
        cache,
        subject,
        after,
    } = question;
    // A member that may remove paths may also see who pushed them.
    let may = mesh.view.may_write(from, cache);
    let cache = services.local.caches.find_shared(&cache).filter(|_| may)?;
    // The requester stops waiting after this deadline.
    let turn = timeout(REQUEST_DEADLINE, services.pushers.told.lock());
    let mut told = turn.await.ok()?;
    let last = told.take().filter(|(by, of, _)| {
        let is_same = *by == subject && *of == cache.name;
        is_same && after.is_some()
    });
    let pushed = match last {
        Some((_, _, pushed)) => pushed,
        None => {
            let (services, by, name) = (Arc::clone(services), subject.clone(), cache.name.clone());
            let read = blocking(move || services.pushed_by(&by, &name));
            log_failure(read.await)?
        }
    };
    let later = (after.map_or(Unbounded, Excluded), Unbounded);
    let page = pushed.paths.range(later).take(PAGE_LEN).copied();
    let page: Vec<StorePathHash> = page.collect();
    let (is_last, is_cut) = (page.is_empty(), pushed.is_cut);
    if !is_last {
        *told = Some((subject, cache.name.clone(), pushed));
    }
    Some(match is_cut {
        true => Reply::PushedRecently(page),
        false => Reply::PushedBy(page),
    })
}

/// Paths in one answer.
const PAGE_LEN: usize = 32 << 10;
/// Maximum pages per node: more paths than its files can hold at 80 or more bytes per line.
const PAGES_MAX: usize = 96;
