//! Requests *promises* from members, including this node: commitments to keep a copy of a path.
//!
//! A [`PromiseSearch`] chooses the next members for one path version, and collects their replies. This file sends the
//! requests, one per member for many versions. *Legacy* members, which log no promises, get older request types.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::copies::{CacheMembers, KeepReply, PromiseSearch, SearchGoal};
use attic_p2p::ids::{CacheId, NodeId};
use attic_store::StorePathHash;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::KeepRequest;
use crate::cluster::network::request::{
    CheckIsLeaving, LegacyFetchPaths, LegacyPromisePaths, ListStoredPaths,
};
use crate::cluster::paths::promises::Promises;
use crate::cluster::replica::writer::HasLogWriter;
use crate::jobs::copies::promiser::Promiser;
use crate::sys::task::blocking;

/// Requests promises for the paths of one cache, during a repair or a handover. During a repair, a member that refuses
/// all of a large request is skipped for a moment, because a new member declines until it has the logs.
pub(crate) struct Asker {
    promiser: Arc<Promiser>,
    cache: CacheId,
    goal: SearchGoal,
    refusing: Mutex<BTreeMap<NodeId, (KeepReply, Instant)>>,
}

impl Asker {
    pub(crate) fn new(promiser: Arc<Promiser>, cache: CacheId, goal: SearchGoal) -> Asker {
        Asker {
            promiser,
            cache,
            goal,
            refusing: Mutex::default(),
        }
    }

    /// Runs the search for each version to its end. `versions` must fit into one request (`HASHES_MAX`).
    pub(crate) async fn search(&self, builds: &[PathVersion]) -> Vec<PromiseSearch> {
        let promises = &self.promiser.promises;
        let (members, searches) =
            begin_searches(promises, self.cache, builds.to_vec(), self.goal).await;
        run_searches(searches, builds, |node, builds| {
            self.ask(&members, node, builds)
        })
        .await
    }

    async fn ask(
        &self,
        members: &CacheMembers,
        node: NodeId,
        builds: Vec<PathVersion>,
    ) -> Vec<KeepReply> {
        let count = builds.len();
        if let Some((answer, at)) = self.refusing.lock().get(&node)
            && at.elapsed() < REFUSAL_LASTS
        {
            return vec![*answer; count];
        }
        let context = &self.promiser.context;
        let cache = self.cache;
        let is_handover = self.goal != SearchGoal::Repair;
        // The member that takes over must have the logs up to these positions, or it would miss the paths' records.
        let mut frontiers = Vec::new();
        if is_handover {
            let hashes: Vec<StorePathHash> = builds.iter().map(|build| build.hash).collect();
            let view = context.view.clone();
            frontiers = blocking(move || {
                view.with_directory(|directory| directory.frontiers(cache, &hashes))
            })
            .await;
        }
        let request = KeepRequest {
            cache,
            versions: builds,
            is_handover,
            frontiers,
        };
        let answers = if node == context.me {
            Some(self.promiser.answer(node, request).await)
        } else if members.is_legacy(node) {
            self.ask_older(members, node, &request).await
        } else {
            context.call(node, request).await.ok()
        };
        let answers = answers.filter(|answers| answers.len() == count);
        tracing::debug!(%node, count, has_answered = answers.is_some(), "asked for promises");
        let answers = answers.unwrap_or_else(|| vec![KeepReply::Declined; count]);
        let takes_none = answers
            .iter()
            .all(|answer| matches!(answer, KeepReply::NoCapacity | KeepReply::Declined));
        if !is_handover && count >= LARGE_REQUEST && takes_none {
            self.refusing
                .lock()
                .insert(node, (answers[0], Instant::now()));
        }
        answers
    }

