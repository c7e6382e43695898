//! Finds nix.conf lines that replace Nix's list of substituters or keys, and so cancel an earlier line for a cache.
//! `attic use` and `cachix use` leave such lines in a user's nix.conf.

use attic_node_core::config::nix_conf::{SettingAssignment, assignments};

use crate::nix_conf::{Substituter, is_same_cache};

/// Describes the edits that restore the cache's URL and key; `None` if no line overrides them.
pub(super) fn suggested_edits(substituter: &Substituter) -> Option<String> {
    let mut lines = overriding_lines(URL_SETTINGS, |url| is_same_cache(url, &substituter.url));
    if let Some(current) = substituter.public_keys.first() {
        lines.extend(overriding_lines(KEY_SETTINGS, |key| key == current));
    }
    let edits: Vec<String> = lines
        .iter()
        .map(|SettingAssignment { name, location, .. }| {
            format!("`{name}` to `extra-{name}` in {location}")
        })
        .collect();
    (!edits.is_empty()).then(|| edits.join(", and "))
}

/// Whether a later line overrides a substituter URL that satisfies `is_match`.
pub(super) fn is_url_overridden(is_match: impl Fn(&str) -> bool) -> bool {
    !overriding_lines(URL_SETTINGS, is_match).is_empty()
}

/// The lines without `extra-` after the last line with a matching word. `names` are a setting's new and old name.
fn overriding_lines(names: &[&str], is_match: impl Fn(&str) -> bool) -> Vec<SettingAssignment> {
    let lines = assignments(names);
    let has_match = |line: &SettingAssignment| line.value.iter().any(|word| is_match(word));
    let Some(last) = lines.iter().rposition(has_match) else {
        return Vec::new();
    };
    let later = lines.into_iter().skip(last + 1);
    later.filter(|line| !line.is_extra).collect()
}

const URL_SETTINGS: &[&str] = &["substituters", "binary-caches"];
const KEY_SETTINGS: &[&str] = &["trusted-public-keys", "binary-cache-public-keys"];
