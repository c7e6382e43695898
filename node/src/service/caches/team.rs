//! Makes a cache a *team cache*, which every installed machine uses and trusts, and which visitors cannot read.

use attic_p2p::record::MemberAbilities;

use crate::api::caveats::{Caveat, warning};
use crate::api::failure::Failure;
use crate::api::{CacheView, ErrorKind};
use crate::caches::SharedCache;
use crate::caches::settings::CacheSettings;
use crate::cluster::caches::steps::ApplyStep;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::errors::require_admin;

/// Refuses to set or lift the mark of a cache that would then have these `settings`.
pub(super) fn check(
    services: &Services,
    settings: &CacheSettings,
    will_be_shared: bool,
) -> Result<(), Failure> {
    let refuse = |message: &str| Err(Failure::new(ErrorKind::Conflict, message));
    let is_set = settings.team == Some(true);
    if is_set && !settings.public {
        return refuse(
            "a private cache cannot be a team cache, which all members read: create another cache with --team",
        );
    }
    if is_set && settings.tenant {
        return refuse(
            "a tenant's cache cannot be a team cache, since the tenant could then run code on all members",
        );
    }
    let Some(cluster) = services.cluster.get() else {
        return Ok(());
    };
    require_admin(&cluster)?;
    if !is_set {
        return Ok(());
    }
    if !will_be_shared {
        return refuse(
            "a team cache must be shared with the cluster: leave --local out, or add --share",
        );
    }
    let mut outdated = cluster.without_ci_jobs(cluster.other_nodes());
    outdated.retain(|node| {
        let presence = cluster.context.view.directory().presence(*node);
        presence.is_none_or(|presence| {
            !presence
                .abilities
                .contains(MemberAbilities::GUARDS_TEAM_CACHES)
        })
    });
    if outdated.is_empty() {
        return Ok(());
    }
    refuse(&format!(
        "these members run a version before 0.11.0, and would serve a team cache to visitors: {}; upgrade or revoke them first",
        cluster.names_of(outdated).join(", ")
    ))
}

/// Sets or lifts the mark on all members, and returns once this node has applied that. Blocks on the disk.
pub(super) fn mark(cluster: &Cluster, cache: &SharedCache, is_set: bool) -> Result<(), Failure> {
    let configs = &cluster.member.configs;
    let _editing = configs.editing.lock();
    let mark = configs.sign_team_mark(cache.id, is_set)?;
    cluster.context.log.append(vec![mark]).wait()?;
    let steps = [ApplyStep::Members, ApplyStep::Caches];
    Ok(cluster.member.applier.run_steps(&steps)?)
}

/// Says whom all members trust now that `cache` is a team cache, and which of them will not use it.
pub(crate) fn caveats(services: &Services, cache: &CacheView) -> Vec<Caveat> {
    let found = services.local.caches.find(cache.name.as_str());
    let Some((shared, cluster)) = found.and_then(|cache| services.as_shared(&cache)) else {
        return Vec::new();
    };
    let view = &cluster.context.view;
    let name_of = |node| services.name_of(node).unwrap_or_else(|| node.to_string());
    let authors = view.directory().config_authors(shared.id);
    let admins = view.admins();
    let (mut owners, mut writers, mut excluded) = (Vec::new(), Vec::new(), Vec::new());
    let others = cluster.without_ci_jobs(cluster.other_nodes());
    for node in others.into_iter().chain([cluster.context.me]) {
        if node == cluster.context.me || authors.contains(&node) || admins.contains(&node) {
            owners.push(name_of(node));
        } else if view.may_write(node, shared.id) {
            writers.push(name_of(node));
        } else if !view.may_read(node, shared.id) {
            excluded.push(name_of(node));
        }
    }
    let name = &cache.name;
    let mut trusted = format!("its owners ({})", owners.join(", "));
    if !writers.is_empty() {
        trusted += &format!(", its writers ({})", writers.join(", "));
    }
    let mut caveats = vec![warning(format!(
        "all members now trust \"{name}\", so {trusted} and whoever has a ticket or token that writes it can run code on them"
    ))];
    if !excluded.is_empty() {
        caveats.push(warning(format!(
            "these members may not read \"{name}\", and do not use it: {}",
            excluded.join(", ")
        )));
    }
    caveats
}
