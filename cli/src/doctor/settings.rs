//! Checks that the nix.conf lines that this program has written are still those that it would write now.

use attic_node_core::api::inspect::Problem;
use attic_node_core::api::inspect::Severity::Warning;
use attic_node_core::nix_conf::assignments;

use crate::machine::caches::NodeCaches;
use crate::machine::conf::{FOLLOWED_FILE, Scope};
use crate::machine::step::Step;
use crate::machine::{home, outdated, service};

/// Returns one problem for each file that would change, with the command that updates it.
pub(crate) fn out_of_date(node: &NodeCaches) -> Vec<Problem> {
    let mut scopes = vec![Scope::Included(FOLLOWED_FILE.into()), Scope::of_system()];
    scopes.extend(home::nix_conf().map(Scope::User));
    let mut problems = Vec::new();
    for scope in scopes {
        if scope.read().caches().is_empty() {
            continue;
        }
        for step in outdated(scope.clone(), node).unwrap_or_default() {
            if let Step::EditConf(edit) = step {
                let title = format!(
                    "The lines of attic-node in {} are out of date",
                    edit.path.display()
                );
                let lines: Vec<String> = edit
                    .lines()
                    .iter()
                    .map(|line| line.trim().to_owned())
                    .collect();
                problems.push(Warning.of(title, lines.join("; "), remedy(&scope, node)));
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
                let remedy = format!("Remove it from {}, and restart nix-daemon.", line.location);
                problems.push(Warning.of(title, key, remedy));
            }
        }
    }
    problems
}

fn remedy(scope: &Scope, node: &NodeCaches) -> String {
    let mut used = scope.read().caches().into_iter().map(|(name, _)| name);
    let first = used.clone().next();
    let (verb, cache) = match used.find(|name| node.get(name).is_some()) {
        Some(cache) => ("use", Some(cache)),
        None => ("unuse", first),
    };
    let cache = cache.map_or("CACHE".to_owned(), |cache| cache.to_string());
    match scope {
        Scope::User(_) => format!("Run `attic-node {verb} {cache}`."),
        Scope::System(_) if service::is_installed() && !service::is_from_module() => {
            "Run `sudo attic-node install`.".to_owned()
        }
        Scope::System(_) => format!("Run `attic-node {verb} {cache} --system`."),
        Scope::Included(_) | Scope::Generated => {
            "Restart the service attic-node-follow, and see its log.".to_owned()
        }
    }
}
