//! `import attic`: imports the caches of an attic server, with their keys, settings and paths.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_node_core::config::keys::NIXOS_KEY;
use attic_store::signature::PublicKey;
use tokio::task::spawn_blocking;

use crate::args::import::ImportAtticArgs;
use crate::client::ClientError;
use crate::commands::import::target::TargetCacheState;
use crate::commands::import::{CacheImportJob, ImportRun};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::import::attic::{AtticCache, AtticSource, AtticStorage};

/// Imports each cache in turn. Failing to create one cache does not affect the others.
pub(super) async fn run(context: &Context, args: ImportAtticArgs) -> Result<()> {
    let mut import = ImportRun::new(context, args.options)?;
    let open = move || -> Result<_> {
        let attic = AtticSource::open(&args.database, AtticStorage::open(&args.storage)?)?;
        let (caches, unusable) = attic.caches()?;
        Ok((Arc::new(attic), caches, unusable))
    };
    let (attic, caches, unusable) = spawn_blocking(open).await??;
    let names: BTreeSet<String> = caches
        .iter()
        .map(|cache| cache.name.as_str())
        .chain(unusable.iter().map(|(name, _)| name.as_str()))
        .map(str::to_owned)
        .collect();
    let mut requested = args.caches.iter();
    if let Some(absent) = requested.find(|requested| !names.contains(requested.as_str())) {
        let names = Vec::from_iter(names).join(", ");
        let message = format!("attic has no cache {absent}; it has: {names}");
        return Err(CliError::Usage(message));
    }
    let is_requested = |name: &str| {
        args.caches.is_empty() || args.caches.iter().any(|cache| cache.as_str() == name)
    };
    for (name, reason) in unusable.iter().filter(|(name, _)| is_requested(name)) {
        import.record_unusable(&format!("cache {name}"), reason);
    }
    let known = known_keys(&caches);
    for cache in caches {
        if is_requested(cache.name.as_str()) {
            import.import_attic_cache(&attic, cache, &known).await?;
        }
    }
    import.report.finish()
}

/// attic knows upstream keys only by name. Returns the keys that these may be: cache.nixos.org's and attic's own.
fn known_keys(caches: &[AtticCache]) -> Vec<PublicKey> {
    let nixos = NIXOS_KEY.parse().ok();
    let own = caches.iter().map(|cache| cache.key.public());
    nixos.into_iter().chain(own).collect()
}

impl ImportRun<'_> {
    async fn import_attic_cache(
        &mut self,
        attic: &Arc<AtticSource>,
        cache: AtticCache,
        known: &[PublicKey],
    ) -> Result<()> {
        let target = match self.prepare(&cache, known).await {
            // These errors affect only this cache.
            Err(error @ CliError::Client(ClientError::Refused { .. }))
            | Err(error @ CliError::Incomplete(_)) => {
                self.record_unusable(&format!("cache {}", cache.name), &chain(&error));
                return Ok(());
            }
            target => target?,
        };
        let cache = Arc::new(cache);
        let source = Arc::clone(attic);
        let attic_cache = Arc::clone(&cache);
        let objects = spawn_blocking(move || source.objects(&attic_cache)).await??;
        self.begin_cache(&cache.name, target.label(), objects.len() as u64)?;
        let destination = CacheImportJob {
            cache: cache.name.clone(),
            exists: target != TargetCacheState::New || !self.options.dry_run,
            // A public cache gets only paths that were public in attic.
            may_disclose: false,
            store_dir: cache.store_dir.clone(),
            nars: attic.clone(),
        };
        for group in objects.chunks(GROUP_LEN) {
            let source = Arc::clone(attic);
            let attic_cache = Arc::clone(&cache);
            let group = group.to_vec();
            let read = move || source.paths(&attic_cache, &group);
            let (found, nars) = spawn_blocking(read).await??;
            self.import_paths(&destination, found).await?;
            if !self.options.dry_run {
                // attic's clients remember each NAR's URL and compression, so the node must go on serving that form.
                self.client.record_attic_nars(&cache.name, &nars).await?;
            }
        }
        Ok(())
    }
}

/// The number of paths that are in memory at once, and are checked against the node in one request.
const GROUP_LEN: usize = 8192;
