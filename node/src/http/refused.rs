//! Remembers uploads that were recently refused because the disk is full, so that their retries get the same error.
//!
//! Nix retries an upload several times after a 507. It declares the full body but does not rewind
//! it (seen with 2.8 and 2.26), so it sends either nothing, which stalls, or only the tail, which
//! is not a NAR. Both errors would hide the real cause. A retry therefore gets only [`WAIT_MAX`] to
//! send data, and receives the original error unless it sends a valid NAR.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::sys::expiring_map::{ExpiringMap, expiring_map};

/// The kind and message of each recent refusal, by request target. Each weighs 1 against the limit [`REFUSALS_MAX`].
pub(crate) struct FullDiskRefusals(Mutex<ExpiringMap<String, (ErrorKind, String)>>);

impl FullDiskRefusals {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(expiring_map(REMEMBERED_FOR, REFUSALS_MAX)))
    }

    pub(crate) fn record(&self, target: &str, failure: &Failure) {
        let cause = (failure.kind, failure.to_string());
        self.0
            .lock()
            .insert(target.into(), cause, 1, Instant::now());
    }

    /// The earlier refusal of `target`, to repeat if the retry stalls or is malformed.
    pub(crate) fn find(&self, target: &str) -> Option<Failure> {
        let refusals = self.0.lock();
        let (kind, message) = refusals.find(&target.to_owned(), Instant::now())?;
        Some(Failure::new(*kind, message))
    }
}

/// Body idle timeout for a recently refused upload.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(2);
/// This outlasts a client's retries: five attempts, each taking [`WAIT_MAX`] plus a pause.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
const REFUSALS_MAX: usize = 1024;
