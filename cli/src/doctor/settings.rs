//! Checks that the nix.conf lines that this program has written are still those that it would write now.

use attic_node_core::api::inspect::Problem;
use attic_node_core::api::inspect::Severity::Warning;
use attic_node_core::config::nix_conf::assignments;

use crate::machine::caches::NodeCaches;
use crate::machine::conf::{ConfScope, FOLLOWED_FILE};
use crate::machine::step::SetupStep;
use crate::machine::{home, pending_key_updates, service};

/// Returns one problem for each file whose keys would change, with the command that updates it. The files are that of
/// the `follow` service, the system's nix.conf, and the user's.
pub(crate) fn check_keys_current(node: &NodeCaches) -> Vec<Problem> {
    let mut scopes = vec![
        ConfScope::Included(FOLLOWED_FILE.into()),
        ConfScope::of_system(),
    ];
    scopes.extend(home::nix_conf().map(ConfScope::User));
    let mut problems = Vec::new();
    for scope in scopes {
        if scope.read().caches().is_empty() {
            continue;
        }
        for step in pending_key_updates(scope.clone(), node).unwrap_or_default() {
            if let SetupStep::EditConf(edit) = step {
                let path = edit.path.display();
                let title = format!("The lines of attic-node in {path} are out of date");
                let lines = edit.lines();
                let lines: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
                problems.push(Warning.of(title, lines.join("; "), update_hint(&scope, node)));
            }
        }
    }
    if problems.is_empty() {
        problems.extend(trusted_old_keys(node));
    }
    problems
}

/// Finds expired keys that a person has written into Nix's settings, since nothing updates those.
fn trusted_old_keys(node: &NodeCaches) -> Vec<Problem> {
    let lines = assignments(&["trusted-public-keys"]);
    let mut problems = Vec::new();
    for cache in &node.caches {
        for key in cache.invalid_keys() {
            for line in lines.iter().filter(|line| line.value.contains(key)) {
                let title = format!("Nix trusts a key of \"{}\" that has ended", cache.name);
                let hint = format!("Remove it from {}, and restart nix-daemon.", line.location);
                problems.push(Warning.of(title, key, hint));
            }
        }
    }
    problems
}

/// `use` of any cache updates all lines of the file. If the node has none of them any more, `unuse` is suggested.
fn update_hint(scope: &ConfScope, node: &NodeCaches) -> String {
    let mut used = scope.read().caches().into_iter().map(|(name, _)| name);
    let first = used.clone().next();
    let (subcommand, cache) = match used.find(|name| node.get(name).is_some()) {
        Some(cache) => ("use", Some(cache)),
        None => ("unuse", first),
    };
    let cache = cache.map_or("CACHE".to_owned(), |cache| cache.to_string());
    match scope {
        ConfScope::User(_) => format!("Run `attic-node {subcommand} {cache}`."),
        ConfScope::System(_) if service::is_installed() && !service::is_from_module() => {
            "Run `sudo attic-node install`.".to_owned()
        }
        ConfScope::System(_) => format!("Run `attic-node {subcommand} {cache} --system`."),
        ConfScope::Included(_) | ConfScope::Generated => {
            "Restart the service attic-node-follow, and see its log.".to_owned()
        }
    }
}
