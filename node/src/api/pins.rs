//! Admin API types for pins. A pin is a name for a path, and protects its closure from expiry and eviction.

use attic_store::StorePath;
use serde::{Deserialize, Serialize};

/// One revision of a pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinView {
    /// Name of the pin: 1 to 128 of `[0-9A-Za-z+-._]`, not starting with `.`.
    pub name: String,
    /// The pinned path; its whole closure is protected.
    pub path: StorePath,
    /// How many revisions of this name are kept.
    pub keep: u32,
    pub created_at: u64,
    /// Whether the cache's readers can get the path at `/{cache}/pins/{pin}`.
    #[serde(default)]
    pub published: bool,
    /// A removed path of its closure, with the store's directory. Only a list of pins has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// Whether that path is quarantined.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing_is_quarantined: bool,
}

/// Sets a pin: the path becomes its newest revision. An omitted setting stays as it was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinPut {
    /// Must be in the cache; for a shared cache, on any node.
    pub path: StorePath,
    /// How many revisions stay protected, at least 1. A new pin keeps 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
    /// Lets the cache's readers get the path at `/{cache}/pins/{pin}`. A new pin is not published.
    /// Older nodes refuse this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish: Option<bool>,
}
