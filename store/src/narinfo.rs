//! Narinfo: a cache's metadata for a store path, parsed strictly and printed as Nix does.
//!
//! One malformed line makes some clients abort a whole build. Text from peers and uploaders is therefore always parsed
//! and reprinted with [`NarInfo::print`]. Unknown lines are preserved if harmless ([`UnknownLines`]). The parser
//! accepts Nix's output in any line order. It is stricter than Nix where clients disagree: it rejects duplicate fields,
//! lines without `: `, carriage returns and invalid UTF-8.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::{self, Write as _};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use crate::narinfo::content_address::ContentAddress;
pub use crate::narinfo::other_lines::UnknownLines;

use crate::hash::{FileHash, NarHash};
use crate::signature::{KeyError, PathFingerprint, Signature, TrustedKeys};
use crate::store_path::{StoreDir, StorePath};
use crate::text_form::ParseError;

mod content_address;
mod other_lines;

/// A store path's properties and the location of its NAR in a cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NarInfo {
    /// Properties that hold in every cache.
    pub info: PathInfo,
    /// The NAR's URL, absolute or relative to the cache's URL. Non-empty, visible ASCII.
    pub url: String,
    /// Compression of the served file.
    pub compression: Compression,
    /// Hash of the served file.
    pub file_hash: Option<FileHash>,
    /// Size of the served file in bytes.
    pub file_size: Option<u64>,
}

impl NarInfo {
    /// Longest text that [`NarInfo::parse`] reads, in bytes. Nix has no bound; the largest real
    /// ones are a few hundred KiB of references.
    pub const LEN_MAX: usize = 1 << 20;

    /// Reads the text of a narinfo.
    ///
    /// `Compression` defaults to `bzip2`, as in Nix, and `Deriver: unknown-deriver` parses as `None`. Signatures are
    /// sorted and deduplicated.
    ///
    /// **Errors** name the line, the field and the reason.
    pub fn parse(text: &[u8], store_dir: &StoreDir) -> Result<Self, NarInfoError> {
        if text.len() > Self::LEN_MAX {
            return Err(NarInfoError::TooLong { len: text.len() });
        }
        let text = std::str::from_utf8(text).map_err(|error| {
            let before = &text[..error.valid_up_to()];
            let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
            let fault = "not UTF-8";
            NarInfoError::Line { line, fault }
        })?;
        let mut draft = PartialNarInfo::default();
        for (index, line) in text.split_inclusive('\n').enumerate() {
            draft.line(index + 1, line, store_dir)?;
        }
        draft.finish()
    }

    /// The text Nix would write: same order of lines, same forms, references and signatures sorted.
    pub fn print(&self, store_dir: &StoreDir) -> String {
        let mut text = String::with_capacity(1024);
        self.write(store_dir, &mut text)
            .expect("writing to a String cannot fail");
        text
    }

    fn write(&self, store_dir: &StoreDir, out: &mut String) -> fmt::Result {
        let info = &self.info;
        writeln!(out, "StorePath: {}", info.path.full(store_dir))?;
        writeln!(out, "URL: {}", self.url)?;
        writeln!(out, "Compression: {}", self.compression)?;
        if let Some(hash) = &self.file_hash {
            writeln!(out, "FileHash: {hash}")?;
        }
        if let Some(size) = self.file_size {
            writeln!(out, "FileSize: {size}")?;
        }
        writeln!(out, "NarHash: {}", info.nar_hash)?;
        writeln!(out, "NarSize: {}", info.nar_size)?;
        let references: Vec<String> = info.references.iter().map(StorePath::to_string).collect();
        writeln!(out, "References: {}", references.join(" "))?;
        if let Some(deriver) = &info.deriver {
            writeln!(out, "Deriver: {deriver}")?;
        }
        for signature in info.signatures.iter().collect::<BTreeSet<_>>() {
            writeln!(out, "Sig: {signature}")?;
        }
        if let Some(ca) = &info.ca {
            writeln!(out, "CA: {ca}")?;
        }
        for line in info.other_lines.iter() {
            writeln!(out, "{line}")?;
        }
        Ok(())
    }
}

