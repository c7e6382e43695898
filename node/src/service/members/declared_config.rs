//! Applies what the configuration declares: a cluster to join, and caches to create or update. It destroys nothing.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use attic_store::SecretKey;

use crate::api::{CachePatch, RetentionPeriod};
use crate::auth::Caller;
use crate::caches::CacheError;
use crate::config::CacheConfig;
use crate::config::pasted_secrets;
use crate::local_node::LocalNode;
use crate::service::Services;
use crate::service::caches::manage::{create_cache, patch_cache, replace_key};
use crate::service::cluster::join_state::JoinState;
use crate::service::cluster::ticket_file::{has_unused_ticket, read_ticket};
use crate::service::errors::ticket_failure;
use crate::service::members::joining::enter_or_wait;
use crate::sys::file::{FileSecrecy, read_secret, replace_file};
use crate::sys::log::chain;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// A worker that retries until everything is applied, since a member or a secret may appear after this node starts.
pub(crate) struct ConfigApplier(pub(crate) Arc<Services>);

impl Worker for ConfigApplier {
    type Error = !;

    fn name(&self) -> &'static str {
        "configuration"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        Ok(if self.apply().await {
            UNTIL_WOKEN
        } else {
            RETRY_INTERVAL
        })
    }

    /// Wakes the worker when a running join completes, since the caches are applied only after that.
    async fn woken(&mut self) {
        let Some(cluster) = self.0.cluster.get().filter(|cluster| cluster.is_joining()) else {
            return std::future::pending().await;
        };
        let mut states = cluster.join_state.subscribe();
        let _ = states.wait_for(JoinState::is_complete).await;
    }
}

impl ConfigApplier {
    /// Makes one attempt, and returns whether everything is applied. If not, the node's status shows the causes.
    pub(crate) async fn apply(&self) -> bool {
        let services = &self.0;
        let closed = services.blocking(|services| make_declared_caches_private(&services.local));
        if let Err(error) = closed.await {
            tracing::error!(cause = chain(&error), "make a declared cache private");
        }
        let is_joining = || {
            let cluster = services.cluster.get();
            cluster.is_some_and(|cluster| cluster.is_joining())
        };
        let faults = match self.join_once().await {
            // No caches are created before the join, because they would take the names of the cluster's.
            Err(cause) => ticket_faults(&cause),
            Ok(()) if is_joining() => {
                services.membership.unapplied.lock().clear();
                return false;
            }
            Ok(()) => services.blocking(|services| apply_caches(services)).await,
        };
        let is_applied = faults.is_empty();
        self.report_faults(faults);
        is_applied
    }

    fn report_faults(&self, faults: Vec<String>) {
        let mut known = self.0.membership.unapplied.lock();
        for cause in faults.iter().filter(|cause| !known.contains(cause)) {
            tracing::warn!(cause, "the configuration is not applied in full");
        }
        *known = faults;
    }

    /// Joins with the configured ticket. Its hash is saved, so the node does not rejoin after `leave`.
    async fn join_once(&self) -> Result<(), String> {
        let services = &self.0;
        let hash_file = self.0.local.data.used_ticket();
        let Some(file) = &services.local.config.cluster.ticket_file else {
            return Ok(());
        };
        let is_member = services.cluster.get().is_some();
        let ticket = match read_ticket(file) {
            Err(_) if is_member => return Ok(()),
            ticket => ticket?,
        };
        let hash = blake3::hash(ticket.as_bytes()).to_hex();
        if !has_unused_ticket(&services.local) {
            return Ok(());
        }
        if !is_member {
            let ticket = ticket
                .parse()
                .map_err(|error| ticket_failure(error).message)?;
            let report = |cause: &str| self.report_faults(ticket_faults(cause));
            let entered = enter_or_wait(services, &ticket, false, report)
                .await
                .map_err(|failure| failure.message)?;
            tracing::info!(
                cluster = entered.cluster.name,
                "joined with mesh.ticket-file"
            );
        }
        services
            .blocking(move |_| replace_file(&hash_file, &hash, FileSecrecy::Public))
            .await
            .map_err(|error| chain(&error))
    }
}

/// Makes the caches private that are declared private, even if the rest cannot be applied yet. A shared cache
/// keeps the cluster's setting. Blocks on the disk.
pub(crate) fn make_declared_caches_private(local: &LocalNode) -> Result<(), CacheError> {
    let private = CachePatch {
        public: Some(false),
        ..CachePatch::default()
    };
    for declared in &local.config.caches {
        if declared.public == Some(false)
            && let Some(cache) = local.caches.find(declared.name.as_str())
            && cache.settings.public
            && cache.settings.shared_as.is_none()
        {
            local.caches.patch(&declared.name, &private, &local.store)?;
        }
    }
    Ok(())
}

fn ticket_faults(cause: &str) -> Vec<String> {
    vec![format!("mesh.ticket-file: {cause}")]
}

/// Applies each declared cache, and returns a message for each one that fails.
fn apply_caches(services: &Services) -> Vec<String> {
    let apply = |cache: &CacheConfig| {
        let cause = apply_cache(services, cache).err()?;
        Some(format!("cache {}: {}", cache.name, cause))
    };
    let caches = &services.local.config.caches;
    caches.iter().filter_map(apply).collect()
}

/// Changes only what differs, so members that may not configure a cache can have the same `[[cache]]` table.
fn apply_cache(services: &Services, declared: &CacheConfig) -> Result<(), String> {
    let secret = || declared.key_file.as_deref().map(read_key).transpose();
    let mut patch = CachePatch {
        public: declared.public,
        shared: declared.shared,
        priority: declared.priority,
        retention_period: declared
            .retention_period
            .map(|period| RetentionPeriod::Period(period.as_secs())),
        quota: declared.quota,
        ..CachePatch::default()
    };
    let Some(cache) = services.local.caches.find(declared.name.as_str()) else {
        return create_cache(services, &Caller::Admin, &declared.name, patch, secret()?)
            .map(drop)
            .map_err(|failure| failure.message);
    };
    let now = cache.view();
    patch.public.take_if(|public| *public == now.public);
    patch.shared.take_if(|shared| *shared == now.shared);
    patch.priority.take_if(|priority| *priority == now.priority);
    patch
        .retention_period
        .take_if(|period| *period == now.retention_period);
    // In a patch, a quota of 0 means no limit.
    let current_quota = now.quota.unwrap_or(0);
    patch.quota.take_if(|quota| *quota == current_quota);
    if patch != CachePatch::default() {
        patch_cache(services, &declared.name, &patch).map_err(|failure| failure.message)?;
    }
    // A declared key that is among the old keys was rotated away on purpose, and is not installed again.
    if let Some(secret) =
        secret()?.filter(|secret| !cache.own_keys.keys().contains(&secret.public()))
    {
        replace_key(services, &declared.name, Some(secret), None)
            .map_err(|failure| format!("key-file: {}", failure.message))?;
    }
    Ok(())
}

fn read_key(file: &Path) -> Result<SecretKey, String> {
    let text = read_secret(file).map_err(|error| chain(&error))?;
    pasted_secrets::secret_key(&text).map_err(|error| format!("{}: {error}", file.display()))
}

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
