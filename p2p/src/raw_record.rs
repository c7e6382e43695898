//! The framing of the records in a log: a kind byte and a length-prefixed body. It can be checked without
//! knowing the kind, so a node can store and forward the records of newer versions.

use thiserror::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawRecord<'a> {
    pub kind: u8,
    /// At most [`RECORD_LEN_MAX`] bytes.
    pub body: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// Reads a record from the front of `bytes` and returns it with the remaining bytes.
    pub fn split_first(bytes: &'a [u8]) -> Result<(RawRecord<'a>, &'a [u8]), RecordError> {
        let ((kind, body), rest) = postcard::take_from_bytes::<(u8, &[u8])>(bytes)?;
        if body.len() > RECORD_LEN_MAX {
            return Err(RecordError::Length);
        }
        Ok((RawRecord { kind, body }, rest))
    }

    pub fn encode(&self) -> Vec<u8> {
        let head = postcard::to_vec(&(self.kind, self.body.len())).expect("plain data");
        [&head, self.body].concat()
    }
}

/// Why a record cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RecordError {
    #[error("record is longer than {RECORD_LEN_MAX} bytes")]
    Length,
    #[error("record is malformed")]
    Malformed,
}

impl<Pop, Finalize> From<postcard::DeserializerError<Pop, Finalize>> for RecordError {
    fn from(_: postcard::DeserializerError<Pop, Finalize>) -> Self {
        Self::Malformed
    }
}

/// Longest record body, in bytes. It must fit into a segment together with the segment's head.
pub const RECORD_LEN_MAX: usize = 60 * 1024;
