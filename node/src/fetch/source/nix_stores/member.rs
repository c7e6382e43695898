//! This node's view of one member's Nix store: the filters that list its paths, and how often they are wrong.
//!
//! The member's offer to this node has one filter for each `OfferScope`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_store::{NarHash, PathInfo, StorePathHash};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::caches::private_history::short_hash;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::fetch::source::nix_stores::link::MemberStoreLink;
use crate::fetch::source::nix_stores::lookups::{NarinfoBatcher, NoReply};
use crate::nix_store::archive::PIECE_LEN;
use crate::nix_store::filter::{ApproximatePathSet, FilterSummary};
use crate::nix_store::rules::OfferScope;

/// One member that shares its Nix store. The `NixStoreSource` consults its filters before it queries the member.
pub(super) struct MemberStore {
    pub(super) link: Arc<MemberStoreLink>,
    pub(super) lookups: Arc<NarinfoBatcher>,
    /// Signals that a [`MemberStore::refresh`] has ended, with or without success.
    pub(super) refreshed: Notify,
    state: Mutex<MemberStoreState>,
}

#[derive(Default)]
struct MemberStoreState {
    sets: Vec<(OfferScope, ApproximatePathSet)>,
    refreshed_at: Option<Instant>,
    is_refreshing: bool,
    /// Whether another refresh was requested during the running one.
    is_stale: bool,
    penalty: MissPenalty,
    /// The last corrupt NAR that may be this member's fault: it was one of several senders, or sent an unverified copy.
    suspected_nar: Option<NarHash>,
}

/// Limits the cost of a filter that claims every path to one query in 16 lookups. A miss adds [`MISS_COST`] points, a
/// hit removes as many, and each lookup removes one. The first 64 misses are free.
#[derive(Default)]
struct MissPenalty {
    points: u32,
    /// Each of these paths counts once, because an honest filter lists some wrongly, and a client may poll for one.
    last_missed: VecDeque<StorePathHash>,
}

impl MissPenalty {
    /// Returns whether the member may be queried. Call this once for each lookup, because it also lowers the penalty.
    fn may_query(&mut self) -> bool {
        self.points = self.points.saturating_sub(1);
        self.points < 64 * MISS_COST
    }

    fn record_reply(&mut self, hash: StorePathHash, had_path: bool) {
        if had_path {
            self.points = self.points.saturating_sub(MISS_COST);
        } else if !self.last_missed.contains(&hash) {
            self.points = (self.points + MISS_COST).min(128 * MISS_COST);
            self.last_missed.push_front(hash);
            self.last_missed.truncate(LAST_MISSED_MAX);
        }
    }
}

impl MemberStore {
    pub(super) fn new(link: MemberStoreLink) -> Self {
        let link = Arc::new(link);
        Self {
            lookups: NarinfoBatcher::new(Arc::clone(&link)),
            link,
            refreshed: Notify::new(),
            state: Mutex::default(),
        }
    }

    pub(super) fn may_have(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let may_query = self.state.lock().penalty.may_query();
        may_query && self.is_in_filter(cache, hash)
    }

    pub(super) fn is_in_filter(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let state = self.state.lock();
        let mut sets = state.sets.iter();
        sets.any(|(scope, set)| scope.covers(Some(cache)) && set.may_contain(short_hash(hash)))
    }

    pub(super) async fn look_up(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        is_valid: impl Fn(&PathInfo) -> bool,
    ) -> Result<Option<Arc<PathInfo>>, NoReply> {
        let reply = self.lookups.look_up((cache, hash)).await?;
        let info = reply.filter(|info| is_valid(info));
        self.state.lock().penalty.record_reply(hash, info.is_some());
        Ok(info)
    }

    /// Fetches the member's filters. If a refresh is already running, that one fetches again and this call returns.
    pub(super) async fn refresh(self: Arc<Self>) {
        {
            let mut state = self.state.lock();
            state.is_stale = std::mem::replace(&mut state.is_refreshing, true);
            if state.is_stale {
                return;
            }
        }
        loop {
            let fetched = self.fetch_sets().await;
            let mut state = self.state.lock();
            if let Some(sets) = fetched {
                state.sets = sets;
                state.refreshed_at = Some(Instant::now());
            }
            state.is_refreshing = std::mem::take(&mut state.is_stale);
            if !state.is_refreshing {
                self.refreshed.notify_waiters();
                return;
            }
        }
    }

