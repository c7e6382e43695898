//! Accompanies a request that waits for a source: reports whom it waits for, and ends it when its client has gone or
//! the node stops.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use hyper::http::request::Parts;
use tokio::time::sleep;

use crate::caches::Cache;
use crate::cluster::exchange::bucket::BUCKET;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::progress::ProgressClock;
use crate::fetch::resolve::delivery::RemoteNarReader;
use crate::fetch::resolve::hold::{HeldRequest, REPORT_AFTER, RETRY_EVERY};
use crate::http::connection::ConnectionActivity;
use crate::http::state::HttpServer;
use crate::metrics::Origin;

/// A request for a narinfo or a NAR that this node may have to get from a source.
pub(crate) struct SourceRequest {
    pub(super) server: Arc<HttpServer>,
    pub(super) cache: Arc<Cache>,
    pub(super) path: Option<StorePathHash>,
    pub(super) nar: Option<NarHash>,
    pub(super) clock: Arc<ProgressClock>,
}

impl SourceRequest {
    /// Waits for `search`. Returns `None` if the node stops first.
    pub(super) async fn accompany<T>(
        &self,
        head: &Parts,
        search: impl Future<Output = T>,
    ) -> Option<T> {
        let until_stop = async {
            sleep(HELD_AFTER).await;
            let connection = head.extensions.get::<Arc<ConnectionActivity>>();
            let _held = connection.map(ConnectionActivity::begin_hold);
            self.report_until_stop().await;
        };
        tokio::select! {
            biased;
            outcome = search => Some(outcome),
            () = until_stop => None,
        }
    }

    /// Waits for the next bytes of a response that has begun, and reports the request while they stall.
    pub(super) async fn next_block(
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

    async fn report_until_stop(&self) {
        let mut report = None;
        while !self.server.services.resolver.downloads.is_closing() {
            if report.is_none() && self.clock.idle_time() >= REPORT_AFTER {
                report = Some(self.report().await);
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Lists the request for `status` until the result is dropped. Of all that wait for the same sources, only the
    /// first is logged. Returns `None` unless it waits for a member or the bucket.
    async fn report(&self) -> Option<Arc<HeldRequest>> {
        let services = &self.server.services;
        let id = self.cache.settings.shared_as?;
        let cluster = services.cluster.get()?;
        let sources = services.resolver.cluster.get()?;
        let (nodes, path) = sources.find_awaited(id, self.path, self.nar).await;
        if nodes.is_empty() {
            return None;
        }
        let names = nodes.into_iter().map(|node| {
            if node == BUCKET {
                "the bucket".to_owned()
            } else {
                cluster.name_of(node)
            }
        });
        let public_path = if self.server.may_name_paths(&self.cache) {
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

/// Whether the client wants an answer without waiting for an outage to end, as `doctor` does.
///
/// **Source**: RFC 7240, section 4.3.
pub(super) fn prefers_no_wait(head: &Parts) -> bool {
    head.headers
        .get("prefer")
        .is_some_and(|value| value == "wait=0")
}

/// An ordinary request is answered within this time, even if its client has closed its sending side or the node stops.
const HELD_AFTER: Duration = Duration::from_secs(2);
