//! Sets and withdraws the pins of the cluster's caches.
//!
//! The logs are authoritative, and a pin is set once it is on disk in this node's log. Each node copies a cache's pins
//! into its store, which honours them even while the cluster is down. Setting a name again adds a generation, and the
//! newest `keep` generations stay.
//!
//! Another node may expire a pinned path before it receives the pin. A node with both the pin and the path then
//! announces the path again. So for a path that is not local, the pin must reach its connected holders or, if only the
//! bucket has it, the keepers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::ids::{CacheId, NodeId, RecordId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{Pin, Record};
use attic_store::{CacheName, Store, StoreError, StorePath, StorePathHash, record};
use thiserror::Error;
use tokio::runtime::Handle;

use crate::caches::contents::{CachedPath, closure};
use crate::caches::{Cache, SharedCache};
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::paths::retention::PathRetention;
use crate::cluster::replica::change_error::LogChangeError;
use crate::sys::clock::unix_now;

impl PathRetention {
    /// Sets a pin cluster-wide. It withdraws the generations beyond `pin.keep`, and the one for the path `dropped`.
    /// If the store then fails, the pin is still set.
    pub(crate) fn pin(
        &self,
        cache: &SharedCache,
        pin: &record::Pin,
        dropped: Option<&StorePath>,
    ) -> Result<(), LogChangeError> {
        let _guard = self.expiry_lock.lock();
        let mut older = self.context.view.pins_named(cache.id, &pin.name);
        older.sort_by_key(|(dot, other)| Reverse((other.created_at, *dot)));
        let mut pin = to_log_pin(cache.id, pin);
        // The new pin must be the newest generation, regardless of other nodes' clocks.
        if let Some((_, newest)) = older.first() {
            pin.created_at.0 = pin.created_at.0.max(newest.created_at.0.saturating_add(1));
        }
        let (same, others): (Vec<_>, _) = older
            .iter()
            .partition(|(_, old)| old.path == pin.path || Some(&old.path) == dropped);
        let surplus = others.into_iter().skip(pin.keep.max(1) as usize - 1);
        let gone: Vec<RecordId> = surplus.chain(same).map(|(dot, _)| *dot).collect();
        let name = pin.name.clone();
        let record = Record::Pin(pin);
        self.context.log.append_for(cache, vec![record]).wait()?;
        self.withdraw(&gone).wait()?;
        Ok(self.copy_named_pins(cache.id, [name.as_str()])?)
    }

    /// Withdraws all generations of a pin cluster-wide, even if the store then fails, and returns their number.
    pub(crate) fn unpin(&self, id: CacheId, name: &str) -> Result<usize, LogChangeError> {
        let _guard = self.expiry_lock.lock();
        let mut pins = self.context.view.pins_named(id, name);
        // The newest generation goes last, so that no member briefly takes an older one for the current release.
        pins.sort_by_key(|(_, pin)| pin.created_at);
        let dots: Vec<RecordId> = pins.iter().map(|(dot, _)| *dot).collect();
        self.withdraw(&dots).wait()?;
        self.copy_named_pins(id, [name])?;
        Ok(dots.len())
    }

    fn withdraw(&self, dots: &[RecordId]) -> PendingCommit {
        let mut commit = PendingCommit::default();
        for dots in dots.chunks(PINS_PER_RECORD) {
            commit.add(self.context.log.append(vec![Record::Unpin(dots.to_vec())]));
        }
        commit
    }

    /// Copies a cache's pins from the logs to the store. If that fails, the cache stays in `lagging_pins` for a retry.
    pub(crate) fn copy_pins_to_store(&self, id: CacheId) -> Result<(), StoreError> {
        let Some(local) = self.context.local.caches.find_shared(&id) else {
            return Ok(());
        };
        let mut lagging = self.lagging_pins.lock();
        if let Some(pins) = self.logged_pins(&local, None) {
            lagging.insert(id);
            self.context.local.store.set_pins(&local.name, &pins)?;
            self.invalidate_path_sets();
        }
        lagging.remove(&id);
        Ok(())
    }

