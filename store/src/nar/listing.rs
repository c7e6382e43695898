//! Builds the `.ls` listing of a NAR while the NAR is parsed.

use std::fmt::{Display, Write as _};

/// A NAR's file listing, which Nix uploads as `<hash>.ls`.
///
/// **Shape** JSON without spaces, `{"version":1,"root":<node>}`. A node is an object with `type`
/// and then, for a regular file `size`, `executable` if it is, and `narOffset`, for a directory
/// `entries`, for a symbolic link `target`. Keys come in this order; newer Nix sorts them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NarListing(Result<String, NoListingReason>);

impl NarListing {
    pub fn json(&self) -> Option<&str> {
        self.0.as_deref().ok()
    }

    pub fn into_json(self) -> Result<String, NoListingReason> {
        self.0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoListingReason {
    /// The text would be longer than [`NarLimits::listing_len_max`](super::NarLimits).
    #[error("listing too long")]
    TooLong,
    /// A name or link target is not UTF-8, which JSON cannot carry: old Nix writes broken JSON there, newer Nix fails.
    #[error("name or link target is not UTF-8")]
    NotUtf8,
}

/// Builds a [`NarListing`]. The parser makes the calls in NAR order.
#[derive(Debug)]
pub(super) struct ListingBuilder {
    json: Result<String, NoListingReason>,
    len_max: usize,
}

impl ListingBuilder {
    pub(super) fn new(len_max: usize) -> Self {
        Self {
            json: Ok(r#"{"version":1,"root":"#.to_owned()),
            len_max,
        }
    }

    pub(super) fn regular(&mut self, size: u64, executable: bool, nar_offset: u64) {
        self.push(format_args!(r#"{{"type":"regular","size":{size}"#));
        if executable {
            self.push(r#","executable":true"#);
        }
        self.push(format_args!(r#","narOffset":{nar_offset}}}"#));
    }

    pub(super) fn symlink(&mut self, target: &[u8]) {
        self.push(r#"{"type":"symlink","target":"#);
        self.push_string(target);
        self.push("}");
    }

    pub(super) fn directory_begin(&mut self) {
        self.push(r#"{"type":"directory","entries":{"#);
    }

    pub(super) fn entry(&mut self, name: &[u8], first: bool) {
        if !first {
            self.push(",");
        }
        self.push_string(name);
        self.push(":");
    }

    pub(super) fn directory_end(&mut self) {
        self.push("}}");
    }

    pub(super) fn finish(mut self) -> NarListing {
        self.push("}");
        NarListing(self.json)
    }

    /// Appends text, and abandons the listing for good when it gets too long.
    fn push(&mut self, piece: impl Display) {
        let Ok(json) = &mut self.json else { return };
        write!(json, "{piece}").expect("writing to a String cannot fail");
        if json.len() > self.len_max {
            self.json = Err(NoListingReason::TooLong);
        }
    }

    /// Appends `bytes` as a JSON string with the escapes that Nix uses.
    fn push_string(&mut self, bytes: &[u8]) {
        let Ok(json) = &mut self.json else { return };
        let Ok(text) = std::str::from_utf8(bytes) else {
            self.json = Err(NoListingReason::NotUtf8);
            return;
        };
        json.push('"');
        for c in text.chars() {
            match c {
                '"' | '\\' | '\n' | '\r' | '\t' => json.extend(c.escape_default()),
                ..' ' => json.push_str(&format!("\\u{:04x}", u32::from(c))),
                _ => json.push(c),
            }
        }
        self.push("\"");
    }
}
