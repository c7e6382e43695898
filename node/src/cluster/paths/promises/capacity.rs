//! Tracks how much of the store's size cap is free for promises, and frees space for incoming pushes. All sizes are in
//! bytes.
//!
//! *Protected* bytes may not be evicted. The handover job frees them in rounds, by moving promises to other members.

use std::time::{Duration, Instant};

use attic_p2p::copies::StorageCapacity;
use attic_store::{CapThreshold, Store, StoreError};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::sys::worker::CpuShare;

/// Accounts for this node's storage. The job that gives promises reserves space here, pushes wait here for space, and
/// the handover job reports its rounds. Each successful `reserve` needs one `end_reservation`. Non-async methods block.
pub(crate) struct CapacityTracker {
    store: Store,
    state: Mutex<CapacityState>,
    handover_needed: Notify,
    round_ended: Condvar,
}

#[derive(Default)]
struct CapacityState {
    protected: Option<ProtectedBytes>,
    /// The size of the copies that are being fetched.
    reserved: u64,
    /// The size of a push that is about to arrive, and until when that space is kept free.
    incoming: Option<(u64, Instant)>,
    /// The number of handover rounds that have ended. Pushes wait for it to change.
    rounds: u64,
    last_round: HandoverRoundResult,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct HandoverRoundResult {
    pub(crate) freed_bytes: u64,
    /// The size of the paths that other members are still fetching.
    pub(crate) moving_bytes: u64,
    /// Whether the round freed too little because only read-only members, whose promises are not trusted, have room.
    pub(crate) is_missing_writer: bool,
}

impl CapacityTracker {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store,
            state: Mutex::default(),
            handover_needed: Notify::new(),
            round_ended: Condvar::new(),
        }
    }

    /// Reserves `len` bytes for a promise. Returns false if they do not fit.
    pub(crate) fn reserve(&self, len: u64, kind: ReservationKind) -> Result<bool, StoreError> {
        let mut capacity = self.measure(len)?;
        let mut state = self.state.lock();
        let taken = state.reserved + state.incoming();
        capacity.protected += taken;
        capacity.used += taken;
        let fits = match kind {
            ReservationKind::Stored => capacity.fits_promise(len),
            ReservationKind::Fetched => {
                capacity.fits_promise(len) && capacity.fits_on_disk(state.reserved + len)
            }
            ReservationKind::Evictable => {
                capacity.fits_evictable_copy(len) && capacity.fits_on_disk(state.reserved + len)
            }
        };
        if fits {
            state.reserved += len;
        }
        Ok(fits)
    }

    /// Ends a reservation. Its bytes count as protected until the next scan.
    pub(crate) fn end_reservation(&self, len: u64) {
        let mut state = self.state.lock();
        state.reserved -= len;
        if let Some(protected) = &mut state.protected {
            protected.bytes += len;
        }
    }

    /// Returns the bytes to hand over now.
    pub(crate) fn excess_bytes(&self) -> Result<u64, StoreError> {
        let incoming = self.state.lock().incoming();
        Ok(self.measure(incoming)?.excess_bytes(incoming))
    }

    pub(crate) fn is_push_waiting(&self) -> bool {
        self.state.lock().incoming() > 0
    }

    /// Triggers handovers if a push of `len` bytes may not fit beside the protected bytes, and waits a few seconds.
    pub(crate) fn make_space(&self, len: u64) -> Result<(), StoreError> {
        let Some(cap) = self.store.usage().size_cap else {
            return Ok(());
        };
        // Such a push would not fit even if it compressed to a quarter, so handing paths over is pointless.
        if len / 4 > cap {
            return Ok(());
        }
        let deadline = Instant::now() + WAIT_MAX;
        // If a round leaves no copy in transfer and the protected bytes are unchanged, further waiting is useless.
        let mut stalled_bytes = None;
        loop {
            let protected = self.measure(len)?.protected;
            if protected + len <= CapThreshold::PushFits.bytes_of(Some(cap))
                || stalled_bytes == Some(protected)
            {
                return Ok(());
            }
            let mut state = self.state.lock();
            let incoming = state.incoming().max(len);
            state.incoming = Some((incoming, Instant::now() + INCOMING_TTL));
            let rounds = state.rounds;
            self.handover_needed.notify_one();
            let waited = self.round_ended.wait_while_until(
                &mut state,
                |state| state.rounds == rounds,
                deadline,
            );
            if waited.timed_out() {
                return Ok(());
            }
            stalled_bytes = (state.last_round.moving_bytes == 0).then_some(protected);
        }
    }

    pub(crate) async fn wait_for_push_demand(&self) {
        self.handover_needed.notified().await;
    }

    pub(crate) fn record_round(&self, round: HandoverRoundResult) {
        self.state.lock().last_round = round;
    }

    pub(crate) fn wake_pushes(&self) {
        self.state.lock().rounds += 1;
        self.round_ended.notify_all();
    }

    pub(crate) fn is_missing_writer(&self) -> bool {
        self.state.lock().last_round.is_missing_writer
    }

    /// Discards the cached count of protected bytes, so that the next measurement scans the store.
    pub(crate) fn invalidate_protected(&self) {
        self.state.lock().protected = None;
    }

    /// Measures the capacity. If `len` more bytes fit even when all used bytes count as protected, it skips the scan.
    fn measure(&self, len: u64) -> Result<StorageCapacity, StoreError> {
        let usage = self.store.usage();
        // The pack files contain the chunks, and the derived bytes are the store's indexes.
        let used = usage.pack_bytes + usage.derived_bytes;
        let (disk, free) = self.store.disk_space()?;
        let mut capacity = StorageCapacity {
            cap: usage.size_cap,
            used,
            protected: used,
            disk,
            free,
        };
        let state = self.state.lock();
        if capacity.fits_promise(len + state.reserved + state.incoming()) {
            return Ok(capacity);
        }
        let cached = state.protected;
        drop(state);
        let bytes = match cached {
            Some(cached) if cached.is_fresh(usage.pack_bytes) => cached.bytes,
            Some(_) | None => {
                let started_at = Instant::now();
                let bytes = self.store.protected_bytes()? + usage.derived_bytes;
                self.state.lock().protected = Some(ProtectedBytes {
                    bytes,
                    pack_bytes: usage.pack_bytes,
                    counted_at: Instant::now(),
                    took: started_at.elapsed(),
                });
                bytes
            }
        };
        capacity.protected = bytes.min(used);
        Ok(capacity)
    }
}

