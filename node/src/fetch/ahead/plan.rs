//! Predicts which NARs one Nix client will request, and in which order, so that their downloads can be started ahead of
//! the requests. Nix fetches a path only after its references. This module is pure: time is an argument.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use attic_store::{NarHash, PathInfo, StorePath, StorePathHash};

/// The paths whose narinfo a client has received and whose NAR it has not requested yet, each with a `T`.
/// A prefetch session owns the plan. No path starts before the client has requested a NAR.
pub(super) struct PrefetchPlan<T> {
    paths: HashMap<StorePathHash, PlannedPath<T>>,
    by_nar: HashMap<NarHash, StorePathHash>,
    /// The paths that were added since the last request for a NAR. They are not fetched before the next request.
    unsorted: Vec<StorePathHash>,
    /// The order in which paths are started. It may name paths that have left the plan.
    queue: VecDeque<StorePathHash>,
    /// The bytes of the NARs that are started but not requested yet, and their limit.
    ahead_bytes: u64,
    ahead_bytes_max: u64,
}

struct PlannedPath<T> {
    path: StorePath,
    nar: NarHash,
    nar_size: u64,
    references: Vec<StorePathHash>,
    expires_at: Instant,
    is_started: bool,
    value: T,
}

impl<T> PrefetchPlan<T> {
    pub(super) fn new() -> PrefetchPlan<T> {
        PrefetchPlan {
            paths: HashMap::new(),
            by_nar: HashMap::new(),
            unsorted: Vec::new(),
            queue: VecDeque::new(),
            ahead_bytes: 0,
            ahead_bytes_max: AHEAD_AT_FIRST,
        }
    }

    pub(super) fn add(&mut self, info: &PathInfo, value: T, now: Instant) {
        let hash = *info.path.hash();
        if self.paths.contains_key(&hash) {
            return;
        }
        let references = info.references.iter().map(|path| *path.hash());
        let planned = PlannedPath {
            path: info.path.clone(),
            nar: info.nar_hash,
            nar_size: info.nar_size,
            references: references.filter(|other| *other != hash).collect(),
            expires_at: now + QUEUED_MAX,
            is_started: false,
            value,
        };
        self.paths.insert(hash, planned);
        self.by_nar.entry(info.nar_hash).or_insert(hash);
        self.unsorted.push(hash);
    }

    /// Removes a NAR that the client requests from the plan, and returns its value. Its references are removed too,
    /// because Nix has got them from somewhere by now. `path` is the store path that the URL names, if any.
    pub(super) fn on_requested(&mut self, nar: NarHash, path: Option<StorePathHash>) -> Option<T> {
        let hash = path.or_else(|| self.by_nar.get(&nar).copied());
        let has_nar = |planned: &PlannedPath<T>| planned.nar == nar;
        let hash = hash.filter(|hash| self.paths.get(hash).is_some_and(has_nar));
        let requested = hash.and_then(|hash| self.remove(&hash));
        let references = requested.as_ref().map(|planned| &planned.references);
        let mut present = references.cloned().unwrap_or_default();
        while let Some(hash) = present.pop() {
            if let Some(planned) = self.remove(&hash) {
                present.extend(planned.references);
            }
        }
        self.queue_new_paths();
        let requested = requested?;
        let earned = requested.nar_size.saturating_mul(AHEAD_PER_BYTE);
        self.ahead_bytes_max = self.ahead_bytes_max.saturating_add(earned).min(AHEAD_MAX);
        Some(requested.value)
    }

    /// Marks the next path as started and returns it, unless the plan is far enough ahead of the client.
    pub(super) fn start_next(&mut self, now: Instant) -> Option<(StorePathHash, &T)> {
        loop {
            let hash = *self.queue.front()?;
            let planned = self.paths.get_mut(&hash);
            let Some(next) = planned.filter(|planned| !planned.is_started) else {
                self.queue.pop_front();
                continue;
            };
            let ahead_bytes = self.ahead_bytes.saturating_add(next.nar_size);
            if ahead_bytes > self.ahead_bytes_max {
                return None;
            }
            self.ahead_bytes = ahead_bytes;
            next.is_started = true;
            next.expires_at = now + STARTED_MAX;
            return Some((hash, &self.paths[&hash].value));
        }
    }

    pub(super) fn find(&mut self, hash: &StorePathHash) -> Option<&mut T> {
        Some(&mut self.paths.get_mut(hash)?.value)
    }

    pub(super) fn unrequested_paths(&self) -> Vec<(StorePathHash, NarHash)> {
        let paths = self.paths.iter();
        paths.map(|(hash, planned)| (*hash, planned.nar)).collect()
    }

    pub(super) fn cancel_queue(&mut self) {
        self.queue.clear();
    }

    /// Removes the expired paths. The clients of one machine share a plan, which may therefore outlive each of them.
    pub(super) fn expire(&mut self, now: Instant) {
        let expired: Vec<_> = self
            .paths
            .iter()
            .filter(|(_, planned)| now >= planned.expires_at)
            .map(|(hash, _)| *hash)
            .collect();
        for hash in expired {
            self.remove(&hash);
        }
        self.unsorted.retain(|hash| self.paths.contains_key(hash));
        self.queue.retain(|hash| self.paths.contains_key(hash));
    }

    fn remove(&mut self, hash: &StorePathHash) -> Option<PlannedPath<T>> {
        let removed = self.paths.remove(hash)?;
        if self.by_nar.get(&removed.nar) == Some(hash) {
            self.by_nar.remove(&removed.nar);
        }
        if removed.is_started {
            self.ahead_bytes -= removed.nar_size;
        }
        Some(removed)
    }

