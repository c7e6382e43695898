//! Parses and prints the names and URLs of NAR files: `<52 digits>.nar`, followed by the compression's extension.

use std::fmt::{Display, Formatter, Result as FmtResult};

use attic_store::{FileHash, NarHash, StorePathHash, nixbase32};

use self::NarSuffix::{Br, Bzip2, Plain, Xz, Zstd};

/// The last segment of a NAR's URL.
///
/// **Shape**: 52 digits of Nix's base 32, `.nar`, and the ending of its compression. The node's own
/// names hold the NAR hash; names that Nix uploads under hold the hash of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NarFileName {
    pub(crate) hash: [u8; 32],
    pub(crate) suffix: NarSuffix,
}

/// The extension after `.nar`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NarSuffix {
    /// No extension: the plain NAR, or gzip, for which Nix has none.
    Plain,
    Zstd,
    Xz,
    Bzip2,
    Br,
}

impl NarSuffix {
    fn as_str(self) -> &'static str {
        match self {
            Plain => "",
            Zstd => ".zst",
            Xz => ".xz",
            Bzip2 => ".bz2",
            Br => ".br",
        }
    }
}

impl NarFileName {
    /// Returns the name under which the node serves a NAR: its NAR hash, with `.nar.zst`.
    pub(crate) fn canonical(hash: &NarHash) -> Self {
        Self {
            hash: *hash.as_bytes(),
            suffix: Zstd,
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (digits, ending) = text.split_once(".nar")?;
        let mut suffixes = [Plain, Zstd, Xz, Bzip2, Br].into_iter();
        let suffix = suffixes.find(|suffix| suffix.as_str() == ending)?;
        let hash = *FileHash::from_nix32(digits).ok()?.as_bytes();
        Some(Self { hash, suffix })
    }

    /// The URL below a cache at which a narinfo offers it.
    pub(crate) fn url(&self) -> String {
        format!("nar/{self}")
    }

    /// Returns the URL with the store path's hash as a query. Nix may request it a month later, when this node has
    /// forgotten the NAR; the path then lets the node find it again in an upstream cache.
    pub(crate) fn url_for(&self, path: &StorePathHash) -> String {
        format!("nar/{self}?{PATH_PARAMETER}={path}")
    }
}

/// The query parameter naming a path that has this NAR. The file name alone identifies the NAR.
pub(crate) const PATH_PARAMETER: &str = "hash";

/// Returns the extension of a NAR file name that is valid except for an unsupported compression, such as `lz4`.
pub(crate) fn unknown_ending(text: &str) -> Option<&str> {
    let (digits, ending) = text.split_once(".nar.")?;
    let is_ending = (1..=ENDING_LEN_MAX).contains(&ending.len())
        && ending.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let is_known = NarFileName::parse(text).is_some();
    (is_ending && !is_known && FileHash::from_nix32(digits).is_ok()).then_some(ending)
}

const ENDING_LEN_MAX: usize = 16;

impl Display for NarFileName {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        let digits = nixbase32::encode(&self.hash);
        write!(f, "{digits}.nar{}", self.suffix.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_others_are_refused() {
        let digits = NarHash::of(b"x").nix32();
        for ending in ["", ".zst", ".xz", ".bz2", ".br"] {
            let name = format!("{digits}.nar{ending}");
            assert_eq!(NarFileName::parse(&name).unwrap().to_string(), name);
        }
        let wrong = [
            format!("{digits}.nar.gz"),
            format!("{digits}.nar.lzip"),
            format!("{digits}.nar.zst.zst"),
            format!("{digits}.zst"),
            format!("{}.nar", digits.to_uppercase()),
            format!("{}.nar", &digits[1..]),
            format!("{}e.nar", &digits[1..]),
            "../x.nar".to_owned(),
            String::new(),
        ];
        for name in wrong {
            assert_eq!(NarFileName::parse(&name), None, "{name}");
        }
    }

    #[test]
    fn only_an_ending_is_named_as_unknown() {
        let digits = NarHash::of(b"x").nix32();
        let lz4 = format!("{digits}.nar.lz4");
        assert_eq!(unknown_ending(&lz4), Some("lz4"));
        for other in [
            format!("{digits}.nar.zst"),
            format!("{digits}.nar"),
            format!("{digits}.nar."),
            format!("{digits}.nar.l/4"),
            format!("{}e.nar.lz4", &digits[1..]),
        ] {
            assert_eq!(unknown_ending(&other), None, "{other}");
        }
    }
}
