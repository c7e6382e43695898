//! Remembers how the last garbage collections of the local store and the S3 bucket ended, and when the next are due.

use std::time::Duration;

use parking_lot::Mutex;

use crate::api::bucket::BucketGcReply;
use crate::api::failure::Failure;
use crate::api::{BucketGcStatus, GcFailure, GcReply, GcRun, GcStatus};
use crate::cluster::replica::change_error::LogChangeError;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

/// The results of the last collections, in memory only. The two collectors write them, and `status` shows them.
#[derive(Default)]
pub(crate) struct GcHistory(Mutex<GcStatus>);

impl GcHistory {
    pub(super) fn record_store_run(&self, outcome: Result<&GcReply, &LogChangeError>) {
        let GcStatus { last, failed, .. } = &mut *self.0.lock();
        record(last, failed, outcome.cloned().map_err(|error| chain(error)));
    }

    pub(crate) fn record_bucket_run(&self, outcome: Result<&BucketGcReply, &Failure>) {
        let mut status = self.0.lock();
        let BucketGcStatus { last, failed, .. } = status.bucket.get_or_insert_default();
        record(last, failed, outcome.cloned().map_err(Failure::to_string));
    }

    pub(super) fn set_next_store_run(&self, due: Duration) {
        self.0.lock().next_at = unix_now() + due.as_secs();
    }

    /// `due` is the delay from now. `None` means that this node does not collect the bucket, and clears its history.
    pub(crate) fn set_next_bucket_run(&self, due: Option<Duration>) {
        let mut status = self.0.lock();
        match due {
            Some(due) => status.bucket.get_or_insert_default().next_at = unix_now() + due.as_secs(),
            None => status.bucket = None,
        }
    }

    /// Returns why the last collection of the S3 bucket has left garbage: its error, or why it stopped early.
    pub(crate) fn uncollected_reason(&self) -> Option<String> {
        let bucket = self.status().bucket?;
        let stops = bucket.last.map(|last| last.reply.stops.join("; "));
        let failed = bucket.failed.map(|failed| failed.why);
        failed.or(stops).filter(|why| !why.is_empty())
    }

    pub(crate) fn status(&self) -> GcStatus {
        self.0.lock().clone()
    }
}

fn record<T>(last: &mut Option<GcRun<T>>, failed: &mut Option<GcFailure>, run: Result<T, String>) {
    let at = unix_now();
    match run {
        Ok(reply) => (*last, *failed) = (Some(GcRun { at, reply }), None),
        Err(why) => *failed = Some(GcFailure { at, why }),
    }
}
