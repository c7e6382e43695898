//! Changes the rights of members, and adds and removes administrators.
//!
//! Rights are a role and scopes. New rights spread through the logs, and are pending until the member has a new
//! certificate that includes them.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::scopes::{CachePattern, Scopes};
use attic_p2p::record::Record;
use tokio::time::{Instant, timeout};

use crate::api::ErrorKind;
use crate::api::admins::{MemberRightsChange, MemberRightsReply};
use crate::api::failure::Failure;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::directory::events::ClusterEvent;
use crate::jobs::member::cluster_key::is_admin;
use crate::service::cluster::Cluster;
use crate::service::errors::require_admin;
use crate::service::keyless;
use crate::service::status::peers::patterns;

/// Replaces those rights of a member that `change` names, and waits briefly for it to apply them. All checks precede
/// the one record that makes the change, so a refusal changes nothing.
pub(crate) async fn set_rights(
    cluster: &Arc<Cluster>,
    node: &str,
    change: MemberRightsChange,
) -> Result<MemberRightsReply, Failure> {
    let member = find_member_to_change(cluster, node)?;
    if cluster.context.view.admins().contains(&member.node) {
        if !change.demote {
            let message = "an administrator has all rights: run `attic-node admin remove` first";
            return Err(Failure::new(ErrorKind::Conflict, message));
        }
        require_other_admin(&cluster.context, member.node)?;
    }
    let old = &member.scopes;
    let write = change.write.unwrap_or_else(|| patterns(old.write()));
    let role = change.role.unwrap_or(member.role);
    let mut read = patterns(old.read());
    // A new keeper gets the default of its role, as from a ticket.
    if role == Role::Keeper
        && member.role != role
        && read.iter().any(|pattern| pattern == CachePattern::PUBLIC)
    {
        read = vec!["*".to_owned()];
    }
    let read = change.read.unwrap_or(read);
    let mut scopes = parse_scopes(&read, &write)?;
    let was_keyless = cluster.context.is_keyless(member.node);
    if change.no_key.unwrap_or(was_keyless) {
        scopes = scopes.keyless().map_err(Failure::bad_request)?;
        // Refuses if an outdated member may hand out the keys anyway, or if this member owns a cache and so can make
        // its own key. Merely narrowing the scopes of a keyless member must always work, so it is not checked.
        if change.no_key.is_some() || !scopes.is_within(&member.scopes) {
            keyless::check_granters(cluster, &scopes)?;
            keyless::check_owns_nothing(&cluster.context, member.node)?;
        }
    }
    let keys_to_rotate = if was_keyless {
        Vec::new()
    } else {
        caches_to_rotate(&cluster.context, &member.scopes, &scopes)
    };
    let terms = (role, scopes.clone());
    announce(cluster, member.node, terms.clone(), |rights| rights).await?;
    let has_arrived = || async { !cluster.context.view.has_pending_rights(member.node) };
    let pending = if try_reach(&cluster.context, member.node).await {
        !wait_until(&cluster.context, has_arrived).await
    } else {
        !has_arrived().await
    };
    let reply = rights_reply(cluster, &terms, pending).await;
    Ok(MemberRightsReply {
        unknown_caches: unknown_caches(&cluster.context, &scopes),
        keys_to_rotate,
        ..reply
    })
}

/// Makes a member an administrator, and waits for it to fetch the key if it is connected.
pub(crate) async fn add_admin(
    cluster: &Arc<Cluster>,
    node: &str,
) -> Result<MemberRightsReply, Failure> {
    let Certificate { node, .. } = find_member_to_change(cluster, node)?;
    let context = &cluster.context;
    if !context.view.admins().contains(&node) {
        keyless::check_new_admin(context, node)?;
        announce(cluster, node, all_rights(), MemberRights::as_admin).await?;
    }
    let has_key =
        || async { is_admin(context, node).await && !context.view.has_pending_rights(node) };
    let is_done = node == context.me
        || (try_reach(context, node).await && wait_until(context, has_key).await);
    Ok(rights_reply(cluster, &all_rights(), !is_done).await)
}

/// Demotes an administrator to a keeper with all scopes. It deletes the cluster key when it learns of that.
pub(crate) async fn remove(
    cluster: &Arc<Cluster>,
    node: &str,
) -> Result<MemberRightsReply, Failure> {
    let Certificate { node, .. } = find_member_to_change(cluster, node)?;
    if !cluster.context.view.admins().contains(&node) {
        return Err(Failure::new(
            ErrorKind::Conflict,
            "that node is no administrator",
        ));
    }
    require_other_admin(&cluster.context, node)?;
    announce(cluster, node, all_rights(), |rights| rights).await?;
    let pending = node != cluster.context.me && !try_reach(&cluster.context, node).await;
    Ok(rights_reply(cluster, &all_rights(), pending).await)
}

/// Gives up this node's administrator rights before it leaves, so that it does not get them back by joining again.
pub(crate) async fn step_down(cluster: &Cluster) -> Result<(), Failure> {
    let announced = cluster.member.blocking(|member| {
        let ClusterContext {
            view, members, log, ..
        } = &member.context;
        let key = members.admin_key().ok()?;
        let ordinary_terms = (Role::Member, Scopes::read_all());
        let me = view.me;
        // The last administrator stays one, because a node with the key claims that role whenever nobody has it.
        if view.admins().iter().all(|node| *node == me) {
            return None;
        }
        let rights = members.sign_rights(&key, me, ordinary_terms, |rights| rights);
        Some(log.append(vec![Record::Rights(rights)]))
    });
    if let Some(commit) = announced.await {
        commit.wait_async().await?;
    }
    Ok(())
}