    /// Requests that a legacy member confirm the paths that it has, and fetch the others.
    async fn ask_older(
        &self,
        members: &CacheMembers,
        node: NodeId,
        request: &KeepRequest,
    ) -> Option<Vec<KeepReply>> {
        let Promises { context, older, .. } = &*self.promiser.promises;
        let cache = self.cache;
        if request.is_handover && context.call(node, CheckIsLeaving).await == Ok(true) {
            return None;
        }
        let kept = self.kept_by_older(members, node, &request.versions).await?;
        let mut answers = Vec::new();
        let mut to_fetch = Vec::new();
        for (place, build) in request.versions.iter().enumerate() {
            let key = (cache, build.hash);
            if kept.contains(&build.hash) {
                older.record_confirmed(key, node);
                answers.push(KeepReply::Promised);
                continue;
            }
            answers.push(match older.record_missing(key, node) {
                Some(ago) if ago < OLDER_FETCH_MAX => KeepReply::Working,
                Some(_) => KeepReply::NoCapacity,
                None => {
                    to_fetch.push((place, build.hash));
                    KeepReply::Declined
                }
            });
        }
        if to_fetch.is_empty() {
            return Some(answers);
        }
        let hashes = to_fetch.iter().map(|(_, hash)| *hash).collect();
        if let Ok(accepted @ 1..) = context.call(node, LegacyFetchPaths { cache, hashes }).await {
            // The member accepts paths in order until it is busy. The next sweep requests the rest.
            for (count, (place, hash)) in to_fetch.into_iter().enumerate() {
                if count < accepted as usize {
                    older.record_fetch_request((cache, hash), node);
                }
                answers[place] = KeepReply::Working;
            }
        }
        Some(answers)
    }

    /// A legacy member gives promises only if both sides may write the cache. Otherwise it only lists what it stores.
    async fn kept_by_older(
        &self,
        members: &CacheMembers,
        node: NodeId,
        builds: &[PathVersion],
    ) -> Option<BTreeSet<StorePathHash>> {
        let cache = self.cache;
        let hashes: Vec<StorePathHash> = builds.iter().map(|build| build.hash).collect();
        let context = &self.promiser.context;
        if members.may_both_write(node) {
            let given = context
                .call(node, LegacyPromisePaths { cache, hashes })
                .await
                .ok()?;
            let promised = builds.iter().zip(given).filter(|(_, is_given)| *is_given);
            return Some(promised.map(|(build, _)| build.hash).collect());
        }
        let request = ListStoredPaths { cache, hashes };
        let records = context.call(node, request).await.ok()?;
        let stored = records.iter().map(|record| PathVersion::of(&record.info));
        let wanted = stored.filter(|build| builds.contains(build));
        Some(wanted.map(|build| build.hash).collect())
    }
}

pub(super) async fn begin_searches(
    promises: &Arc<Promises>,
    cache: CacheId,
    builds: Vec<PathVersion>,
    goal: SearchGoal,
) -> (CacheMembers, Vec<PromiseSearch>) {
    let begun = promises.blocking(move |promises| {
        let counter = promises.copy_counter(cache);
        let mut searches = Vec::new();
        for build in builds {
            searches.push(promises.context.view.read(|directory, log| {
                let copies = counter.copies(directory, build);
                counter.members.start_search(directory, log, &copies, goal)
            }));
        }
        (counter.members, searches)
    });
    begun.await
}

/// Runs the search for each item to its end. `send_request` sends one member its items, and returns one reply for each.
pub(super) async fn run_searches<Item: Clone, Answers: Future<Output = Vec<KeepReply>>>(
    mut searches: Vec<PromiseSearch>,
    items: &[Item],
    ask: impl Fn(NodeId, Vec<Item>) -> Answers,
) -> Vec<PromiseSearch> {
    loop {
        let mut places: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (place, search) in searches.iter().enumerate() {
            for node in search.next_members() {
                places.entry(node).or_default().push(place);
            }
        }
        if places.is_empty() {
            return searches;
        }
        let mut requests = Vec::new();
        for (node, places) in &places {
            let its_items = places.iter().map(|place| items[*place].clone()).collect();
            requests.push(ask(*node, its_items));
        }
        for ((node, places), answers) in places.into_iter().zip(join_all(requests).await) {
            for (place, answer) in places.into_iter().zip(answers) {
                searches[place].record_reply(node, answer);
            }
        }
    }
}

const LARGE_REQUEST: usize = 64;
const REFUSAL_LASTS: Duration = Duration::from_secs(2);
/// A legacy member that has not confirmed a copy within this time is assumed to have no capacity.
const OLDER_FETCH_MAX: Duration = Duration::from_secs(20);
