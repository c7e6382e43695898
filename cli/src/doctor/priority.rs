//! Finds the substituters that Nix queries before the node, because of a `?priority=` in its settings.
//! Nix then downloads paths from the internet that members of the cluster could have delivered.

use attic_node_core::api::inspect::Severity::Warning;
use attic_node_core::api::inspect::{NodeSummary, Problem};
use attic_node_core::config;
use attic_node_core::config::nix_conf::assignments;
use attic_node_core::sys::redact::redact_url;
use reqwest::Url;

use crate::client::Endpoint;

/// Warns of each such substituter. Nix queries by priority, the lowest first, and then in the order of `urls`.
pub(super) fn check_order(urls: &[&str], endpoint: &Endpoint, about: &NodeSummary) -> Vec<Problem> {
    let own = urls.iter().enumerate().filter_map(|(index, url)| {
        let mut caches = about.caches.iter().map(|cache| &cache.view);
        let cache = caches.find(|cache| endpoint.is_url_of(&cache.name, url))?;
        Some((priority_in(url).unwrap_or(cache.priority), index))
    });
    let Some((own_priority, own_index)) = own.min() else {
        return Vec::new();
    };
    let own_url = urls[own_index];
    let mut problems = Vec::new();
    for (index, url) in urls.iter().enumerate() {
        let priority = priority_in(url).unwrap_or(USUAL_PRIORITY);
        if !is_remote(url) || (priority, index) >= (own_priority, own_index) {
            continue;
        }
        let hint = if priority_in(url).is_some() {
            let location = location_of(url);
            format!("Give it a priority above {own_priority} in {location}")
        } else if priority_in(own_url).is_some() {
            let location = location_of(own_url);
            format!("Give the node a priority below {priority} in {location}")
        } else {
            // Neither URL has a priority, so the order comes from the cache's own setting, which is intended.
            continue;
        };
        problems.push(Warning.of(
            format!(
                "Nix asks {} before the node, and takes none of its paths from members",
                redact_url(url)
            ),
            format!("priority {priority}, and the node has {own_priority}"),
            format!("{hint}, and restart nix-daemon."),
        ));
    }
    problems
}

fn priority_in(url: &str) -> Option<i32> {
    config::url_priority(&Url::parse(url).ok()?)
}

/// Whether the cache is on another machine. A local one is nearer than any member, and may come first.
fn is_remote(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| {
        !matches!(
            url.host_str(),
            None | Some("localhost" | "127.0.0.1" | "[::1]")
        )
    })
}

fn location_of(url: &str) -> String {
    let line = assignments(&["substituters", "binary-caches"])
        .into_iter()
        .rfind(|line| line.value.iter().any(|word| word == url));
    line.map_or_else(|| "nix.conf".to_owned(), |line| line.location)
}

/// The priority of cache.nixos.org, which is assumed for any URL without `?priority=`.
const USUAL_PRIORITY: i32 = 40;