/// A cached count of the bytes that may not be evicted. Counting them requires a scan of the store.
#[derive(Clone, Copy)]
struct ProtectedBytes {
    bytes: u64,
    /// The size of the pack files at the time of the count.
    pack_bytes: u64,
    counted_at: Instant,
    took: Duration,
}

impl ProtectedBytes {
    /// Returns whether the count may be reused: a new scan would take too much CPU time, or the store is unchanged.
    fn is_fresh(&self, pack_bytes: u64) -> bool {
        let age = self.counted_at.elapsed();
        age < CpuShare::Unhurried.pause_after(self.took)
            || (pack_bytes == self.pack_bytes && age < UNCHANGED_TTL)
    }
}

impl CapacityState {
    fn incoming(&self) -> u64 {
        match self.incoming {
            Some((len, until)) if Instant::now() < until => len,
            Some(_) | None => 0,
        }
    }
}

/// What a promise needs space for, which decides the limits that apply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReservationKind {
    /// The path is already stored, but the promise will prevent its eviction.
    Stored,
    /// The path has to be fetched too.
    Fetched,
    /// The path has to be fetched, but the bucket or an upstream has it, so it can be evicted.
    Evictable,
}

const WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a count lasts while the store is unchanged. Only others' promises and the bucket can then affect it.
const UNCHANGED_TTL: Duration = Duration::from_secs(30);
const INCOMING_TTL: Duration = Duration::from_secs(10);
