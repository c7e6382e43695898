//! The body type of all HTTP responses: bytes in memory, a streamed NAR, or the body from an axum route.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use attic_store::StoreError;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use http_body::{Body as HttpBody, Frame, SizeHint};
use thiserror::Error;

use crate::fetch::download::error::DownloadError;
use crate::fetch::resolve::delivery::RemoteNarReader;
use crate::fetch::resolve::request::SourceRequest;
use crate::http::connection::RequestGuard;
use crate::http::state::HttpServer;
use crate::http::stored_nar::StoredNarReader;
use crate::metrics::Origin;
use crate::service::savings::TrackedFetch;
use crate::sys::log::chain;

pub(crate) struct Body {
    content: BodyContent,
    /// Marks the connection as busy until the body is dropped.
    _request_guard: Option<RequestGuard>,
}

enum BodyContent {
    Bytes(Option<Bytes>),
    /// The blocks of a NAR, and the bytes left in them.
    Nar(BoxStream<'static, Result<Bytes, NarBodyError>>, u64),
    Axum(axum::body::Body),
}

impl Body {
    fn new(content: BodyContent) -> Self {
        Self {
            content,
            _request_guard: None,
        }
    }

    pub(crate) fn full(bytes: impl Into<Bytes>) -> Self {
        Self::new(BodyContent::Bytes(Some(bytes.into())))
    }

    pub(crate) fn empty() -> Self {
        Self::new(BodyContent::Bytes(None))
    }

    /// Yields exactly `len` bytes, or an error that makes the server break the connection. Each block is counted under
    /// its origin. `fetch` adds a completed download to the node's statistics.
    pub(crate) fn nar(
        server: &Arc<HttpServer>,
        reader: NarBodyReader,
        len: u64,
        fetch: Option<TrackedFetch>,
    ) -> Self {
        let start = (Arc::clone(server), reader, len, fetch);
        let blocks =
            stream::try_unfold(start, |(server, mut reader, left, mut fetch)| async move {
                let block = reader.next(left).await?;
                let block = block.filter(|(_, block)| block.len() as u64 <= left);
                let (origin, block) = block.ok_or(NarBodyError::Length)?;
                server.count_sent(origin, &block);
                let left = left - block.len() as u64;
                if let Some(fetch) = &mut fetch {
                    fetch.record_origin(origin);
                }
                if let Some(fetch) = fetch.take_if(|_| left == 0) {
                    fetch.complete();
                }
                Ok(Some((block, (server, reader, left, fetch))))
            });
        Self::new(BodyContent::Nar(Box::pin(blocks), len))
    }

    pub(crate) fn from_axum(body: axum::body::Body) -> Self {
        Self::new(BodyContent::Axum(body))
    }

    pub(super) fn with_guard(mut self, guard: RequestGuard) -> Self {
        self._request_guard = Some(guard);
        self
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match &mut self.content {
            BodyContent::Bytes(bytes) => {
                Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes))))
            }
            BodyContent::Nar(_, 0) => Poll::Ready(None),
            BodyContent::Nar(blocks, left) => {
                let block = ready!(blocks.as_mut().poll_next(cx)?);
                *left -= block.as_ref().map_or(0, Bytes::len) as u64;
                Poll::Ready(block.map(Frame::data).map(Ok))
            }
            BodyContent::Axum(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            BodyContent::Axum(body) => body.is_end_stream(),
            _ => self.size_hint().exact() == Some(0),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            BodyContent::Bytes(all) => {
                SizeHint::with_exact(all.as_ref().map_or(0, Bytes::len) as u64)
            }
            BodyContent::Nar(_, left) => SizeHint::with_exact(*left),
            BodyContent::Axum(body) => body.size_hint(),
        }
    }
}

/// Reads a range of a NAR from the store, or while it is fetched.
pub(crate) enum NarBodyReader {
    Store(StoredNarReader),
    Download(RemoteNarReader, SourceRequest),
}

impl NarBodyReader {
    /// Returns the next block and its origin. `left` is the number of bytes that are still to be sent.
    async fn next(&mut self, left: u64) -> Result<Option<(Origin, Bytes)>, NarBodyError> {
        match self {
            Self::Store(reader) => {
                let block = reader.next_block(left).await?;
                Ok(block.map(|block| (Origin::Local, block)))
            }
            Self::Download(reader, request) => {
                let block = request.next_block(reader).await;
                Ok(block
                    .inspect_err(|error| tracing::warn!(cause = chain(error), "NAR broke off"))?)
            }
        }
    }
}

/// Why a NAR broke off after its status line.
#[derive(Debug, Error)]
pub(crate) enum NarBodyError {
    #[error("read NAR")]
    Read(#[from] StoreError),
    #[error("download NAR")]
    Download(#[from] DownloadError),
    /// The store yielded more or fewer bytes than it announced.
    #[error("NAR is not of its announced length")]
    Length,
}
