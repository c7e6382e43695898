//! Lines of a narinfo that are preserved without being interpreted.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::signature::Signature;

/// Unrecognised narinfo lines: fields from other Nix versions, such as `NarProvenance`, and
/// non-ed25519 signatures. They are kept as text and affect no decision.
///
/// **Shape** `Name: value` lines, sorted and unique, at most [`Self::LEN_MAX`] bytes in total. Text formats serialise a
/// list. Binary formats omit them, because older releases cannot skip a field in the middle of a record. A binary
/// record that contains a path therefore appends the lines itself, at its end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnknownLines(BTreeSet<Box<str>>);

impl UnknownLines {
    /// Maximum bytes kept per path. An ML-DSA signature takes up to 6 KiB.
    pub const LEN_MAX: usize = 64 << 10;

    /// Adds a line. Returns `false` instead if the line could be mistaken for a known field, would
    /// be rejected by clients, or exceeds the size limit.
    pub fn insert(&mut self, line: &str) -> bool {
        let fits = self.len() + line.len() <= Self::LEN_MAX;
        let is_accepted = fits && is_safe_to_preserve(line);
        if is_accepted {
            self.0.insert(line.into());
        }
        is_accepted
    }

    /// Adds the lines of `new`. Existing fields win on a name conflict; all signatures are kept.
    pub fn merge(&mut self, new: &Self) {
        let here: BTreeSet<Box<str>> = self.iter().map(|line| field_name(line).into()).collect();
        for line in new.iter() {
            if field_name(line) == SIGNATURE || !here.contains(field_name(line)) {
                self.insert(line);
            }
        }
    }

    /// Drops signatures whose key name `is_known`: a client with an ed25519 key of that name treats
    /// other kinds of signature as corrupt.
    pub fn drop_signatures_by(&mut self, is_known: impl Fn(&str) -> bool) {
        let key_name = |line: &str| Some(line.strip_prefix("Sig: ")?.split(':').next()?.to_owned());
        self.0
            .retain(|line| key_name(line).is_none_or(|name| !is_known(&name)));
    }

    /// The lines, without their newlines.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(AsRef::as_ref)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Bytes of all lines.
    pub fn len(&self) -> usize {
        self.iter().map(str::len).sum()
    }
}

/// Skips lines that are unsafe to preserve.
impl<T: AsRef<str>> FromIterator<T> for UnknownLines {
    fn from_iter<I: IntoIterator<Item = T>>(lines: I) -> Self {
        let mut taken = Self::default();
        for line in lines {
            taken.insert(line.as_ref());
        }
        taken
    }
}

impl Serialize for UnknownLines {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_seq(self.iter())
        } else {
            serializer.serialize_unit()
        }
    }
}

impl<'de> Deserialize<'de> for UnknownLines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_seq(UnknownLinesVisitor)
        } else {
            <()>::deserialize(deserializer).map(|()| Self::default())
        }
    }
}

struct UnknownLinesVisitor;

impl<'de> Visitor<'de> for UnknownLinesVisitor {
    type Value = UnknownLines;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("lines of a narinfo")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<UnknownLines, A::Error> {
        let mut lines = UnknownLines::default();
        while let Some(line) = seq.next_element::<String>()? {
            lines.insert(&line);
        }
        Ok(lines)
    }
}

/// Whether a line cannot be mistaken for one that is interpreted. Nix reads everything before the first colon as the
/// name, so only plain unknown names pass, and well-formed signatures that are not ed25519.
fn is_safe_to_preserve(line: &str) -> bool {
    let Some((name, value)) = line.split_once(": ") else {
        return false;
    };
    if value.contains(['\n', '\r']) {
        return false;
    }
    if name == SIGNATURE {
        return matches!(Signature::parse_known(value), Ok(None));
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    !name.is_empty() && name.bytes().all(is_plain) && !FIELDS.contains(&name)
}

fn field_name(line: &str) -> &str {
    line.split(':').next().unwrap_or(line)
}

/// The fields that [`NarInfo::parse`](super::NarInfo::parse) reads.
const FIELDS: [&str; 11] = [
    "StorePath",
    "URL",
    "Compression",
    "FileHash",
    "FileSize",
    "NarHash",
    "NarSize",
    "References",
    "Deriver",
    "Sig",
    "CA",
];

const SIGNATURE: &str = "Sig";
