//! Splits a store path's metadata if it is too long for one record of a member's log, as with a thousand references.
//!
//! A long path is written as its *parts*, which contain the encoded [`PathRecord`], followed by its *head*: an ordinary
//! path record without references and signatures. The head's record id identifies the path. Releases that do not know
//! parts derive the same state from the head, so they apply its removal and they keep its data in the bucket. They do
//! not serve it, because the head is not signed.

use attic_store::{NarInfo, PathInfo};

use crate::record::{PathPart, PathRecord, RECORD_LEN_MAX, RawRecord, Record, RecordError, kind};

impl PathPart {
    pub(crate) const COUNT_MAX: usize = PathRecord::LEN_MAX.div_ceil(PART_LEN);
}

impl PathRecord {
    /// Longest encoded path, in bytes. The encoding is more compact than a narinfo, so any narinfo fits.
    pub const LEN_MAX: usize = NarInfo::LEN_MAX;

    /// The records that publish this path: one, or its parts and its head. They must be written in this order, with no
    /// other path in between. Each still fits into a record when it is sealed.
    ///
    /// **Errors**: [`RecordError::Length`] above [`PathRecord::LEN_MAX`].
    pub fn into_records(self) -> Result<Vec<Record>, RecordError> {
        let encoded = self.encode_bounded()?;
        if encoded.len() + SEAL_LEN_MAX <= RECORD_LEN_MAX {
            return Ok(vec![Record::Path(self)]);
        }
        let parts = (0..).zip(encoded.chunks(PART_LEN)).map(|(index, bytes)| {
            let bytes = bytes.to_vec();
            Record::PathPart(PathPart { index, bytes })
        });
        Ok(parts.chain([Record::Path(self.head())]).collect())
    }

    /// The form for requests and replies: that of a record, without a record's length limit.
    ///
    /// **Errors**: [`RecordError::Length`] above [`PathRecord::LEN_MAX`].
    pub fn to_message(&self) -> Result<Vec<u8>, RecordError> {
        let kind = kind::PATH;
        let body = &self.encode_bounded()?;
        Ok(RawRecord { kind, body }.encode())
    }

    /// Reads what [`PathRecord::to_message`] wrote; `None` for anything else.
    pub fn from_message(bytes: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes::<(u8, &[u8])>(bytes).ok()? {
            ((kind::PATH, body), []) if body.len() <= Self::LEN_MAX => Self::decode(body),
            _ => None,
        }
    }

    /// Reassembles this head's path from the bytes of its parts. `None` if they belong to another path.
    pub(crate) fn join_parts(&self, parts: &[u8]) -> Option<Self> {
        Self::decode(parts).filter(|complete| complete.head() == *self)
    }

    fn head(&self) -> Self {
        let full = &self.info;
        let info = PathInfo::new(full.path.clone(), full.nar_hash, full.nar_size);
        Self {
            info,
            renews: self.renews.clone(),
            pushers: self.pushers.clone(),
            ..*self
        }
    }

    fn encode_bounded(&self) -> Result<Vec<u8>, RecordError> {
        let encoded = Some(self.encode()).filter(|encoded| encoded.len() <= Self::LEN_MAX);
        encoded.ok_or(RecordError::Length)
    }
}

const PART_LEN: usize = 48 * 1024;
/// Most bytes that sealing adds to a record.
const SEAL_LEN_MAX: usize = 80;
