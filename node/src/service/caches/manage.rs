//! Creates, changes and destroys caches, and replaces their keys. Only an owner of a shared cache, which is its creator
//! or an administrator, can change it, and does so by writing to its own log.

use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::CacheConfig;
use attic_store::{CacheName, PublicKey, SecretKey};

use crate::api::caveats::{Caveat, unheard};
use crate::api::failure::Failure;
use crate::api::{CachePatch, CacheView, ErrorKind, KeyRetire};
use crate::auth::Caller;
use crate::caches::announce::ClusterPublishing;
use crate::caches::settings::CacheSettings;
use crate::caches::{Cache, CacheError, SharedCache, generate_key, patched_settings};
use crate::cluster::context::ClusterContext;
use crate::jobs::keys::retire::retire_keys;
use crate::service::Services;
use crate::service::caches::team;
use crate::service::cluster::Cluster;
use crate::service::errors::add_admin_hint;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

pub(crate) fn find_cache(services: &Services, name: &CacheName) -> Result<Arc<Cache>, Failure> {
    if let Some(cache) = services.local.caches.find(name.as_str()) {
        return Ok(cache);
    }
    if let Some(cluster) = services.cluster.get()
        && would_be_hidden(&cluster.context, name)
    {
        let message = format!(
            "this member has no cache {name}, and may not read a private one of that name: \
             check the name, or ask an administrator for the right (`attic-node member set`)"
        );
        return Err(Failure::new(ErrorKind::NoSuchCache, message));
    }
    Err(CacheError::Absent(name.clone()).into())
}

/// Whether a private cache of this name could exist in the cluster without this member having it.
fn would_be_hidden(context: &ClusterContext, name: &CacheName) -> bool {
    let directory = context.view.directory();
    let scopes = directory.scopes(context.me);
    scopes.is_some_and(|scopes| !scopes.may_decrypt(name))
}

/// Creates a cache. Unless `settings` decide, it is private, and shared with the cluster if allowed. Blocks on the disk.
pub(crate) fn create_cache(
    services: &Services,
    caller: &Caller,
    name: &CacheName,
    mut settings: CachePatch,
    secret: Option<SecretKey>,
) -> Result<CacheView, Failure> {
    settings.team.take_if(|is_set| !*is_set);
    settings.public.get_or_insert(settings.team.is_some());
    if !caller.may_create_any_name() {
        if settings.tenant == Some(false) {
            return Err(tenant_mark_refusal());
        }
        settings.tenant = Some(true);
    }
    if let Some(secret) = &secret {
        refuse_ended(services, &secret.public())?;
    }
    let mut unshared_because = None;
    let cluster = match (settings.shared, services.cluster.get()) {
        (Some(false), _) | (None, None) => None,
        (Some(true), _) => Some(cluster_to_share(services, name)?),
        (None, Some(cluster)) => {
            unshared_because = why_not_shared(&cluster.context, name);
            unshared_because.is_none().then_some(cluster)
        }
    };
    if settings.team.is_some() {
        let planned = CacheSettings::default().patched(&settings)?;
        team::check(services, &planned, cluster.is_some())?;
    }
    let mut cache = services.local.caches.create(name, &settings, secret)?;
    if let Some(cluster) = cluster {
        cache = share(services, &cluster, &cache)?;
    }
    Ok(CacheView {
        unshared_because,
        ..cache.view()
    })
}

/// Warns, with [`unheard`] and its `effect`, if a change to a cache is meant for all members and has reached none.
pub(crate) async fn change_caveats(
    services: &Services,
    is_for_all: bool,
    effect: &str,
) -> Vec<Caveat> {
    match services.cluster.get() {
        Some(cluster) if is_for_all && cluster.is_log_undelivered().await => vec![unheard(effect)],
        Some(_) | None => Vec::new(),
    }
}

/// The caveats of `patch`, which has just made the cache what `view` shows.
pub(crate) async fn patch_caveats(
    services: &Services,
    view: &CacheView,
    patch: &CachePatch,
) -> Vec<Caveat> {
    let is_own = view.own_skip_list || view.own_cache_everything;
    let is_for_all = patch.is_for_all_members()
        || patch.shared.is_some()
        || patch.team.is_some()
        || (patch.changes_skipping() && !is_own);
    let effect = "the change does not apply for them";
    let mut caveats = change_caveats(services, view.shared && is_for_all, effect).await;
    if view.team && (patch.team.is_some() || patch.shared.is_some()) {
        caveats.extend(team::caveats(services, view));
    }
    caveats
}

