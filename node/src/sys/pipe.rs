//! A bounded pipe that passes an HTTP body from async code to a blocking reader.

use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};
use tokio::sync::mpsc::{Receiver, Sender, channel};

pub(crate) enum PipeMessage {
    Data(Bytes),
    /// The body is complete. A channel closed without this means truncation.
    End,
}

/// A body as a blocking reader. Yields an error, not an end, when the body breaks off.
pub(crate) struct BodyReader {
    parts: Receiver<PipeMessage>,
    current: Bytes,
    ended: bool,
}

impl BodyReader {
    pub(crate) fn channel() -> (Sender<PipeMessage>, Self) {
        let (sender, parts) = channel(QUEUE_LEN);
        let reader = Self {
            parts,
            current: Bytes::new(),
            ended: false,
        };
        (sender, reader)
    }
}

impl BufRead for BodyReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.current.is_empty() && !self.ended {
            match self.parts.blocking_recv() {
                Some(PipeMessage::Data(data)) => self.current = data,
                Some(PipeMessage::End) => self.ended = true,
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        Ok(&self.current)
    }

    fn consume(&mut self, amount: usize) {
        self.current.advance(amount);
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut available = self.fill_buf()?;
        let len = available.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

/// The parts in flight between the connection and the blocking thread. Each is about one socket read at most.
const QUEUE_LEN: usize = 8;
