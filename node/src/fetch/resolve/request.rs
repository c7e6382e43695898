//! A client's request that waits for a source: holds it while a narinfo is "not yet", and reports whom it waits for.

use std::pin::pin;
use std::sync::Arc;

use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::cluster::exchange::bucket::BUCKET;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::progress::ProgressClock;
use crate::fetch::resolve::delivery::RemoteNarReader;
use crate::fetch::resolve::hold::{HeldRequest, NARINFO_HOLD_MAX, REPORT_AFTER, RETRY_EVERY};
use crate::fetch::resolve::{Miss, PathResolver};
use crate::metrics::Origin;

/// A request for a narinfo or a NAR that this node may have to get from a source.
pub(crate) struct SourceRequest {
    pub(crate) resolver: Arc<PathResolver>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) path: Option<StorePathHash>,
    pub(crate) nar: Option<NarHash>,
    pub(crate) clock: Arc<ProgressClock>,
}

impl SourceRequest {
    /// Repeats the lookup of a narinfo until the answer is found or absent, or [`NARINFO_HOLD_MAX`] has passed. Returns
    /// `None` if the node stops first.
    pub(crate) async fn hold_narinfo<T, F>(
        &self,
        look_up: impl Fn() -> F,
    ) -> Option<Result<T, MissReason>>
    where
        F: Future<Output = Result<T, Miss>>,
    {
        let mut last_reason = MissReason::NoReply;
        let hold = async {
            loop {
                last_reason = match look_up().await {
                    Err(Miss::NotYet(reason)) => reason,
                    answer => return Some(answer.map_err(Miss::reason)),
                };
                sleep(RETRY_EVERY).await;
                if self.resolver.downloads.is_closing() {
                    return None;
                }
            }
        };
        let answer = timeout(NARINFO_HOLD_MAX, hold).await;
        answer.unwrap_or(Some(Err(last_reason)))
    }

    /// Waits for the next bytes of a response that has begun, and reports the request while they stall.
    pub(crate) async fn next_block(
        &self,
        reader: &mut RemoteNarReader,
    ) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        let RemoteNarReader::Single(reader) = reader else {
            // A race goes on with its other side.
            return reader.next().await;
        };
        let download = reader.handle().download();
        self.clock.record();
        let progressed_at = || download.progress.last();
        let mut next = pin!(self.clock.follow(progressed_at, reader.next()));
        tokio::select! {
            biased;
            block = &mut next => block,
            () = self.report_until_stop() => next.await,
        }
    }

    /// Returns when the node stops. Until then, the request is reported once it has stalled.
    pub(crate) async fn report_until_stop(&self) {
        let mut report = None;
        while !self.resolver.downloads.is_closing() {
            if report.is_none() && self.clock.idle_time() >= REPORT_AFTER {
                report = Some(self.report().await);
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Lists the request for `status` until the result is dropped. Of all that wait for the same sources, only the
    /// first is logged. Returns `None` unless it waits for a member or the bucket.
    async fn report(&self) -> Option<Arc<HeldRequest>> {
        let id = self.cache.settings.shared_as?;
        let sources = self.resolver.cluster.get()?;
        let (nodes, path) = sources.find_awaited(id, self.path, self.nar).await;
        if nodes.is_empty() {
            return None;
        }
        let names = nodes.into_iter().map(|node| {
            if node == BUCKET {
                "the bucket".to_owned()
            } else {
                sources.member.name_of(node)
            }
        });
        let public_path = if self.resolver.local.privacy.may_name_paths(&self.cache) {
            path.map(|path| path.to_string())
        } else {
            None
        };
        let request = Arc::new(HeldRequest {
            sources: names.collect(),
            public_path,
            clock: Arc::clone(&self.clock),
        });
        if sources.held.add(&request) {
            tracing::info!(
                sources = request.sources.join(", "),
                path = request.public_path.as_deref(),
                seconds_max = request.seconds_left(),
                "Nix is waiting for a source that sends nothing"
            );
        }
        Some(request)
    }
}