pub(crate) fn tenant_mark_refusal() -> Failure {
    let message = "only the node's operator decides whether a cache is a tenant's";
    Failure::new(ErrorKind::Forbidden, message)
}

fn why_not_shared(context: &ClusterContext, name: &CacheName) -> Option<String> {
    let certificate = context.members.certificate();
    let is_certified = certificate.is_some_and(|own| own.value().scopes.may_sign(name));
    if !context.members.may_write(name) {
        Some(format!(
            "this node may not write a cache called {name} in its cluster"
        ))
    } else if !is_certified || context.is_keyless(context.me) {
        Some(
            "this node is a member with --no-key, and the creator of a cache has its key"
                .to_owned(),
        )
    } else {
        None
    }
}

/// Changes a cache's settings, cluster-wide if it is shared. Blocks on the disk.
pub(crate) fn patch_cache(
    services: &Services,
    name: &CacheName,
    patch: &CachePatch,
) -> Result<Arc<Cache>, Failure> {
    let local = &services.local;
    let current = find_cache(services, name)?;
    let will_be_shared = current.settings.shared_as.is_some() || patch.shared == Some(true);
    // Sharing passes the mark on.
    if patch.team.is_some() || (patch.shared == Some(true) && current.settings.team == Some(true)) {
        let planned = patched_settings(&current, patch, &local.store)?;
        team::check(services, &planned, will_be_shared)?;
    }
    // A mark that changes nothing is not recorded, since any mark closes the cache to visitors.
    let is_marked = current.settings.team.unwrap_or(current.is_team_cache());
    let patch = &CachePatch {
        team: patch.team.filter(|is_set| *is_set != is_marked),
        ..patch.clone()
    };
    // Ownership is needed for cluster-wide settings, visibility and sharing. All other settings are local to this node.
    let needs_ownership =
        patch.is_for_all_members() || patch.public.is_some() || patch.shared.is_some();
    let cluster = match require_ownership(services, &current) {
        Err(_) if !needs_ownership => None,
        owned => owned?,
    };
    let is_for_all = patch.is_for_all_members() || patch.changes_skipping();
    check_shared(&current, patch)?;
    let to_share = match (patch.shared, current.settings.shared_as) {
        (Some(true), None) => Some(cluster_to_share(services, name)?),
        (_, _) => None,
    };
    let shared = services.as_shared(&current);
    if let (Some(is_set), Some((shared, cluster))) = (patch.team, &shared) {
        team::mark(cluster, shared, is_set)?;
    }
    let save = || {
        let saved = local.caches.patch(name, patch, &local.store)?;
        let config = shared.as_ref().and_then(|(shared, cluster)| {
            cluster.context.view.directory().complete_config(shared.id)
        });
        match config {
            Some(config) if patch.changes_skipping() => {
                local.caches.follow_where_equal(name, &config, patch)
            }
            _ => Ok(saved),
        }
    };
    let cache = match cluster {
        Some((id, cluster)) => {
            let settings = patched_settings(&current, patch, &local.store)?;
            let change = |config: &mut CacheConfig| {
                settings.copy_to(config, local.config.gc.default_retention_period);
                settings.copy_skipping_to(config, patch);
                if patch.require_signed_by.is_some() {
                    config.require_signed_by(settings.require_signed_by.clone());
                }
                if let Some(is_set) = patch.tenant {
                    config.set_tenant_mark(is_set);
                }
            };
            // The lock excludes other edits. The `applier` normally copies the settings in the log into the local
            // cache. That is paused during `save`, so that older settings cannot undo it.
            let _editing = cluster.member.configs.editing.lock();
            if is_for_all {
                cluster.member.applier.change_cache(id, None, change)?;
            }
            cluster.member.applier.with_adoption_paused(save)?
        }
        None => save()?,
    };
    services.local.period_changed.notify_one();
    match to_share {
        Some(cluster) => share(services, &cluster, &cache),
        None => Ok(cache),
    }
}

fn cluster_to_share(services: &Services, name: &CacheName) -> Result<Arc<Cluster>, Failure> {
    let cluster = services.require_cluster()?;
    match why_not_shared(&cluster.context, name) {
        Some(why) => Err(Failure::new(ErrorKind::Forbidden, why)),
        None => Ok(cluster),
    }
}

fn share(services: &Services, cluster: &Cluster, cache: &Cache) -> Result<Arc<Cache>, Failure> {
    cluster.member.configs.share(cache)?;
    find_cache(services, &cache.name)
}

