//! `import attic`: imports the caches of an attic server, with their keys, settings and paths.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_node_core::config::keys::NIXOS_KEY;
use attic_store::signature::PublicKey;
use tokio::task::spawn_blocking;

use crate::args::import::ImportAtticArgs;
use crate::client::ClientError;
use crate::commands::import::target::Target;
use crate::commands::import::{Destination, Import};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::import::attic::{Attic, AtticCache, Storage};

/// Imports each cache in turn. Failing to create one cache does not affect the others.
pub(super) async fn run(context: &Context, args: ImportAtticArgs) -> Result<()> {
    let mut import = Import::new(context, args.how)?;
    let open = move || -> Result<_> {
        let attic = Attic::open(&args.database, Storage::open(&args.storage)?)?;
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
    let mut wanted = args.caches.iter();
    if let Some(absent) = wanted.find(|wanted| !names.contains(wanted.as_str())) {
        let names = Vec::from_iter(names).join(", ");
        let message = format!("attic has no cache {absent}; it has: {names}");
        return Err(CliError::Usage(message));
    }
    let is_wanted = |name: &str| {
        args.caches.is_empty() || args.caches.iter().any(|wanted| wanted.as_str() == name)
    };
    for (name, reason) in unusable.iter().filter(|(name, _)| is_wanted(name)) {
        import.unusable(&format!("cache {name}"), reason);
    }
    let known = known_keys(&caches);
    for cache in caches {
        if is_wanted(cache.name.as_str()) {
            import.attic_cache(&attic, cache, &known).await?;
        }
    }
    import.report.conclude()
}

/// Keys that attic's upstream key names may refer to: the key of cache.nixos.org and the keys of
/// attic's own caches.
fn known_keys(caches: &[AtticCache]) -> Vec<PublicKey> {
    let nixos = NIXOS_KEY.parse().ok();
    let own = caches.iter().map(|cache| cache.key.public());
    nixos.into_iter().chain(own).collect()
}

impl Import<'_> {
    async fn attic_cache(
        &mut self,
        attic: &Arc<Attic>,
        cache: AtticCache,
        known: &[PublicKey],
    ) -> Result<()> {
        let target = match self.prepare(&cache, known).await {
            // These errors affect only this cache.
            Err(error @ CliError::Client(ClientError::Refused { .. }))
            | Err(error @ CliError::Incomplete(_)) => {
                self.unusable(&format!("cache {}", cache.name), &chain(&error));
                return Ok(());
            }
            target => target?,
        };
        let cache = Arc::new(cache);
        let source = Arc::clone(attic);
        let of = Arc::clone(&cache);
        let objects = spawn_blocking(move || source.objects(&of)).await??;
        self.announce(&cache.name, target.word(), objects.len() as u64)?;
        let destination = Destination {
            cache: cache.name.clone(),
            exists: target != Target::New || !self.how.dry_run,
            // A public cache gets only paths that were public in attic.
            may_disclose: false,
            store_dir: cache.store_dir.clone(),
            nars: attic.clone(),
        };
        for group in objects.chunks(GROUP_LEN) {
            let source = Arc::clone(attic);
            let of = Arc::clone(&cache);
            let group = group.to_vec();
            let (found, nars) = spawn_blocking(move || source.paths(&of, &group)).await??;
            self.paths(&destination, found).await?;
            if !self.how.dry_run {
                self.client.note_attic_nars(&cache.name, &nars).await?;
            }
        }
        Ok(())
    }
}

/// The number of paths that are in memory at once, and are checked against the node in one request.
const GROUP_LEN: usize = 8192;