/// The cache-independent properties of a store path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathInfo {
    pub path: StorePath,
    /// Hash of its plain NAR.
    pub nar_hash: NarHash,
    /// Bytes of its plain NAR, more than 0.
    pub nar_size: u64,
    /// The paths it refers to, possibly including itself.
    pub references: BTreeSet<StorePath>,
    /// The derivation it was built from.
    pub deriver: Option<StorePath>,
    pub ca: Option<ContentAddress>,
    /// Signatures; sorted if parsed or added with [`PathInfo::add_signature`].
    pub signatures: Vec<Signature>,
    /// Unrecognised narinfo lines, preserved verbatim.
    #[serde(default, skip_serializing_if = "UnknownLines::is_empty")]
    pub other_lines: UnknownLines,
}

impl PathInfo {
    /// A path without references, signatures or any other optional property.
    pub fn new(path: StorePath, nar_hash: NarHash, nar_size: u64) -> Self {
        Self {
            path,
            nar_hash,
            nar_size,
            references: BTreeSet::new(),
            deriver: None,
            ca: None,
            signatures: Vec::new(),
            other_lines: UnknownLines::default(),
        }
    }

    pub fn fingerprint(&self, store_dir: &StoreDir) -> PathFingerprint {
        PathFingerprint::new(
            store_dir,
            &self.path,
            &self.nar_hash,
            self.nar_size,
            &self.references,
        )
    }

    /// Inserts `signature` in sorted order, skipping duplicates.
    pub fn add_signature(&mut self, signature: Signature) {
        if self.signatures.contains(&signature) {
            return;
        }
        let at = self.signatures.partition_point(|other| *other < signature);
        self.signatures.insert(at, signature);
    }

    /// The URL of its build log below a cache, if its deriver is known.
    pub fn log_key(&self) -> Option<String> {
        Some(format!("log/{}", self.deriver.as_ref()?))
    }

    /// Parses and adds a signature. Non-ed25519 signatures are kept as text.
    pub fn add_signature_text(&mut self, text: &str) -> Result<(), KeyError> {
        match Signature::parse_known(text)? {
            Some(signature) => self.add_signature(signature),
            None => drop(self.other_lines.insert(&format!("Sig: {text}"))),
        }
        Ok(())
    }
}

/// The NAR compressions that both the node and every client since Nix 2.4 can decode.
///
/// **Shape** the name in JSON, the variant index in postcard, so add new variants at the end.
#[derive(
    Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// The plain NAR.
    #[default]
    None,
    Zstd,
    /// LZMA2 in an xz container.
    Xz,
    /// bzip2, which is also what an absent `Compression` line means.
    Bzip2,
    Gzip,
    Br,
}

impl Compression {
    pub const ALL: [Self; 6] = [
        Self::None,
        Self::Zstd,
        Self::Xz,
        Self::Bzip2,
        Self::Gzip,
        Self::Br,
    ];

    /// Nix's name for it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Zstd => "zstd",
            Self::Xz => "xz",
            Self::Bzip2 => "bzip2",
            Self::Gzip => "gzip",
            Self::Br => "br",
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Compression {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let known = Self::ALL.into_iter().find(|known| known.as_str() == text);
        known.ok_or_else(|| {
            let found: String = text.chars().take(32).collect();
            ParseError(format!("unknown compression {found:?}"))
        })
    }
}

/// Untrusted input, which must be verified to obtain the `T`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unverified<T>(T);

impl<T> Unverified<T> {
    /// Marks `value` as not yet checked.
    pub fn new(value: T) -> Self {
        Self(value)
    }
}

