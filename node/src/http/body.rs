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

use crate::download::error::DownloadError;
use crate::http::connection::Busy;
use crate::http::state::Server;
use crate::http::stored_nar::StoreReader;
use crate::metrics::Origin;
use crate::resolve::delivery::NarReader;
use crate::service::savings::Fetch;
use crate::sys::log::chain;

pub(crate) struct Body {
    content: Content,
    /// Marks the connection as busy until the body is dropped.
    _busy: Option<Busy>,
}

enum Content {
    Bytes(Option<Bytes>),
    /// The blocks of a NAR, and the bytes left in them.
    Nar(BoxStream<'static, Result<Bytes, NarBodyError>>, u64),
    Routed(axum::body::Body),
}

impl Body {
    fn new(content: Content) -> Body {
        Body {
            content,
            _busy: None,
        }
    }

    pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
        Body::new(Content::Bytes(Some(bytes.into())))
    }

    pub(crate) fn empty() -> Body {
        Body::new(Content::Bytes(None))
    }

    /// Yields exactly `len` bytes, or an error that makes the server break the connection.
    pub(crate) fn nar(
        server: &Arc<Server>,
        reader: NarBody,
        len: u64,
        fetch: Option<Fetch>,
    ) -> Body {
        let start = (Arc::clone(server), reader, len, fetch);
        let blocks =
            stream::try_unfold(start, |(server, mut reader, left, mut fetch)| async move {
                let block = reader.next(left).await?;
                let block = block.filter(|(_, block)| block.len() as u64 <= left);
                let (origin, block) = block.ok_or(NarBodyError::Length)?;
                server.count_sent(origin, &block);
                let left = left - block.len() as u64;
                if let Some(fetch) = &mut fetch {
                    fetch.note_origin(origin);
                }
                if let Some(fetch) = fetch.take_if(|_| left == 0) {
                    fetch.complete();
                }
                Ok(Some((block, (server, reader, left, fetch))))
            });
        Body::new(Content::Nar(Box::pin(blocks), len))
    }

    pub(crate) fn routed(body: axum::body::Body) -> Body {
        Body::new(Content::Routed(body))
    }

    pub(super) fn held(mut self, busy: Busy) -> Body {
        self._busy = Some(busy);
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
            Content::Bytes(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Content::Nar(_, 0) => Poll::Ready(None),
            Content::Nar(blocks, left) => {
                let block = ready!(blocks.as_mut().poll_next(cx)?);
                *left -= block.as_ref().map_or(0, Bytes::len) as u64;
                Poll::Ready(block.map(Frame::data).map(Ok))
            }
            Content::Routed(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Routed(body) => body.is_end_stream(),
            _ => self.size_hint().exact() == Some(0),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Bytes(all) => SizeHint::with_exact(all.as_ref().map_or(0, Bytes::len) as u64),
            Content::Nar(_, left) => SizeHint::with_exact(*left),
            Content::Routed(body) => body.size_hint(),
        }
    }
}

/// Reads a range of a NAR from the store, or while it is fetched.
pub(crate) enum NarBody {
    Store(StoreReader),
    Download(NarReader),
}

impl NarBody {
    /// Returns the next block and its origin. `remaining` is the number of bytes that are still to be sent.
    async fn next(&mut self, left: u64) -> Result<Option<(Origin, Bytes)>, NarBodyError> {
        match self {
            NarBody::Store(reader) => {
                Ok(reader.next(left).await?.map(|block| (Origin::Local, block)))
            }
            NarBody::Download(reader) => Ok(reader.next().await.inspect_err(|error| {
                tracing::warn!(cause = chain(error), "NAR broke off");
            })?),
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