    async fn fetch_sets(&self) -> Option<Vec<(OfferScope, ApproximatePathSet)>> {
        let NixStoreReply::Offer(offer) = self.link.send(NixStoreQuery::Offer).await? else {
            return None;
        };
        let mut sets = Vec::new();
        let mut bytes_left = FILTERS_LEN_MAX;
        for (scope, summary) in offer.into_iter().take(SETS_MAX) {
            bytes_left = bytes_left.checked_sub(summary.filter_len)?;
            let filter = self.fetch_filter(&summary).await?;
            sets.push((scope, ApproximatePathSet::from_peer(summary, filter)?));
        }
        Some(sets)
    }

    /// Returns the filter with the summary's hash. Unless it is known already, it is fetched in parts of `PIECE_LEN`.
    async fn fetch_filter(&self, summary: &FilterSummary) -> Option<Bytes> {
        let name = summary.filter;
        let known = |(_, set): &(_, ApproximatePathSet)| set.filter(&name);
        if let Some(filter) = self.state.lock().sets.iter().find_map(known) {
            return Some(filter);
        }
        let mut filter = Vec::with_capacity(summary.filter_len as usize);
        for piece in 0..u64::from(summary.filter_len).div_ceil(PIECE_LEN) {
            let query = NixStoreQuery::Filter { name, piece };
            let NixStoreReply::Bytes(bytes) = self.link.send(query).await? else {
                return None;
            };
            filter.extend_from_slice(&bytes);
        }
        Some(filter.into())
    }

    pub(super) fn is_first_offer_pending(&self) -> bool {
        let state = self.state.lock();
        state.is_refreshing && state.refreshed_at.is_none()
    }

    pub(super) fn has_offer(&self) -> bool {
        !self.link.is_banned() && self.filter_bytes() > 0
    }

    pub(super) fn filter_bytes(&self) -> u64 {
        let state = self.state.lock();
        let lens = state.sets.iter().map(|(_, set)| set.summary().filter_len);
        lens.map(u64::from).sum()
    }

    pub(super) fn mark_suspect(&self, nar: NarHash) {
        self.state.lock().suspected_nar = Some(nar);
    }

    pub(super) fn suspected_nar(&self) -> Option<NarHash> {
        self.state.lock().suspected_nar
    }

    /// Returns whether the member is unused and its offer is old. A connected member repeats its offer regularly.
    pub(super) fn is_forgettable(self: &Arc<Self>) -> bool {
        let refreshed_at = self.state.lock().refreshed_at;
        let is_old = refreshed_at.is_none_or(|at| at.elapsed() > FORGOTTEN_AFTER);
        is_old && Arc::strong_count(self) == 1
    }
}

const MISS_COST: u32 = 16;
const LAST_MISSED_MAX: usize = 32;
/// Limits the bytes of all filters of one member. This is enough for about seven million paths.
const FILTERS_LEN_MAX: u32 = 8 << 20;
const SETS_MAX: usize = 64;
const FORGOTTEN_AFTER: Duration = Duration::from_mins(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn path(number: u32) -> StorePathHash {
        format!("{number:032}").parse().unwrap()
    }

    /// Returns the number of queries that 25,600 misses cause, if a filter claims every `nth` of them.
    fn queries(nth: u32) -> u32 {
        let mut penalty = MissPenalty::default();
        let mut count = 0;
        for miss in 0..25_600 {
            if penalty.may_query() && miss % nth == 0 {
                penalty.record_reply(path(miss), false);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn a_lying_filter_is_mostly_ignored_and_an_honest_one_never() {
        assert!(queries(1) < 1700);
        assert_eq!(queries(256), 100);
    }

    #[test]
    fn polling_for_a_few_paths_does_not_shut_a_member_out() {
        let mut penalty = MissPenalty::default();
        for poll in 0..1000 {
            assert!(penalty.may_query(), "{poll}");
            penalty.record_reply(path(poll % 3), false);
        }
    }
}
