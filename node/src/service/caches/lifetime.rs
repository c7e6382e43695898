//! Computes a path's reference count and expiry time, from the store and the records that members announce. A path
//! expires a retention period after its last use. A pin keeps its closure from expiring, and with
//! `ExpiryProtectionScope::Closure`, using a path also counts as a use of all that it needs. All functions block on the
//! disk.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use attic_store::StorePath;
use attic_store::liveness::ExpiryProtectionScope;
use attic_store::record::Pin;

use crate::api::failure::Failure;
use crate::api::inspect::{LifetimeSummary, LifetimesByPath, PathExpiry, PathLifetime};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::contents::referrers::ReferrerSearch;
use crate::jobs::gc::retention::expires_at;
use crate::local_node::retention_period;
use crate::service::Services;

/// Describes one path: its direct referrers, the pins that protect it, and when it expires.
pub(super) fn path_lifetime(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
    path: &StorePath,
) -> Result<PathLifetime, Failure> {
    let period = retention_period(&services.local, cache);
    let inherits_uses =
        period.is_some() && cache.settings.scope() == ExpiryProtectionScope::Closure;
    let mut pins = services.pins(cache, None)?;
    let contents = services.local.contents(cache);
    let mut search = ReferrerSearch::new(&contents, path);
    let mut referrers = search.step()?;

    // The direct referrers were counted in full. The indirect ones get a deadline, as they may be nearly all paths.
    search.deadline = Some(Instant::now() + SEARCH_TIME_MAX);
    let last_used_at = contents.last_use(path.hash())?;
    let mut used_at = last_used_at;
    let mut level = referrers.clone();
    while (inherits_uses || !pins.is_empty()) && !level.is_empty() {
        if inherits_uses {
            for referrer in level.iter().take_while(|_| !search.is_past_deadline()) {
                used_at = used_at.max(contents.last_use(referrer.hash())?);
            }
        }
        level = search.step()?;
    }
    pins.retain(|pin| search.found.contains(pin.path.hash()));
    let expiry = match period {
        _ if !pins.is_empty() => PathExpiry::Pinned,
        None => PathExpiry::Never,
        Some(period) if search.is_past_deadline() => PathExpiry::NotBefore {
            at: expires_at(cache, period, used_at),
        },
        Some(period) => PathExpiry::After {
            at: expires_at(cache, period, used_at),
        },
    };

    // Every pin affects the expiry, but only the admin may see those that are not `published` to the cache's readers.
    pins.retain(|pin| pin.published || *caller == Caller::Admin);
    let (own_pins, referrer_pins) = pins.into_iter().partition(|pin| pin.path == *path);
    let pins = pin_names(own_pins);
    let reference_count = (referrers.len() + pins.len()) as u64;
    referrers.sort_unstable_by(|a, b| (a.name(), a).cmp(&(b.name(), b)));
    referrers.truncate(REFERRERS_LISTED_MAX);
    Ok(PathLifetime {
        reference_count,
        referrers,
        pins,
        referrer_pins: pin_names(referrer_pins),
        last_used_at: Some(last_used_at),
        expiry,
    })
}

/// Returns the reference count and the expiry of every path. Each pin of a path counts as one reference.
pub(crate) fn all_lifetimes(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
) -> Result<LifetimesByPath, Failure> {
    let period = retention_period(&services.local, cache);
    let pins = services.pins(cache, None)?;
    let pinned = pins.iter().map(|pin| *pin.path.hash());
    let mut lifetimes = LifetimesByPath::new();
    let uses = services.local.contents(cache).uses::<Failure>(0)?;
    for (hash, summary) in uses.summaries(cache.settings.scope(), pinned) {
        let expiry = match (summary.protected_at, period) {
            (None, _) => PathExpiry::Pinned,
            (Some(_), None) => PathExpiry::Never,
            (Some(used_at), Some(period)) => PathExpiry::After {
                at: expires_at(cache, period, used_at),
            },
        };
        let lifetime = LifetimeSummary {
            reference_count: summary.referrers,
            last_used_at: Some(summary.used_at),
            expiry,
        };
        lifetimes.insert(hash, lifetime);
    }
    let visible = pins
        .iter()
        .filter(|pin| pin.published || *caller == Caller::Admin);
    // A pin may also keep the paths that it was set to earlier. If it lists one path several times, that counts once.
    let distinct: BTreeSet<_> = visible.map(|pin| (pin.path.hash(), &pin.name)).collect();
    for (hash, _) in distinct {
        if let Some(lifetime) = lifetimes.get_mut(hash) {
            lifetime.reference_count += 1;
        }
    }
    Ok(lifetimes)
}

fn pin_names(pins: Vec<Pin>) -> BTreeSet<String> {
    pins.into_iter().map(|pin| pin.name).collect()
}

const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);
const REFERRERS_LISTED_MAX: usize = 10;
