//! Checks that this machine's Nix trusts the keys of the caches that it uses, for the metrics. `status` runs this check
//! in the user's process instead, where it also sees that user's own settings.

use crate::api::inspect::Severity;
use crate::config::nix_conf::{KEY_SETTINGS, parse_key, system_assignments, words};
use crate::service::Services;

/// Returns an error for each cache whose paths Nix refuses, and a warning for each of which it trusts only an old key.
/// Blocks on the disk.
pub(crate) fn untrusted_keys(services: &Services) -> Vec<Severity> {
    let lines = system_assignments().unwrap_or_default();
    if words(&lines, &["require-sigs"], "true") == ["false"] {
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
    let (address, parameters) = substituter.split_once('?').unwrap_or((substituter, ""));
    let address = address.replace("//localhost:", "//127.0.0.1:");
    let mut parameters = parameters.split('&');
    address.trim_end_matches('/') == url
        && !parameters.any(|parameter| matches!(parameter, "trusted=1" | "trusted=true"))
}
