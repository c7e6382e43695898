//! Decides which paths a [`PathFilter`] keeps out of a push. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::{StorePath, StorePathHash};

use crate::path_filter::PathFilter;
use crate::push::plan::{Planned, Verdict};

/// The paths that match and all that need one of them, with reasons.
///
/// A path that the cache or an upstream has is not sent anyway and leaves no gap, so it does not count
/// as a match. Otherwise one large compiler from cache.nixos.org would keep most builds out.
/// A match that is elsewhere `in_cluster` is not sent, and leaves no gap either.
pub(super) fn find<'a>(
    closure: impl Iterator<Item = &'a Planned>,
    filter: &PathFilter,
    in_cluster: &BTreeSet<StorePathHash>,
) -> BTreeMap<StorePath, String> {
    let mut excluded = BTreeMap::new();
    let mut referrers = BTreeMap::<&StorePath, Vec<&Planned>>::new();
    let mut todo = Vec::new();
    for planned in closure {
        let info = &planned.path.info;
        // An upstream has the references of its paths, which the cache need not have.
        if matches!(planned.verdict, Verdict::Upstream { .. }) {
            continue;
        }
        if planned.verdict != Verdict::Cached
            && let Some(reason) = filter.reason(info)
        {
            excluded.insert(info.path.clone(), format!("it {reason}"));
            if !in_cluster.contains(info.path.hash()) {
                todo.push((
                    &info.path,
                    format!("it needs {}, which {reason}", info.path),
                ));
                continue;
            }
        }
        for reference in &info.references {
            referrers.entry(reference).or_default().push(planned);
        }
    }
    while let Some((needed, reason)) = todo.pop() {
        for Planned { path, verdict } in referrers.remove(needed).unwrap_or_default() {
            if *verdict != Verdict::Cached {
                excluded.insert(path.info.path.clone(), reason.clone());
            }
            todo.push((&path.info.path, reason.clone()));
        }
    }
    excluded
}
