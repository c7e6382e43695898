//! Lists the paths that a token subject pushed, across all nodes.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::{CacheId, NodeId};
use attic_store::StorePathHash;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::app::App;
use crate::mesh::query::{Query, Reply};
use crate::mesh::{Mesh, log_failure};
use crate::pushers::Pushed;
use crate::sys::task::blocking;

/// A request for the paths that a token subject pushed to a cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PushedBy {
    pub(crate) cache: CacheId,
    pub(crate) subject: String,
    /// The page starts after this hash.
    pub(crate) after: Option<StorePathHash>,
}

impl Mesh {
    /// Queries every other member that may read the cache. A member that fails to reply gets
    /// `None`.
    pub(crate) async fn pushed_by(
        &self,
        cache: CacheId,
        subject: &str,
    ) -> Vec<(NodeId, Option<Pushed>)> {
        let members = self.view.members().into_iter().map(|member| member.node);
        let readers: Vec<NodeId> = members
            .filter(|node| *node != self.me && self.view.may_read(*node, cache))
            .collect();
        let asked = readers.into_iter().map(|node| async move {
            let told = self.pushed_to(node, cache, subject).await;
            (node, told)
        });
        join_all(asked).await
    }

    /// Fetches all pages from one node. `None` on failure.
    async fn pushed_to(&self, node: NodeId, cache: CacheId, subject: &str) -> Option<Pushed> {
        let mut pushed = Pushed::default();
        let mut after = None;
        for _ in 0..PAGES_MAX {
            let question = Query::PushedBy(PushedBy {
                cache,
                subject: subject.to_owned(),
                after,
            });
            let answer = self.network.request(node, question.encode()).await.ok()?;
            let page = match Reply::decode(&answer)? {
                Reply::PushedBy(page) => page,
                Reply::PushedLately(page) => {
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
    pub(crate) async fn tell_pushed(
        &self,
        app: &Arc<App>,
        from: NodeId,
        question: PushedBy,
    ) -> Option<Reply> {
        let PushedBy {
            cache,
            subject,
            after,
        } = question;
        // A member that may remove paths may also see who pushed them.
        let may = self.view.may_write(from, cache);
        let cache = app.caches.find_shared(&cache).filter(|_| may)?;
        // The requester stops waiting after this deadline.
        let turn = timeout(REQUEST_DEADLINE, app.pushers.told.lock());
        let mut told = turn.await.ok()?;
        let last = told.take().filter(|(by, of, _)| {
            let is_same = *by == subject && *of == cache.name;
            is_same && after.is_some()
        });
        let pushed = match last {
            Some((_, _, pushed)) => pushed,
            None => {
                let (app, by, name) = (Arc::clone(app), subject.clone(), cache.name.clone());
                let read = blocking(move || app.pushed_by(&by, &name));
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
            true => Reply::PushedLately(page),
            false => Reply::PushedBy(page),
        })
    }
}

/// Paths in one answer.
const PAGE_LEN: usize = 32 << 10;
/// Maximum pages per node: more paths than its files can hold at 80 or more bytes per line.
const PAGES_MAX: usize = 96;
