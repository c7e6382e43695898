//! Parses and prints `nix-cache-info`, the metadata file of a binary cache.

use std::fmt;

use crate::store_path::StoreDir;
use crate::text_form::ParseError;

/// The contents of `nix-cache-info`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NixCacheInfo {
    pub store_dir: StoreDir,
    /// Whether clients may query paths in bulk.
    pub want_mass_query: bool,
    /// The rank among caches: Nix queries the lowest first.
    pub priority: i32,
}

impl NixCacheInfo {
    /// The longest text that [`parse`](Self::parse) reads, in bytes.
    pub const LEN_MAX: usize = 64 << 10;

    /// Parses like Nix: unknown lines are skipped, values are trimmed and the last duplicate wins. `StoreDir` defaults
    /// to `client`, the reader's own store directory, `WantMassQuery` to false and `Priority` to 0.
    pub fn parse(text: &[u8], client: &StoreDir) -> Result<Self, ParseError> {
        let invalid = |fault: &str| ParseError(format!("nix-cache-info{fault}"));
        let len = text.len();
        let max = Self::LEN_MAX;
        if len > max {
            return Err(invalid(&format!(" has {len} bytes, more than {max}")));
        }
        let text = std::str::from_utf8(text).map_err(|_| invalid(" is not UTF-8"))?;
        let mut info = Self {
            store_dir: client.clone(),
            want_mass_query: false,
            priority: 0,
        };
        let bad_dir = |error| invalid(&format!(": StoreDir: {error}"));
        let bad_priority = |_| invalid(": Priority is not a number");
        for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
            let value = value.trim();
            match name {
                "StoreDir" => info.store_dir = value.parse().map_err(bad_dir)?,
                "WantMassQuery" => info.want_mass_query = value == "1",
                "Priority" => info.priority = value.parse().map_err(bad_priority)?,
                _ => {}
            }
        }
        Ok(info)
    }
}

impl fmt::Display for NixCacheInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "StoreDir: {}", self.store_dir)?;
        writeln!(f, "WantMassQuery: {}", u8::from(self.want_mass_query))?;
        writeln!(f, "Priority: {}", self.priority)
    }
}