    /// Like `copy_pins_to_store`, but reads only the pins with these names, unless an earlier copy has failed.
    pub(crate) fn copy_named_pins<'a>(
        &self,
        id: CacheId,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), StoreError> {
        let Some(local) = self.context.local.caches.find_shared(&id) else {
            return Ok(());
        };
        let mut lagging = self.lagging_pins.lock();
        if !lagging.insert(id) {
            drop(lagging);
            return self.copy_pins_to_store(id);
        }
        let store = &self.context.local.store;
        let mut stored = Vec::new();
        let mut logged = Vec::new();
        for name in names {
            if let Some(pins) = self.logged_pins(&local, Some(name)) {
                logged.extend(pins);
                stored.extend(store.pins_named(&local.name, name)?);
            }
        }
        store.replace_pins(&stored, &logged)?;
        self.invalidate_path_sets();
        lagging.remove(&id);
        Ok(())
    }

    /// Lists a cache's logged pins, or only those with `name`. Returns `None` while the logs may be missing local pins,
    /// because this node has just rejoined the cluster or shared the cache.
    pub(crate) fn logged_pins(
        &self,
        local: &Cache,
        name: Option<&str>,
    ) -> Option<Vec<record::Pin>> {
        let id = local.settings.shared_as?;
        if local.settings.left.is_some()
            || self.announcer.has_pending_pins(id)
            || self.context.view.cache(id).is_none()
        {
            return None;
        }
        let mut pins = BTreeMap::new();
        let logged = match name {
            Some(name) => self.context.view.pins_named(id, name),
            None => self.context.view.pins(id),
        };
        for (_, pin) in logged {
            let pin = to_store_pin(&local.name, pin);
            // Of two concurrent pins, the newer one is kept.
            let newest: &mut record::Pin = pins
                .entry((pin.name.clone(), pin.path.clone()))
                .or_insert_with(|| pin.clone());
            if newest.created_at < pin.created_at {
                *newest = pin;
            }
        }
        Some(pins.into_values().collect())
    }

    /// Deletes the store's pins that the cluster has withdrawn since this node left it. The logs forget a withdrawal,
    /// so this is every pin from before the departure that they lack.
    pub(crate) fn drop_withdrawn_pins(&self, cache: &SharedCache) -> Result<(), StoreError> {
        let left_at = cache.settings.left.and_then(|left| left.at);
        for pin in self.unlogged_pins(cache)? {
            if left_at.is_some_and(|at| pin.created_at < at) || self.was_unpinned(cache, &pin) {
                self.context.local.store.unpin_generation(pin)?;
            }
        }
        self.invalidate_path_sets();
        Ok(())
    }

    /// Announces local pins that never appeared in a log, because the cache was not shared when they were set.
    pub(crate) fn announce_pins(&self, cache: &SharedCache) -> Result<(), LogChangeError> {
        let mut unannounced = self.unlogged_pins(cache)?;
        unannounced.retain(|pin| !self.was_unpinned(cache, pin));
        if unannounced.is_empty() || !self.context.log.may_write(cache.id) {
            return Ok(());
        }
        let mut commit = PendingCommit::default();
        for pin in &unannounced {
            let record = Record::Pin(to_log_pin(cache.id, pin));
            commit.add(self.context.log.append_for(cache, vec![record]));
        }
        Ok(commit.wait()?)
    }

    fn unlogged_pins(&self, cache: &SharedCache) -> Result<Vec<record::Pin>, StoreError> {
        let logged = self.context.view.pins(cache.id);
        let mut pins = self.context.local.store.pins(&cache.name)?;
        pins.retain(|pin| {
            !logged
                .iter()
                .any(|(_, other)| other.name == pin.name && other.path == pin.path)
        });
        Ok(pins)
    }

    fn was_unpinned(&self, cache: &SharedCache, pin: &record::Pin) -> bool {
        let pin = to_log_pin(cache.id, pin);
        self.context.view.directory().was_unpinned(&pin)
    }
}

/// Moves the times of a cache's pins into the past when this node leaves, so that the time of leaving separates them
/// from later pins. They may be of this very second, or come from a member whose clock is ahead. Blocks on the disk.
pub(crate) fn backdate_pins(store: &Store, cache: &CacheName) -> Result<(), StoreError> {
    let mut pins = store.pins(cache)?;
    let newest = pins.iter().map(|pin| pin.created_at).max().unwrap_or(0);
    let excess = newest.saturating_add(1).saturating_sub(unix_now());
    if excess == 0 {
        return Ok(());
    }
    for pin in &mut pins {
        pin.created_at = pin.created_at.saturating_sub(excess);
    }
    store.set_pins(cache, &pins)
}

/// Returns the peers that must receive a pin of `root` before it is effective: holders of the closure's non-local
/// paths, and keepers for paths that only the bucket has. This call blocks, also while it dials them.
pub(crate) fn members_needing_pin(
    context: &ClusterContext,
    cache: &SharedCache,
    root: &StorePathHash,
) -> Result<BTreeSet<NodeId>, PinError> {
    let connected_among = |mut nodes: Vec<NodeId>| {
        Handle::current().block_on(context.network.reach(&nodes));
        nodes.retain(|node| context.is_connected(node));
        nodes
    };
    let contents = context.contents(cache);
    let mut recipients = BTreeSet::new();
    closure([*root], |hash| {
        let record = match contents.path(hash)? {
            Some(CachedPath::Announced(record)) => record,
            other => return Ok(other.map(CachedPath::into_info)),
        };
        let holders = connected_among(context.view.holders(&record.info.nar_hash));
        if holders.is_empty() {
            if !context.view.is_durable(cache.id, *hash) {
                return Err(PinError::NoHolderConnected(record.info.path));
            }
            let keepers = connected_among(context.view.keepers());
            if keepers.is_empty() && !context.is_keeper() {
                return Err(PinError::NoKeeper(record.info.path));
            }
            recipients.extend(keepers);
        }
        recipients.extend(holders);
        Ok::<_, PinError>(Some(record.info))
    })?;
    Ok(recipients)
}

#[derive(Debug, Error)]
pub(crate) enum PinError {
    /// The path's holders may already have deleted it.
    #[error("{0} is not here, and no node is connected that has it")]
    NoHolderConnected(StorePath),
    /// The keepers could delete the path without seeing the pin.
    #[error("only the bucket has {0}, and no keeper is connected that could receive the pin")]
    NoKeeper(StorePath),
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn to_log_pin(cache: CacheId, pin: &record::Pin) -> Pin {
    Pin {
        cache,
        name: pin.name.clone(),
        path: pin.path.clone(),
        keep: pin.keep,
        created_at: UnixTime(pin.created_at),
        published: pin.published,
    }
}

fn to_store_pin(cache: &CacheName, pin: Pin) -> record::Pin {
    record::Pin {
        cache: cache.clone(),
        name: pin.name,
        path: pin.path,
        keep: pin.keep,
        created_at: pin.created_at.0,
        published: pin.published,
    }
}

const PINS_PER_RECORD: usize = 64;
