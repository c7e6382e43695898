//! Checks that this machine's Nix trusts the keys of the caches that it uses, for the metrics. `status` runs this check
//! in the user's process instead, where it also sees that user's own settings.

use crate::api::inspect::Severity;
use crate::config::nix_conf::{
    KEY_SETTINGS, is_trusted_substituter, parse_key, requires_signatures, system_assignments, words,
};
use crate::service::Services;

/// Returns an error for each cache whose paths Nix refuses, and a warning for each of which it trusts only an old key.
/// Blocks on the disk.
pub(crate) fn untrusted_keys(services: &Services) -> Vec<Severity> {
    let lines = system_assignments().unwrap_or_default();
    if !requires_signatures(&lines) {
        return Vec::new();
    }
    let substituters = words(&lines, &["substituters", "binary-caches"], "");
    let keys = words(&lines, &KEY_SETTINGS, "").into_iter();
    let trusted: Vec<String> = keys
        .filter_map(parse_key)
        .map(|key| key.to_string())
        .collect();
    let mut severities = Vec::new();
    for cache in services.local.caches.snapshot().values() {
        let url = services.substituter(&cache.name);
        let view = cache.view();
        if trusted.contains(&view.public_key)
            || !substituters.iter().any(|used| needs_key_of(used, &url))
        {
            continue;
        }
        let has_old_key = view.old_public_keys.iter().any(|key| trusted.contains(key));
        severities.push(if has_old_key {
            Severity::Warning
        } else {
            Severity::Error
        });
    }
    severities
}

/// Returns whether `substituter` is the cache at `url`, and Nix checks its signatures.
fn needs_key_of(substituter: &str, url: &str) -> bool {
    let (address, _) = substituter.split_once('?').unwrap_or((substituter, ""));
    let address = address.replace("//localhost:", "//127.0.0.1:");
    address.trim_end_matches('/') == url && !is_trusted_substituter(substituter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trusted_substituter_needs_no_key_in_any_spelling() {
        let url = "http://127.0.0.1:7745/main";
        assert!(needs_key_of(&format!("{url}?trusted=false"), url));
        for value in ["1", "true", "yes"] {
            assert!(!needs_key_of(&format!("{url}?trusted={value}"), url));
        }
    }
}