/// Signs a member's new role and scopes with the cluster key, and waits until they are in this node's log. `change`
/// amends the rights before they are signed, such as to make an administrator; `|rights| rights` leaves them ordinary.
pub(crate) async fn announce(
    cluster: &Cluster,
    node: NodeId,
    terms: (Role, Scopes),
    change: impl FnOnce(MemberRights) -> MemberRights,
) -> Result<(), Failure> {
    let members = &cluster.context.members;
    // Having the key is enough, because a node that restores a backup calls this before it is an administrator.
    let key = members.cluster_key();
    let key = key.map_or_else(|| require_admin(cluster), Ok)?;
    let rights = members.sign_rights(&key, node, terms, change);
    let log = &cluster.context.log;
    let commit = log.blocking(|log| log.append(vec![Record::Rights(rights)]));
    Ok(commit.await.wait_async().await?)
}

/// Dials a member if necessary. Returns whether it is connected, and not known to be silent.
async fn try_reach(context: &ClusterContext, node: NodeId) -> bool {
    context.network.reach(&[node]).await;
    context.is_connected(&node) && !context.stays_silent(node).await
}

/// Waits a few seconds for `condition`, and longer while other members' logs are arriving. Returns whether it is met.
pub(crate) async fn wait_until<F: Future<Output = bool>>(
    context: &ClusterContext,
    condition: impl Fn() -> F,
) -> bool {
    let events = &context.events;
    let mut changes = events.subscribe(ClusterEvent::DirectoryApplied);
    let deadline = Instant::now() + WAIT_MAX;
    while !condition().await {
        if Instant::now() >= deadline && context.view.replica().sync_progress().left.is_none() {
            return false;
        }
        let _ = timeout(WAIT_MAX / 20, changes.next()).await;
    }
    true
}

pub(crate) fn all_rights() -> (Role, Scopes) {
    (Role::Keeper, Scopes::all())
}

pub(crate) fn parse_scopes(read: &[String], write: &[String]) -> Result<Scopes, Failure> {
    let pattern = |text: &String| {
        let pattern = text.parse::<CachePattern>();
        pattern.map_err(|error| Failure::bad_request(format!("pattern {text}: {error}")))
    };
    let parse = |texts: &[String]| texts.iter().map(pattern).collect::<Result<Vec<_>, _>>();
    Scopes::new(parse(read)?, parse(write)?).map_err(Failure::bad_request)
}

/// The patterns that match no cache of the cluster, and so may be misspelt.
fn unknown_caches(context: &ClusterContext, scopes: &Scopes) -> Vec<String> {
    let caches = context.view.caches().into_iter();
    let mut names: Vec<_> = caches.map(|(.., config)| config.genesis.name).collect();
    // The log may not have a cache that was shared just now.
    for cache in context.local.caches.shared() {
        names.push(cache.name.clone());
    }
    let mut unknown = [scopes.read(), scopes.write()].concat();
    unknown.retain(|pattern| {
        *pattern != CachePattern::any()
            && !pattern.is_public()
            && !names.iter().any(|name| pattern.matches(name))
    });
    unknown.sort();
    unknown.dedup();
    patterns(&unknown)
}

/// Returns the caches whose signing key should be replaced, because the member knows it but loses the right to it.
fn caches_to_rotate(context: &ClusterContext, before: &Scopes, after: &Scopes) -> Vec<String> {
    let caches = context.view.caches().into_iter();
    let names = caches.map(|(.., config)| config.genesis.name);
    let lost = names.filter(|name| before.may_write(name) && !after.may_sign(name));
    lost.map(|name| name.to_string()).collect()
}

fn find_member_to_change(cluster: &Cluster, node: &str) -> Result<Certificate, Failure> {
    require_admin(cluster)?;
    let node = node.parse::<NodeId>().ok();
    let mut members = cluster.context.view.members().into_iter();
    let found = members.find(|member| Some(member.node) == node);
    let message = "no member of the cluster has this id";
    found.ok_or_else(|| Failure::new(ErrorKind::NoSuchPeer, message))
}

fn require_other_admin(context: &ClusterContext, node: NodeId) -> Result<(), Failure> {
    let admins = context.view.admins();
    if admins
        .iter()
        .all(|admin| *admin == node || context.view.has_pending_rights(*admin))
    {
        let message = "that is the last administrator: make another one with `attic-node admin add NODE` first";
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    Ok(())
}

async fn rights_reply(
    cluster: &Cluster,
    (role, scopes): &(Role, Scopes),
    pending: bool,
) -> MemberRightsReply {
    MemberRightsReply {
        role: *role,
        read: patterns(scopes.read()),
        write: patterns(scopes.write()),
        no_key: scopes.is_keyless(),
        pending,
        unheard: cluster.is_log_undelivered().await,
        unknown_caches: Vec::new(),
        keys_to_rotate: Vec::new(),
    }
}

const WAIT_MAX: Duration = Duration::from_secs(10);
