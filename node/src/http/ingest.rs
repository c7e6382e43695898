//! Request bodies: into memory when small, into a blocking reader when large.
//!
//! A NAR arrives on an async task and is stored on a blocking thread. A channel of a few pieces
//! between them applies backpressure and bounds memory. A client disconnect is always an error,
//! never mistaken for the end of the body.

use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, HeaderMap, TRANSFER_ENCODING};
use thiserror::Error;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

use crate::sys::decode::{Encoding, SmallError, decode_small};
use crate::sys::pipe::{BodyReader, Piece};
use crate::sys::task::blocking;

/// Limits on a request body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Bytes.
    pub(crate) len_max: u64,
    /// Longest pause between two pieces.
    pub(crate) idle: Duration,
}

/// Why a body was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum BodyFault {
    /// The client paused for too long.
    #[error("the request body stalled")]
    Idle,
    /// More bytes than allowed.
    #[error("the request body is longer than {0} bytes")]
    TooLarge(u64),
    /// Neither a length nor chunked encoding, so truncation would be undetectable.
    #[error("the request body has no length")]
    Unframed,
    /// The connection broke, or the framing is malformed.
    #[error("the request body is incomplete")]
    Broken,
    /// A content coding the node does not decode.
    #[error("content encoding {0} is not supported")]
    Encoding(String),
}

/// Checks that the request declares its body's framing, and that any declared length is within
/// `len_max` bytes.
pub(crate) fn check_announced(headers: &HeaderMap, len_max: u64) -> Result<(), BodyFault> {
    if !has_body(headers) {
        return Err(BodyFault::Unframed);
    }
    match announced_len(headers).is_none_or(|len| len <= len_max) {
        true => Ok(()),
        false => Err(BodyFault::TooLarge(len_max)),
    }
}

/// Whether the headers declare a body.
pub(crate) fn has_body(headers: &HeaderMap) -> bool {
    headers.contains_key(CONTENT_LENGTH) || headers.contains_key(TRANSFER_ENCODING)
}

/// The `Content-Length`, if any.
pub(crate) fn announced_len(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Reads a whole body into memory. Dropping the future loses what was read.
pub(crate) async fn read_small<B>(body: B, limits: Limits) -> Result<Bytes, BodyFault>
where
    B: Body<Data = Bytes>,
{
    let mut body = pin!(body);
    let mut whole = BytesMut::new();
    while let Some(piece) = next_piece(&mut body, limits.idle).await? {
        if (whole.len() + piece.len()) as u64 > limits.len_max {
            return Err(BodyFault::TooLarge(limits.len_max));
        }
        whole.extend_from_slice(&piece);
    }
    Ok(whole.freeze())
}

/// Returns the first `len` bytes of a body, and any excess read with them. Dropping the future
/// loses the bytes read.
pub(crate) async fn read_front<B>(
    body: &mut B,
    len: usize,
    idle: Duration,
) -> Result<(Bytes, Bytes), BodyFault>
where
    B: Body<Data = Bytes> + Unpin,
{
    let mut front = BytesMut::new();
    while front.len() < len {
        let piece = next_piece(body, idle).await?;
        front.extend_from_slice(&piece.ok_or(BodyFault::Broken)?);
    }
    let rest = front.split_off(len);
    Ok((front.freeze(), rest.freeze()))
}

/// Reads a small body and decodes its `Content-Encoding`. The limit applies to both forms.
pub(crate) async fn read_decoded<B>(
    headers: &HeaderMap,
    body: B,
    limits: Limits,
) -> Result<Bytes, BodyFault>
where
    B: Body<Data = Bytes>,
{
    let encoding = content_encoding(headers)?;
    let encoded = read_small(body, limits).await?;
    let decoded = decode_small(encoding, encoded, limits.len_max).await;
    decoded.map_err(|error| match error {
        SmallError::Damaged(_) => BodyFault::Broken,
        SmallError::TooLong => BodyFault::TooLarge(limits.len_max),
    })
}

/// Parses the request's `Content-Encoding`.
///
/// **Errors**: [`BodyFault::Encoding`].
pub(crate) fn content_encoding(headers: &HeaderMap) -> Result<Encoding, BodyFault> {
    let Some(value) = headers.get(CONTENT_ENCODING) else {
        return Ok(Encoding::Identity);
    };
    let name = value.to_str().unwrap_or("?");
    let unknown = || BodyFault::Encoding(name.chars().take(32).collect());
    Encoding::of_content(name).ok_or_else(unknown)
}

/// Lets `work` read a body on a blocking thread, and returns what it returns.
///
/// When the body fails, `work` reads an error and its outcome is dropped. Dropping the future ends the body in an
/// error too; `work` then finishes by itself.
pub(crate) async fn ingest<B, T>(
    body: B,
    limits: Limits,
    work: impl FnOnce(&mut BodyReader) -> T + Send + 'static,
) -> Result<T, BodyFault>
where
    B: Body<Data = Bytes>,
    T: Send + 'static,
{
    let mut body = pin!(body);
    let (pieces, mut reader) = BodyReader::channel();
    let worker = blocking(move || work(&mut reader));
    let pumped = pump(&mut body, limits, pieces).await;
    let outcome = worker.await;
    pumped.map(|()| outcome)
}

/// Forwards a body until it ends or the reader is dropped.
async fn pump<B>(body: &mut B, limits: Limits, pieces: Sender<Piece>) -> Result<(), BodyFault>
where
    B: Body<Data = Bytes> + Unpin,
{
    let mut left = limits.len_max;
    while let Some(piece) = next_piece(body, limits.idle).await? {
        left = left
            .checked_sub(piece.len() as u64)
            .ok_or(BodyFault::TooLarge(limits.len_max))?;
        if pieces.send(Piece::Data(piece)).await.is_err() {
            return Ok(());
        }
    }
    // A reader that is already gone needed no more data.
    let _ = pieces.send(Piece::End).await;
    Ok(())
}

/// The next bytes of a body, never empty; `None` at its end.
async fn next_piece<B>(body: &mut B, idle: Duration) -> Result<Option<Bytes>, BodyFault>
where
    B: Body<Data = Bytes> + Unpin,
{
    loop {
        let frame = timeout(idle, body.frame())
            .await
            .map_err(|_| BodyFault::Idle)?;
        let Some(frame) = frame else { return Ok(None) };
        let data = frame.map_err(|_| BodyFault::Broken)?.into_data();
        // Trailers are ignored.
        if let Some(data) = data.ok().filter(|data| !data.is_empty()) {
            return Ok(Some(data));
        }
    }
}
