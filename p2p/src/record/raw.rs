//! The framing of records, which a segment can check without knowing their kinds.

use serde::Serialize;
use thiserror::Error;

use crate::signed::SignedError;

/// An undecoded record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawRecord<'a> {
    /// The record's kind.
    pub kind: u8,
    /// At most [`RECORD_LEN_MAX`] bytes.
    pub body: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// Reads a record from the front of `bytes` and returns it with the remaining bytes.
    ///
    /// **Errors**: [`RecordError::Length`] and [`RecordError::Malformed`].
    pub fn take(bytes: &'a [u8]) -> Result<(RawRecord<'a>, &'a [u8]), RecordError> {
        let ((kind, body), rest) = postcard::take_from_bytes::<(u8, &[u8])>(bytes)?;
        if body.len() > RECORD_LEN_MAX {
            return Err(RecordError::Length);
        }
        Ok((RawRecord { kind, body }, rest))
    }

    /// Its wire form.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(&(self.kind, Bytes(self.body))).expect("plain data")
    }
}

/// Why a record cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RecordError {
    /// Longer than a record may be.
    #[error("record is longer than {RECORD_LEN_MAX} bytes")]
    Length,
    /// The encoding is invalid.
    #[error("record is malformed")]
    Malformed,
    /// A signed statement inside cannot be read.
    #[error("statement in record: {0}")]
    Signed(SignedError),
    /// A path inside cannot be read.
    #[error("path in record: {0}")]
    Path(#[from] PathRecordError),
}

impl From<postcard::Error> for RecordError {
    fn from(_: postcard::Error) -> RecordError {
        RecordError::Malformed
    }
}

/// Why a path record is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PathRecordError {
    /// The encoding is invalid.
    #[error("malformed")]
    Form,
    /// A store path name is invalid.
    #[error("not a store path")]
    StorePath,
    /// The NAR size is 0.
    #[error("nar size is 0")]
    NarSize,
    /// Not a content address.
    #[error("not a content address")]
    ContentAddress,
    /// Not a signature.
    #[error("not a signature")]
    Signature,
}

/// Serialises as bytes, not as a sequence of numbers.
struct Bytes<'a>(&'a [u8]);

impl Serialize for Bytes<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// Longest record body, in bytes. Leaves room in a segment for the head and signature.
pub const RECORD_LEN_MAX: usize = 60 * 1024;
