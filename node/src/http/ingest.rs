//! Reads request bodies within limits of size and time: small ones into memory, large ones through a blocking reader.
//!
//! A NAR arrives on an async task and is stored on a blocking thread. A short channel between them applies backpressure
//! and bounds memory. A client disconnect is always an error, never mistaken for the end of the body.

use std::time::Duration;

use attic_store::narinfo::Compression;
use axum::body::{Body, BodyDataStream};
use bytes::{Bytes, BytesMut};
use futures::stream::{Fuse, StreamExt, TryStreamExt};
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, HeaderMap, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::http::state::HttpServer;
use crate::sys::decode::{BodyDecodeError, decode_small, parse_content_encoding};
use crate::sys::pipe::{BodyReader, PipeMessage};
use crate::sys::task::blocking;

/// A request body with its limits. Dropping a future that reads it loses the bytes read.
pub(crate) struct LimitedBody {
    body: Fuse<BodyDataStream>,
    len_max: u64,
    /// The longest allowed pause between two parts of the body.
    pub(crate) idle_timeout: Duration,
}

impl HttpServer {
    /// Refuses a declared length over `len_max`, and a body without framing, whose truncation would be undetectable.
    pub(crate) fn limit_body(
        &self,
        head: &Parts,
        body: Body,
        len_max: u64,
    ) -> Result<LimitedBody, Failure> {
        if !has_body(&head.headers) {
            let message = "the request body has no length";
            return Err(Failure::new(ErrorKind::LengthRequired, message));
        }
        if content_length(&head.headers).is_some_and(|len| len > len_max) {
            return Err(too_large(len_max));
        }
        Ok(LimitedBody {
            body: body.into_data_stream().fuse(),
            len_max,
            idle_timeout: self.local.config.http.body_idle_timeout,
        })
    }
}

impl LimitedBody {
    pub(crate) async fn read(&mut self) -> Result<Bytes, Failure> {
        let mut buffer = BytesMut::new();
        while let Some(part) = self.next_part().await? {
            if (buffer.len() + part.len()) as u64 > self.len_max {
                return Err(too_large(self.len_max));
            }
            buffer.extend_from_slice(&part);
        }
        Ok(buffer.freeze())
    }

    /// Returns the first `len` bytes, and any excess read with them.
    pub(crate) async fn read_prefix(&mut self, len: usize) -> Result<(Bytes, Bytes), Failure> {
        let mut front = BytesMut::new();
        while front.len() < len {
            front.extend_from_slice(&self.next_part().await?.ok_or_else(incomplete)?);
        }
        Ok((front.split_to(len).freeze(), front.freeze()))
    }

    /// Reads the whole body and decodes it. The limit applies to both forms.
    pub(crate) async fn decode(mut self, encoding: Compression) -> Result<Bytes, Failure> {
        let decoded = decode_small(encoding, self.read().await?, self.len_max).await;
        decoded.map_err(|error| match error {
            BodyDecodeError::Damaged(_) => incomplete(),
            BodyDecodeError::TooLong => too_large(self.len_max),
        })
    }

    /// Lets `work` read the body on a blocking thread. If the body fails or the future is dropped,
    /// `work` reads an error and its outcome is dropped.
    pub(crate) async fn ingest<T: Send + 'static>(
        mut self,
        work: impl FnOnce(&mut BodyReader) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let (parts, mut reader) = BodyReader::channel();
        let worker = blocking(move || work(&mut reader));
        let forwarded = self.forward_parts(parts).await;
        let outcome = worker.await;
        forwarded.map(|()| outcome)
    }

    /// Forwards the body until it ends or the reader is dropped.
    async fn forward_parts(&mut self, parts: Sender<PipeMessage>) -> Result<(), Failure> {
        let mut len = 0;
        while let Some(part) = self.next_part().await? {
            len += part.len() as u64;
            if len > self.len_max {
                return Err(too_large(self.len_max));
            }
            if parts.send(PipeMessage::Data(part)).await.is_err() {
                return Ok(());
            }
        }
        // A reader that is already gone needed no more data.
        let _ = parts.send(PipeMessage::End).await;
        Ok(())
    }

    /// The next bytes, never empty; `None` at the end.
    ///
    /// Short frames are joined, since each part may wake a thread. Attic's client sends one for each field of a NAR.
    async fn next_part(&mut self) -> Result<Option<Bytes>, Failure> {
        let stalled = |_| Failure::new(ErrorKind::Timeout, "the request body stalled");
        let first = timeout(self.idle_timeout, self.next_frame()).await;
        let mut joined = match first.map_err(stalled)?? {
            Some(frame) if frame.len() < JOIN_LEN => BytesMut::from(&frame[..]),
            long_or_end => return Ok(long_or_end),
        };
        let join = async {
            while joined.len() < JOIN_LEN
                && let Some(frame) = self.next_frame().await?
            {
                joined.extend_from_slice(&frame);
            }
            Ok::<_, Failure>(())
        };
        // hyper is pending after every frame, even if it has read more, so only time shows that the client has paused.
        timeout(JOIN_TIME_MAX, join).await.unwrap_or(Ok(()))?;
        Ok(Some(joined.freeze()))
    }

    /// Skips empty frames and trailers. Dropping the future loses nothing.
    async fn next_frame(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            match self.body.try_next().await.map_err(|_| incomplete())? {
                Some(frame) if frame.is_empty() => {}
                frame => return Ok(frame),
            }
        }
    }
}

fn too_large(len_max: u64) -> Failure {
    let message = format!("the request body is longer than {len_max} bytes");
    Failure::new(ErrorKind::TooLarge, message)
}

fn incomplete() -> Failure {
    Failure::bad_request("the request body is incomplete")
}

pub(crate) fn has_body(headers: &HeaderMap) -> bool {
    headers.contains_key(CONTENT_LENGTH) || headers.contains_key(TRANSFER_ENCODING)
}

pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

pub(crate) fn content_encoding(headers: &HeaderMap) -> Result<Compression, Failure> {
    let Some(value) = headers.get(CONTENT_ENCODING) else {
        return Ok(Compression::None);
    };
    let name = value.to_str().unwrap_or("?");
    parse_content_encoding(name).ok_or_else(|| {
        let message = format!("content encoding {name:.32} is not supported");
        Failure::new(ErrorKind::Unsupported, message)
    })
}

/// Frames are joined until a part has this many bytes.
const JOIN_LEN: usize = 32 << 10;
/// How long received bytes may wait for more, and so how late a reader may refuse them.
const JOIN_TIME_MAX: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use std::io;

    use futures::stream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn short_frames_are_joined_until_the_client_pauses() {
        let frame = |_| Ok::<_, io::Error>(Bytes::from_static(&[7; 8]));
        let frames = stream::iter((0..=JOIN_LEN / 8).map(frame));
        let body = Body::from_stream(frames.chain(stream::pending()));
        let mut body = LimitedBody {
            body: body.into_data_stream().fuse(),
            len_max: u64::MAX,
            idle_timeout: Duration::from_secs(60),
        };
        for len in [JOIN_LEN, 8] {
            assert_eq!(body.next_part().await.unwrap().unwrap().len(), len);
        }
        let stalled = body.next_part().await.unwrap_err();
        assert!(matches!(stalled.kind, ErrorKind::Timeout));
    }
}
