//! Ensures that a *keyless* member, one invited with `--no-key`, never gets a cache's signing key. Administrators and
//! cache owners grant those keys, and older versions of them ignore the flag.

use std::collections::BTreeSet;

use attic_p2p::ids::NodeId;
use attic_p2p::membership::invite::Invite;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::MemberAbilities;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::cluster::membership::members::now;
use crate::service::cluster::Cluster;

/// Refuses keyless `scopes` if an older member would ignore the flag.
pub(crate) fn check_granters(cluster: &Cluster, scopes: &Scopes) -> Result<(), Failure> {
    if !scopes.is_keyless() {
        return Ok(());
    }
    let older = older_granters(cluster, scopes);
    if older.is_empty() {
        return Ok(());
    }
    let message = format!(
        "these administrators or owners run an older version, and would hand out the key in spite of --no-key: {}; upgrade them first",
        older.join(", ")
    );
    Err(Failure::new(ErrorKind::Conflict, message))
}

/// Refuses keyless scopes for the owner of a cache, which can make itself a new key at any time.
pub(crate) fn check_owns_nothing(cluster: &Cluster, node: NodeId) -> Result<(), Failure> {
    let Some((_, name)) = cluster.view.caches_created_by(node).pop() else {
        return Ok(());
    };
    let message = format!(
        "that node has or had the owner's key of \"{name}\", so --no-key cannot bind it: revoke it, and invite the machine again"
    );
    Err(Failure::new(ErrorKind::Conflict, message))
}

/// Refuses a new administrator that is keyless, or that is so old that it would give keys to keyless members.
pub(crate) fn check_new_admin(cluster: &Cluster, node: NodeId) -> Result<(), Failure> {
    let message = if cluster.is_keyless(node) {
        "an administrator has all keys: run `attic-node member set NODE --no-key=false` first"
    } else if is_unaware_of_keyless(cluster, node) && keyless_scopes(cluster).is_some() {
        "that node runs an older version, and would give the signing keys to members with --no-key: upgrade it first"
    } else {
        return Ok(());
    };
    Err(Failure::new(ErrorKind::Conflict, message))
}

/// Returns the names of the members that would give a signing key to a current keyless member.
pub(crate) fn leaking_members(cluster: &Cluster) -> Vec<String> {
    keyless_scopes(cluster).map_or_else(Vec::new, |scopes| older_granters(cluster, &scopes))
}

/// Returns the union of the scopes of all keyless members, and of this node's keyless tickets that can still admit one.
fn keyless_scopes(cluster: &Cluster) -> Option<Scopes> {
    let mut tickets = cluster.members.counted_tickets();
    tickets.retain(|ticket| ticket.uses_left() > 0);
    let open = cluster.members.files.open_tickets().unwrap_or_default();
    let invited = tickets
        .iter()
        .map(Invite::terms)
        .chain(open.values())
        .filter(|terms| terms.scopes.is_keyless() && now() <= terms.not_after)
        .map(|terms| terms.scopes.clone());
    let members = cluster.view.members().into_iter();
    members
        .filter(|member| cluster.view.is_keyless_in_logs(member.node))
        .map(|member| member.scopes)
        .chain(invited)
        .reduce(|all, scopes| all.union(&scopes))
}

/// Returns the names of the administrators, and of the creators of caches in `scopes`, that would ignore `--no-key`.
fn older_granters(cluster: &Cluster, scopes: &Scopes) -> Vec<String> {
    let view = &cluster.view;
    let mut granters: BTreeSet<NodeId> = view.admins().into_iter().collect();
    for (id, _, config) in view.caches() {
        if scopes.may_write(&config.genesis.name) {
            granters.extend(view.directory().config_authors(id));
        }
    }
    granters.retain(|node| view.directory().is_current(*node));
    granters.retain(|node| is_unaware_of_keyless(cluster, *node));
    let names = granters.into_iter().map(|node| cluster.name_of(node));
    names.collect()
}

fn is_unaware_of_keyless(cluster: &Cluster, node: NodeId) -> bool {
    let ability = MemberAbilities::WITHHOLDS_KEYS;
    node != cluster.context.me && !cluster.view.has_ability(node, ability)
}