impl Unverified<NarInfo> {
    /// The narinfo, if one of `keys` signed it.
    ///
    /// A content address alone is not enough, since verifying it requires the NAR.
    pub fn verify(self, keys: &TrustedKeys, store_dir: &StoreDir) -> Result<NarInfo, TrustError> {
        let info = &self.0.info;
        match keys.verify(&info.fingerprint(store_dir), &info.signatures) {
            Some(_) => Ok(self.0),
            None => Err(TrustError {
                path: self.0.info.path,
            }),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path} has no signature by a trusted key")]
pub struct TrustError {
    pub path: StorePath,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NarInfoError {
    #[error("narinfo has {len} bytes, more than {max}", max = NarInfo::LEN_MAX)]
    TooLong {
        /// Bytes given.
        len: usize,
    },
    #[error("narinfo line {line}: {fault}")]
    Line {
        /// Number of the line, from 1.
        line: usize,
        fault: &'static str,
    },
    #[error("narinfo line {line}: {field}: {fault}")]
    Field {
        /// Number of the line, from 1.
        line: usize,
        field: String,
        fault: String,
    },
    #[error("narinfo has no {field}")]
    Missing { field: &'static str },
}

type FieldError = Box<dyn Error>;

/// The fields read so far. In `deriver` and `ca`, `Some(None)` is a line without a value, so that a repeat is noticed.
#[derive(Default)]
struct PartialNarInfo {
    path: Option<StorePath>,
    url: Option<String>,
    compression: Option<Compression>,
    file_hash: Option<FileHash>,
    file_size: Option<u64>,
    nar_hash: Option<NarHash>,
    nar_size: Option<u64>,
    references: Option<BTreeSet<StorePath>>,
    deriver: Option<Option<StorePath>>,
    ca: Option<Option<ContentAddress>>,
    signatures: BTreeSet<Signature>,
    other_lines: UnknownLines,
}

impl PartialNarInfo {
    /// Parses one line, including its newline.
    fn line(&mut self, line: usize, text: &str, store_dir: &StoreDir) -> Result<(), NarInfoError> {
        let wrong = |fault| Err(NarInfoError::Line { line, fault });
        let Some(text) = text.strip_suffix('\n') else {
            return wrong("no newline at the end");
        };
        if text.contains('\r') {
            return wrong("carriage return");
        }
        let Some((name, value)) = text.split_once(": ").filter(|(name, _)| !name.is_empty()) else {
            return wrong("not of the form `Name: value`");
        };
        self.field(name, value, store_dir).map_err(|fault| {
            let field = name.to_owned();
            let fault = fault.to_string();
            NarInfoError::Field { line, field, fault }
        })
    }

    fn field(&mut self, name: &str, value: &str, store_dir: &StoreDir) -> Result<(), FieldError> {
        let is_url = || !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic());
        match name {
            "StorePath" => set(&mut self.path, StorePath::parse_full(store_dir, value)?),
            "URL" if !is_url() => Err("not a URL".into()),
            "URL" => set(&mut self.url, value.to_owned()),
            "Compression" if value.is_empty() => set(&mut self.compression, Compression::Bzip2),
            "Compression" => set(&mut self.compression, value.parse()?),
            "FileHash" => set(&mut self.file_hash, value.parse()?),
            "FileSize" => set(&mut self.file_size, parse_size(value)?),
            "NarHash" => set(&mut self.nar_hash, value.parse()?),
            "NarSize" => match parse_size(value)? {
                0 => Err("must not be 0".into()),
                size => set(&mut self.nar_size, size),
            },
            "References" => {
                let words = value.split(' ').filter(|word| !word.is_empty());
                let references = words.map(str::parse).collect::<Result<_, _>>()?;
                set(&mut self.references, references)
            }
            "Deriver" if value == "unknown-deriver" => set(&mut self.deriver, None),
            "Deriver" => set(&mut self.deriver, Some(value.parse()?)),
            "CA" if value.is_empty() => set(&mut self.ca, None),
            "CA" => set(&mut self.ca, Some(value.parse()?)),
            _ => {
                if name == "Sig"
                    && let Some(signature) = Signature::parse_known(value)?
                {
                    self.signatures.insert(signature);
                } else {
                    self.other_lines.insert(&format!("{name}: {value}"));
                }
                Ok(())
            }
        }
    }

    fn finish(self) -> Result<NarInfo, NarInfoError> {
        let missing = |field| NarInfoError::Missing { field };
        let info = PathInfo {
            path: self.path.ok_or_else(|| missing("StorePath"))?,
            nar_hash: self.nar_hash.ok_or_else(|| missing("NarHash"))?,
            nar_size: self.nar_size.ok_or_else(|| missing("NarSize"))?,
            references: self.references.unwrap_or_default(),
            deriver: self.deriver.flatten(),
            ca: self.ca.flatten(),
            signatures: self.signatures.into_iter().collect(),
            other_lines: self.other_lines,
        };
        Ok(NarInfo {
            info,
            url: self.url.ok_or_else(|| missing("URL"))?,
            compression: self.compression.unwrap_or(Compression::Bzip2),
            file_hash: self.file_hash,
            file_size: self.file_size,
        })
    }
}

fn set<T>(slot: &mut Option<T>, value: T) -> Result<(), FieldError> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err("given twice".into()),
    }
}

/// A decimal number; `u64::from_str` alone would take a leading `+`.
fn parse_size(value: &str) -> Result<u64, FieldError> {
    if value.starts_with('+') {
        return Err("not a number".into());
    }
    value.parse().map_err(|_| "not a number".into())
}
