//! Formats who stores a path, what refers to it, and when it expires.

use attic_node_core::api::PathCopies;
use attic_node_core::api::inspect::{PathExpiry, PathLifetime};

use crate::format::{count, date};

/// Lists where a path is stored, such as `this node, server, the bucket`.
pub(crate) fn holders_text(copies: &PathCopies) -> String {
    let mut names = Vec::new();
    if copies.here {
        names.push("this node".to_owned());
    }
    names.extend_from_slice(&copies.holders);
    if copies.durable {
        names.push("the bucket".to_owned());
    }
    if names.is_empty() {
        return "no known machine".to_owned();
    }
    names.join(", ")
}

/// Counts the pins and paths that refer to a path, and names the first few: `3 (the pin release, app-1.0, app-1.1)`.
pub(crate) fn reference_count(lifetime: &PathLifetime) -> String {
    let pins = lifetime.pins.iter().map(|pin| format!("the pin {pin}"));
    let paths = lifetime.referrers.iter().map(|path| path.name().to_owned());
    let mut named: Vec<String> = pins.chain(paths).collect();
    let total = lifetime.reference_count;
    if let others @ 1.. = total.saturating_sub(named.len() as u64) {
        named.push(count(others, "other path"));
    }
    if named.is_empty() {
        return total.to_string();
    }
    format!("{total} ({})", named.join(", "))
}

pub(crate) fn expiry_text(lifetime: &PathLifetime) -> String {
    let pins = lifetime.pins.union(&lifetime.referrer_pins);
    let pins: Vec<&str> = pins.map(String::as_str).collect();
    match lifetime.expiry {
        PathExpiry::Never => "It does not expire: the cache has no retention period".to_owned(),
        PathExpiry::Pinned if pins.is_empty() => {
            "It does not expire while a pin keeps it, which only the node's admin can see"
                .to_owned()
        }
        PathExpiry::Pinned => format!(
            "It does not expire while a pin keeps it: {}",
            pins.join(", ")
        ),
        PathExpiry::After { at } => format!(
            "It expires after {}, by its uses so far. Each read renews it, also one by `doctor` without --dry-run",
            date(at)
        ),
        PathExpiry::NotBefore { at } => format!("It does not expire before {}", date(at)),
    }
}