    /// Queues the new paths as Nix fetches them, by a topological sort: references first, and otherwise by name.
    fn queue_new_paths(&mut self) {
        let paths = &self.paths;
        let unsorted = self.unsorted.drain(..);
        let new = unsorted.filter(|hash| paths.contains_key(hash));
        let mut pending_references: HashMap<_, usize> = new.map(|hash| (hash, 0)).collect();
        let mut referrers: HashMap<_, Vec<_>> = HashMap::new();
        let hashes: Vec<_> = pending_references.keys().copied().collect();
        for hash in hashes {
            for reference in &paths[&hash].references {
                if pending_references.contains_key(reference) {
                    referrers.entry(*reference).or_default().push(hash);
                    *pending_references.entry(hash).or_default() += 1;
                }
            }
        }
        let named = |hash: StorePathHash| (paths[&hash].path.name(), hash);
        let leaves = pending_references.iter().filter(|(_, count)| **count == 0);
        let mut ready: BTreeSet<_> = leaves.map(|(hash, _)| named(*hash)).collect();
        while let Some((_, hash)) = ready.pop_first() {
            self.queue.push_back(hash);
            for referrer in referrers.remove(&hash).unwrap_or_default() {
                let count = pending_references.entry(referrer).or_default();
                *count -= 1;
                if *count == 0 {
                    ready.insert(named(referrer));
                }
            }
        }
    }
}

/// The plan may run this many bytes ahead of the client at first, so that a wrong guess wastes little. Each byte that
/// the client requests raises the limit by `AHEAD_PER_BYTE`, up to `AHEAD_MAX`.
const AHEAD_AT_FIRST: u64 = 16 << 20;
const AHEAD_PER_BYTE: u64 = 4;
const AHEAD_MAX: u64 = 1 << 30;
/// A path expires after these times. A started one expires sooner, because it takes disk space and counts as ahead.
const QUEUED_MAX: Duration = Duration::from_hours(2);
const STARTED_MAX: Duration = Duration::from_mins(20);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a store path whose name is one letter.
    fn path(name: char) -> StorePath {
        let text = format!("{:032}-{name}", 200 - name as u32);
        text.parse().unwrap()
    }

    fn nar(name: char) -> NarHash {
        NarHash::of(&[name as u8])
    }

    /// Creates a plan from paths that are given as name, size in MiB and references.
    fn plan(paths: &[(char, u64, &str)], now: Instant) -> PrefetchPlan<char> {
        let mut plan = PrefetchPlan::new();
        for &(name, mib, references) in paths {
            let info = PathInfo {
                references: references.chars().map(path).collect(),
                ..PathInfo::new(path(name), nar(name), mib << 20)
            };
            plan.add(&info, name, now);
        }
        plan
    }

    fn started(plan: &mut PrefetchPlan<char>) -> String {
        std::iter::from_fn(|| plan.start_next(Instant::now()).map(|(_, name)| *name)).collect()
    }

    #[test]
    fn nothing_starts_before_a_nar_is_requested() {
        let mut plan = plan(&[('a', 1, ""), ('b', 1, "")], Instant::now());
        assert_eq!(started(&mut plan), "");
        assert_eq!(plan.on_requested(nar('a'), None), Some('a'));
        assert_eq!(started(&mut plan), "b");
    }

    #[test]
    fn references_come_first_and_then_names() {
        let paths = [
            ('a', 1, "abd"),
            ('b', 1, "e"),
            ('e', 1, ""),
            ('d', 1, "z"),
            ('c', 1, ""),
        ];
        let mut plan = plan(&paths, Instant::now());
        assert_eq!(plan.on_requested(nar('z'), None), None);
        assert_eq!(started(&mut plan), "cdeba");
    }

    #[test]
    fn the_references_of_a_requested_path_are_not_fetched() {
        let paths = [('a', 1, "b"), ('b', 1, "c"), ('c', 1, "d"), ('d', 1, "")];
        let mut plan = plan(&paths, Instant::now());
        plan.on_requested(nar('b'), Some(*path('b').hash()));
        assert_eq!(started(&mut plan), "a");
    }

    #[test]
    fn a_path_with_another_nar_stays_in_the_plan() {
        let mut plan = plan(&[('a', 1, "")], Instant::now());
        assert_eq!(plan.on_requested(nar('b'), Some(*path('a').hash())), None);
        assert_eq!(started(&mut plan), "a");
    }

    #[test]
    fn the_plan_runs_further_ahead_as_the_client_takes_more() {
        let paths: Vec<_> = ('a'..='z').map(|name| (name, 4, "")).collect();
        let mut plan = plan(&paths, Instant::now());
        plan.on_requested(nar('a'), None);
        assert_eq!(started(&mut plan), "bcdefghi");
        plan.on_requested(nar('b'), None);
        assert_eq!(started(&mut plan), "jklmn");
    }

    #[test]
    fn paths_that_nobody_requests_expire() {
        let now = Instant::now();
        let mut plan = plan(&[('a', 16, ""), ('b', 1, "")], now);
        plan.on_requested(nar('z'), None);
        assert_eq!(started(&mut plan), "a");
        plan.expire(now + STARTED_MAX / 2);
        assert_eq!(plan.paths.len(), 2);
        plan.expire(now + 2 * STARTED_MAX);
        assert_eq!((plan.paths.len(), plan.ahead_bytes), (1, 0));
        plan.expire(now + QUEUED_MAX);
        assert!(plan.paths.is_empty() && plan.by_nar.is_empty() && plan.queue.is_empty());
        assert_eq!(plan.ahead_bytes, 0);
    }
}