/// Refuses to unshare a shared cache or change its visibility.
fn check_shared(cache: &Cache, patch: &CachePatch) -> Result<(), Failure> {
    if cache.settings.shared_as.is_none() {
        return Ok(());
    }
    let message = match (cache.settings.public, patch.public, patch.shared) {
        (_, _, Some(false)) => "the cluster has this cache: destroy it, or leave the cluster",
        (true, Some(false), _) => {
            "the contents of this cache were published to the whole cluster: create a private \
             cache and push to that"
        }
        (false, Some(true), _) => {
            "a shared private cache stays private: create a public cache and push to that"
        }
        (_, _, _) => return Ok(()),
    };
    Err(Failure::new(ErrorKind::Conflict, message))
}

/// Destroys a cache, cluster-wide if it is shared. Without ownership, that works only for an administrator and a cache
/// whose creators are all revoked. Blocks on the disk.
pub(crate) fn destroy_cache(services: &Services, name: &CacheName) -> Result<Arc<Cache>, Failure> {
    let cache = find_cache(services, name)?;
    match services.as_shared(&cache) {
        Some((shared, cluster)) if !cluster.member.configs.is_owner(&shared.id)? => {
            let ended = cluster.member.configs.revoke_orphaned_cache(shared.id);
            ended.map_err(|error| add_admin_hint(&cluster, error.into()))?;
        }
        Some((shared, cluster)) => {
            let applier = &cluster.member.applier;
            applier.change_cache(shared.id, None, |config| config.destroyed = true)?
        }
        None => {}
    }
    match services.local.caches.destroy(name, &services.local.store) {
        // The published deletion was already applied locally.
        Err(CacheError::Absent(_)) if cache.settings.shared_as.is_some() => {}
        destroyed => drop(destroyed?),
    }
    let removals = &services.local.removals;
    removals.forget(name).map_err(Failure::internal)?;
    Ok(cache)
}

/// Switches to another signing key, a new one by default, and signs the stored paths with it. Blocks on the disk.
pub(crate) fn replace_key(
    services: &Services,
    name: &CacheName,
    secret: Option<SecretKey>,
    keep_old_seconds: Option<u64>,
) -> Result<Arc<Cache>, Failure> {
    let old_until = keep_old_seconds.map(|seconds| unix_now().saturating_add(seconds));
    let current = find_cache(services, name)?;
    if let Some(secret) = &secret
        && !current.valid_keys(unix_now()).contains(&secret.public())
    {
        refuse_ended(services, &secret.public())?;
    }
    let shared = require_ownership(services, &current)?;
    let cache = match &shared {
        Some((id, cluster)) => {
            let secret = secret.map_or_else(|| generate_key(name), Ok)?;
            let rotate = |config: &mut CacheConfig| {
                config.rotate_key(secret.public(), old_until.map(UnixTime))
            };
            let applier = &cluster.member.applier;
            applier.change_cache(*id, Some(&secret), rotate)?;
            find_cache(services, name)?
        }
        None => services.local.caches.replace_key(name, secret, old_until)?,
    };
    // The key is already replaced, so a plain failure would make the caller replace it again.
    let signed = match services.local.publisher.sign_all(&cache) {
        Ok(signed) => signed,
        Err(error) if shared.is_some() => {
            tracing::warn!(cache = %cache.name, cause = chain(&error), "stored paths get the new signature in the background");
            0
        }
        Err(error) => {
            let mut failure = Failure::from(error);
            failure.message = format!(
                "the key is replaced, but some paths have only the signature of the old one, so keep that: {}",
                failure.message
            );
            return Err(failure);
        }
    };
    tracing::info!(cache = %cache.name, key = cache.public_key().as_ref().map(PublicKey::name), signed, "key replaced");
    Ok(cache)
}

/// On a keeper, waits until a key change is in the journal, so that a cluster that is rebuilt from the bucket keeps the
/// change.
pub(crate) async fn wait_for_key_journal(services: &Services) {
    if let Some(cluster) = services.cluster.get()
        && let Some(keeper) = cluster.keeper()
    {
        keeper.backlog.flush_journal().await;
    }
}

