//! The outcome of the last collections, and the time of the next.

use std::time::Duration;

use parking_lot::Mutex;

use crate::api::bucket::CollectReply;
use crate::api::failure::Failure;
use crate::api::{BucketGcStatus, GcFailure, GcReply, GcRun, GcStatus};
use crate::cluster::announce::uses::ExpireError;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

/// Results of the last collections.
#[derive(Default)]
pub(crate) struct Collections(Mutex<GcStatus>);

impl Collections {
    pub(super) fn note(&self, outcome: Result<&GcReply, &ExpireError>) {
        let at = unix_now();
        let mut status = self.0.lock();
        match outcome {
            Ok(reply) => {
                let reply = reply.clone();
                status.last = Some(GcRun { at, reply });
                status.failed = None;
            }
            Err(error) => status.failed = Some(failure(at, chain(error))),
        }
    }

    /// Records the result of a bucket collection.
    pub(crate) fn note_bucket(&self, outcome: Result<&CollectReply, &Failure>) {
        let at = unix_now();
        let mut status = self.0.lock();
        let bucket = status.bucket.get_or_insert_default();
        match outcome {
            Ok(reply) => {
                let reply = reply.clone();
                bucket.last = Some(GcRun { at, reply });
                bucket.failed = None;
            }
            Err(failed) => bucket.failed = Some(failure(at, failed)),
        }
    }

    pub(super) fn set_next(&self, due: Duration) {
        let next = unix_now() + due.as_secs();
        self.0.lock().next_at = next;
    }

    pub(super) fn set_next_of_bucket(&self, due: Option<Duration>) {
        let mut status = self.0.lock();
        match due {
            Some(due) => {
                let bucket = status.bucket.get_or_insert_default();
                bucket.next_at = unix_now() + due.as_secs();
            }
            None => status.bucket = None::<BucketGcStatus>,
        }
    }

    /// Why the last collection of the bucket left garbage there, if it did.
    pub(crate) fn why_uncollected(&self) -> Option<String> {
        let bucket = self.status().bucket?;
        let stops = bucket.last.map(|last| last.reply.stops.join("; "));
        let failed = bucket.failed.map(|failed| failed.why);
        failed.or(stops).filter(|why| !why.is_empty())
    }

    /// The last results and next scheduled runs.
    pub(crate) fn status(&self) -> GcStatus {
        self.0.lock().clone()
    }
}

fn failure(at: u64, why: impl ToString) -> GcFailure {
    let why = why.to_string();
    GcFailure { at, why }
}
