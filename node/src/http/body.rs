//! Response bodies.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use attic_store::StoreError;
use bytes::Bytes;
use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream};
use http_body::{Body as HttpBody, Frame, SizeHint};
use thiserror::Error;
use tokio::sync::OwnedSemaphorePermit;

use crate::http::connection::Busy;
use crate::http::state::Server;
use crate::metrics::Source;
use crate::service::repair::{Block, Mender};
use crate::sharing::download::{Download, PiecesError};
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::transfer::flight::FlightError;
use crate::transfer::flight::body::FlightReader;
use crate::upstream::PullError;
use crate::upstream::body::PullReader;
use crate::upstream::passing::Passing;

/// Any body the node sends.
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
    pub(crate) fn nar(server: &Arc<Server>, reader: Reader, len: u64) -> Body {
        let start = (Arc::clone(server), reader, len);
        let blocks = stream::try_unfold(start, |(server, mut reader, left)| async move {
            let block = reader.next(left).await?;
            let block = block.filter(|(_, block)| block.len() as u64 <= left);
            let (source, block) = block.ok_or(NarBodyError::Length)?;
            server.count_sent(source, &block);
            let left = left - block.len() as u64;
            Ok(Some((block, (server, reader, left))))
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
pub(crate) enum Reader {
    Store(StoreReader),
    Peers(FlightReader),
    Upstream(PullReader),
    Passing(Passing),
    NixStores(Box<Download>),
}

impl Reader {
    /// The next block and its source, with `left` bytes to go.
    async fn next(&mut self, left: u64) -> Result<Option<(Source, Bytes)>, NarBodyError> {
        let (source, block) = match self {
            Reader::Store(reader) => (Source::Local, reader.next(left).await?),
            Reader::Peers(reader) => return reader.next().await.map_err(logged),
            Reader::Upstream(reader) => (Source::Upstream, reader.next().await.map_err(logged)?),
            Reader::Passing(reader) => (Source::Upstream, reader.next().await.map_err(logged)?),
            Reader::NixStores(reader) => (Source::NixStore, reader.next().await.map_err(logged)?),
        };
        Ok(block.map(|block| (source, block)))
    }
}

fn logged(error: impl Into<NarBodyError>) -> NarBodyError {
    let error = error.into();
    tracing::warn!(cause = chain(&error), "NAR broke off");
    error
}

/// Reads a stored NAR, one block ahead of the socket while few others do.
pub(crate) struct StoreReader {
    server: Arc<Server>,
    next: BoxFuture<'static, Block>,
    /// Permits reading ahead, so hundreds of slow clients cannot hold two blocks each.
    permit: Option<OwnedSemaphorePermit>,
    /// Repairs damage found while reading, at most once.
    mender: Option<Mender>,
}

impl StoreReader {
    pub(crate) fn new(server: &Arc<Server>, first: Block, mender: Option<Mender>) -> StoreReader {
        server.nar_bodies.fetch_add(1, Ordering::Relaxed);
        StoreReader {
            server: Arc::clone(server),
            next: Box::pin(future::ready(first)),
            permit: None,
            mender,
        }
    }

    /// Must not be called again after an error.
    async fn next(&mut self, left: u64) -> Result<Option<Bytes>, StoreError> {
        let (mut reader, block) = loop {
            let (reader, error) = match self.next.as_mut().await {
                (reader, Ok(Some(block))) => break (reader, block),
                (_, Ok(None)) => return Ok(None),
                (reader, Err(error)) => (reader, error),
            };
            self.server.local.read_failed("nar", &error);
            let (StoreError::Chunk(_), Some(mender)) = (&error, self.mender.take()) else {
                return Err(error);
            };
            self.next = Box::pin(mender.read_on(left, reader, error));
        };
        if self.permit.is_none() {
            self.permit = Arc::clone(&self.server.read_ahead).try_acquire_owned().ok();
        }
        let server = Arc::clone(&self.server);
        let read = move || {
            let block = reader.next_block_within(server.block_len());
            (reader, block)
        };
        self.next = match self.permit.is_some() && left > block.len() as u64 {
            true => Box::pin(blocking(read)),
            // Starts only when the socket asks for the block.
            false => Box::pin(async { blocking(read).await }),
        };
        Ok(Some(block))
    }
}

impl Drop for StoreReader {
    fn drop(&mut self) {
        self.server.nar_bodies.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Why a NAR broke off after its status line.
#[derive(Debug, Error)]
pub(crate) enum NarBodyError {
    #[error("read NAR")]
    Read(#[from] StoreError),
    #[error("fetch NAR from peers")]
    Flight(#[from] FlightError),
    #[error("fetch NAR from upstream")]
    Pull(#[from] PullError),
    #[error(transparent)]
    NixStores(#[from] PiecesError),
    /// The store yielded more or fewer bytes than it announced.
    #[error("NAR is not of its announced length")]
    Length,
}