/// Refuses a retired key. The cluster's logs are checked too, for keys retired before this node joined.
fn refuse_ended(services: &Services, key: &PublicKey) -> Result<(), CacheError> {
    if let Some(cluster) = services.cluster.get()
        && let Some(cache) = cluster.context.view.directory().cache_that_dropped_key(key)
    {
        let cache = cache.clone();
        let key = key.name().to_owned();
        return Err(CacheError::EndedKey { key, cache });
    }
    services.local.caches.refuse_ended(key)
}

/// Retires the old key that `key` gives by name or in full.
pub(crate) async fn retire_key(
    services: &Arc<Services>,
    name: &CacheName,
    KeyRetire { key }: KeyRetire,
) -> Result<Arc<Cache>, Failure> {
    let cache = find_cache(services, name)?;
    let is_named = |old: &PublicKey| old.name() == key.trim() || old.to_string() == key.trim();
    let mut keys = cache.settings.old_public_keys.clone();
    keys.retain(is_named);
    if keys.is_empty() {
        let message = if cache.public_key().is_some_and(|key| is_named(&key)) {
            format!("this is the signing key: replace it first with `attic-node key rotate {name}`")
        } else {
            format!("cache {name} has no such old key: see `attic-node key show {name}`")
        };
        return Err(Failure::bad_request(message));
    }
    let checked = Arc::clone(&cache);
    let owned = services.blocking(move |services| require_ownership(services, &checked).map(drop));
    owned.await?;
    retire_keys(&services.jobs, &cache, keys).await?;
    wait_for_key_journal(services).await;
    find_cache(services, name)
}

/// Returns the id and cluster of a shared cache that this node owns, or `None` for a local cache.
///
/// **Errors**: 403 for a cache that this node may not change.
fn require_ownership(
    services: &Services,
    cache: &Cache,
) -> Result<Option<(CacheId, Arc<Cluster>)>, Failure> {
    let Some((shared, cluster)) = services.as_shared(cache) else {
        return Ok(None);
    };
    if cluster.member.configs.is_owner(&shared.id)? && cluster.context.log.may_write(shared.id) {
        Ok(Some((shared.id, cluster)))
    } else {
        let error = cluster.member.configs.not_owner_error(shared.id);
        // The hint names the administrators, on whose nodes the command would work.
        Err(add_admin_hint(&cluster, error.into()))
    }
}

/// Returns the cluster of a shared cache that this node may write, or `None` for a local cache.
///
/// **Errors**: 403 if this node may not write the cache; 503 for a few seconds after joining, while the node itself
/// (`log`) knows of its permission, but the replicated logs (`view`) do not show it yet.
pub(crate) fn require_write_access(
    services: &Services,
    cache: &Cache,
) -> Result<Option<(SharedCache, Arc<Cluster>)>, Failure> {
    let Some((shared, cluster)) = services.as_shared(cache) else {
        refuse_while_returning(services, cache)?;
        return Ok(None);
    };
    if cluster
        .context
        .view
        .may_write(cluster.context.me, shared.id)
    {
        return Ok(Some((shared, cluster)));
    }
    let name = &cache.name;
    if let Some(why) = cluster.member.announcer.exclusion_reason() {
        return Err(Failure::new(ErrorKind::Forbidden, why));
    }
    if cluster.context.log.may_write(shared.id)
        && !cluster.context.view.is_revoked(cluster.context.me)
    {
        let message = format!(
            "this node joined its cluster just now and cannot change {name} yet: try again"
        );
        return Err(Failure::new(ErrorKind::Busy, message));
    }
    let message = format!(
        "this node may not write {name} in its cluster: an administrator allows that with {}",
        services.local.publisher.command_to_allow_writing(cache)
    );
    Err(Failure::new(ErrorKind::Forbidden, message))
}

/// Refuses to change a cache that is local only until this node, which has joined its cluster again, has the logs and
/// the cache's read key. The cluster's state would then replace the change.
fn refuse_while_returning(services: &Services, cache: &Cache) -> Result<(), Failure> {
    let (Some(left), Some(cluster)) = (cache.settings.left, services.cluster.get()) else {
        return Ok(());
    };
    let name = &cache.name;
    let certificate = cluster.context.members.effective_certificate();
    let may_read = certificate.is_some_and(|own| own.scopes.may_read(name, cache.settings.public));
    if left.cluster != cluster.id || !may_read {
        return Ok(());
    }
    let undecrypted = cluster.context.view.directory().undecrypted_caches();
    if cluster.is_joining() || undecrypted.contains(&left.cache) {
        let message = format!(
            "this node has joined its cluster again, but does not have {name} back yet: try again \
             when an administrator is connected"
        );
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    Ok(())
}
