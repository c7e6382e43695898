//! `import attic`

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_node_core::api::ErrorKind;
use attic_node_core::api::{CacheCreate, CacheView, KeyImport};
use attic_node_core::config::keys::NIXOS_KEY;
use attic_store::signature::PublicKey;
use tokio::task::spawn_blocking;

use crate::args::import::ImportAtticArgs;
use crate::client::ClientError;
use crate::commands::import::{Destination, Import};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::import::attic::{Attic, AtticCache, Storage};
use crate::push::private::PrivatePaths;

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
    import.conclude()
}

/// Keys that attic's upstream key names may refer to: the key of cache.nixos.org and the keys of
/// attic's own caches.
fn known_keys(caches: &[AtticCache]) -> Vec<PublicKey> {
    let nixos = NIXOS_KEY.parse().ok();
    let own = caches.iter().map(|cache| cache.key.public());
    nixos.into_iter().chain(own).collect()
}

/// State of the node's cache that an attic cache is imported into.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// Missing; will be created.
    New,
    /// Exists but has no paths; receives attic's key and settings.
    Empty,
    /// Exists; keeps its key and settings.
    Existing,
}

impl Target {
    fn word(self) -> &'static str {
        match self {
            Target::New => "new",
            Target::Empty => "empty so far",
            Target::Existing => "there",
        }
    }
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
            private: PrivatePaths::Ignore,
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

    /// Ensures that the cache exists, with attic's key and settings unless it is already in use.
    async fn prepare(&self, cache: &AtticCache, known: &[PublicKey]) -> Result<Target> {
        let name = &cache.name;
        let target = match self.client.cache(name).await {
            Err(error) if error.is(ErrorKind::NoSuchCache) => Target::New,
            view => self.choose_target(cache, &view?).await?,
        };
        if self.how.dry_run || target == Target::Existing {
            return Ok(target);
        }
        let settings = cache.settings(known);
        let names = settings.upstream_key_names.clone().unwrap_or_default();
        let key = KeyImport {
            secret_key: cache.key.to_text(),
            keep_old_seconds: None,
        };
        if target == Target::New {
            let create = CacheCreate {
                name: name.clone(),
                settings,
                key: Some(key),
            };
            if let Some(why) = self.client.create_cache(&create).await?.unshared_because {
                self.ui.warn(format_args!(
                    "cache {name} is on this node only, because {why}"
                ));
            }
        } else {
            self.client.patch_cache(name, &settings).await?;
            self.client.import_key(name, &key).await?;
        }
        if !names.is_empty() {
            self.ui.warn(format_args!(
                "attic knows only the names of upstream keys, so signatures cannot be checked: pushes to {name} leave out all \
                 paths with a signature by {}; `cache configure {name} --skip-signed-by KEY` sets a whole key",
                names.join(" or "),
            ));
        }
        Ok(target)
    }

    /// Classifies the node's existing cache of the same name.
    ///
    /// **Errors**: [`CliError::Incomplete`] if attic's signatures would be refused there.
    async fn choose_target(&self, cache: &AtticCache, view: &CacheView) -> Result<Target> {
        let ours = cache.key.public().to_string();
        if view.public_key == ours {
            return Ok(Target::Existing);
        }
        let page = self.client.paths(&cache.name, "?limit=1").await?;
        if page.paths.is_empty() {
            return Ok(Target::Empty);
        }
        let name = format!("{}:", cache.key.name());
        let mut keys = view.old_public_keys.iter().chain([&view.public_key]);
        if keys.any(|key| key.starts_with(&name) && *key != ours) {
            return Err(CliError::Incomplete(OTHER_KEY.to_owned()));
        }
        if !view.old_public_keys.contains(&ours) {
            self.ui.warn(format_args!(
                "cache {} has paths here and a key of its own: imported paths also carry attic's \
                 signature, but paths pushed later will not",
                cache.name
            ));
        }
        Ok(Target::Existing)
    }
}

/// Paths held in memory at once and checked against the node in one request.
const GROUP_LEN: usize = 8192;
const OTHER_KEY: &str = "the node's cache of this name has paths, and another key of the same name";
