//! Offers the paths in this machine's own Nix store (`/nix/store`) to the other members, and reads their NARs.
//!
//! A path is *offered* if members may fetch it from here. Its signatures set the scope: a public upstream's offers it
//! to all members, and a cache's to that cache's readers. This node signs a local build on request. The path's audience
//! narrows the scope.
//!
//! All of this blocks on the disk, and never writes to the Nix store.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use attic_store::{ChunkId, NarHash, PathInfo, StoreDir, StorePath, StorePathHash, TrustedKeys};
use parking_lot::{Mutex, RwLock};

use crate::api::diagnosis::PathOfferStatus;
use crate::api::sharing::{ShareState, StoreOfferStatus};
use crate::auto_push::policy::local_builds::{DeliveryRoute, queue_target};
use crate::auto_push::policy::rules::PushAction;
use crate::caches::audience::Audience;
use crate::caches::privacy::{PrivacyChecker, PrivacySnapshot};
use crate::caches::signatures::{check_required, is_signed, is_signed_by, may_show, sign};
use crate::caches::{Cache, CacheRegistry};
use crate::config::data_dir::DataDir;
use crate::config::{Config, NixStoreConfig};
use crate::nix_store::catalog::ValidPathCatalog;
use crate::nix_store::checks::{CheckLevel, CheckOutcome, CheckedPath, PathChecker};
use crate::nix_store::entry::{FullCatalogEntry, parse_store_path};
use crate::nix_store::inventory::{OfferInventory, visit_offered};
use crate::nix_store::rules::{OfferRules, OfferScope, is_withheld_by_name};
use crate::nix_store::scan::ScanState;
use crate::nix_store::shared_builds::SharedBuildFilter;
use crate::nix_store::switch::SharingSwitch;
use crate::sys::clock::unix_now;
use attic_store::nix_store_reader::{NixStoreReader, PathRegistration, QueryExtent, ValidPath};

pub(crate) mod archive;
mod build_count;
mod catalog;
pub(crate) mod checks;
pub(crate) mod daemon;
pub mod database;
pub mod dump;
mod entry;
mod file_offsets;
pub(crate) mod filter;
mod inventory;
mod missing_references;
mod refresh;
pub(crate) mod rules;
mod scan;
mod session;
mod shared_builds;
mod switch;

/// This machine's Nix store as a source of NARs and chunks. It decides which paths a cache's readers may get.
pub(crate) struct LocalNixStore {
    pub(crate) switch: SharingSwitch,
    privacy: Arc<PrivacyChecker>,
    config: NixStoreConfig,
    public_keys: TrustedKeys,
    catalog: ValidPathCatalog,
    checks: PathChecker,
    builds: SharedBuildFilter,
    inventory: RwLock<Arc<OfferInventory>>,
    /// The number of local builds in the inventory that are known to be offered.
    offered_builds: AtomicU64,
    scan: Mutex<ScanState>,
    /// The current errors. Only the fields `unreadable` and `shut_out` (the Nix daemon refuses this user) are set.
    errors: Mutex<StoreOfferStatus>,
}

impl LocalNixStore {
    pub(crate) fn new(config: &Config, privacy: Arc<PrivacyChecker>) -> Self {
        let data = DataDir::new(&config.data_dir);
        let builds = SharedBuildFilter::new(config, None);
        let config = config.nix_store.clone();
        Self {
            switch: SharingSwitch::open(data.sharing(), &config),
            privacy,
            public_keys: config.public_keys.iter().cloned().collect(),
            catalog: ValidPathCatalog::new(&config.root),
            checks: PathChecker::open(data.damaged_store_paths()),
            builds,
            inventory: RwLock::default(),
            offered_builds: AtomicU64::new(0),
            scan: Mutex::default(),
            errors: Mutex::default(),
            config,
        }
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.switch.state() == ShareState::On
    }

    /// The offered paths. The inventory is empty while sharing is off or paused.
    pub(crate) fn inventory(&self) -> Arc<OfferInventory> {
        if self.is_shared() {
            Arc::clone(&self.inventory.read())
        } else {
            Arc::default()
        }
    }

    /// The narinfo of a path, if it is offered to the readers of `cache`.
    pub(crate) fn offered(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        hash: &StorePathHash,
    ) -> Option<PathInfo> {
        self.all_offered(caches, cache, &[*hash]).pop()
    }

    pub(crate) fn all_offered(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        hashes: &[StorePathHash],
    ) -> Vec<PathInfo> {
        if hashes.is_empty() || !self.is_shared() {
            return Vec::new();
        }
        let rules = self.rules(caches);
        let privacy = self.privacy.now();
        let valid = self.catalog.find_all(hashes).unwrap_or_default();
        let offered = |details| self.offered_info(&rules, &privacy, cache, details);
        valid.iter().filter_map(offered).collect()
    }

    /// The narinfo of a path, if it is offered to the readers of `cache`. A local build gets the cache's signature.
    ///
    /// The rights of the requesting member do not matter, because it passes the path on to all readers of `cache`.
    fn offered_info(
        &self,
        rules: &OfferRules,
        privacy: &PrivacySnapshot,
        cache: &Cache,
        details: &FullCatalogEntry,
    ) -> Option<PathInfo> {
        let (path, scopes) = rules.apply(&details.entry, |hash, signers| {
            privacy.audience_by_key_names(hash, signers, || details.parse())
        })?;
        let mut scopes = scopes.into_iter();
        let scope = scopes.find(|scope| scope.covers(cache.settings.shared_as))?;
        if self.checks.is_damaged(&path) {
            return None;
        }
        let mut info = details.parse()?;
        // The rules went by the names of keys, which is fast. This second check verifies the signatures.
        if !is_for_readers(&privacy.of_path(&info), cache) {
            return None;
        }
        // Signing a local build publishes it. So an automatic push must be willing to send it, and it needs the
        // signatures that the cache requires of pushes. Without those it stays unsigned, and `may_serve` decides.
        if rules.local_builds == Some(scope)
            && rules.is_local_build(&details.entry)
            && check_required(cache, &info).is_ok()
        {
            if self.withholds_build(rules, privacy, cache, details) {
                return None;
            }
            sign(cache, &mut info);
        }
        // A public cache's retired keys do not count. The rules cannot tell them from a valid key of the same name.
        let needs_valid_key = scope != OfferScope::AllMembers && cache.settings.public;
        if needs_valid_key && !has_valid_signature(cache, &info) {
            return None;
        }
        self.may_serve(cache, &info).then_some(info)
    }

    /// Whether an automatic push would leave this build out, or an input was private or quarantined. A build that is
    /// not a package, such as a dotfile, is left out unless an offered path refers to it.
    fn withholds_build(
        &self,
        rules: &OfferRules,
        privacy: &PrivacySnapshot,
        cache: &Cache,
        build: &FullCatalogEntry,
    ) -> bool {
        let is_offered = |referrer: &FullCatalogEntry| {
            self.offered_info(rules, privacy, cache, referrer).is_some()
        };
        let (builds, catalog) = (&self.builds, &self.catalog);
        builds.is_left_out(catalog, build, is_offered)
            || builds.has_bad_input(catalog, privacy, cache, build)
    }

    /// Predicts whether an output that Nix has yet to build will reach the readers of `cache` by `route`. It evaluates
    /// a placeholder with NarSize 0 that counts as built here (`is_ultimate`). `None` if its inputs cannot be found.
    pub(crate) fn decide_unbuilt(
        &self,
        cache: &Cache,
        output: &StorePath,
        route: DeliveryRoute,
    ) -> Option<PushAction> {
        let mut info = PathInfo::new(output.clone(), NarHash::of(b""), 0);
        info.deriver = Some(self.catalog.derivation_of(output)?);
        let registration = PathRegistration {
            is_ultimate: true,
            at: None,
        };
        let privacy = self.privacy.now();
        let evaluator = self.builds.evaluator(&privacy, cache, route);
        let decision = evaluator.evaluate(&self.catalog, ValidPath { info, registration });
        Some(decision.ok()?.action)
    }

    /// Reports whether a path is offered to the readers of `cache`, and if not, why. A private one is `Excluded`.
    pub(crate) fn explain_offer(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        hash: &StorePathHash,
    ) -> PathOfferStatus {
        let Ok(Some(details)) = self.catalog.find(hash) else {
            return PathOfferStatus::Absent;
        };
        let is_excluded = || {
            let privacy = self.privacy.now();
            let signers = details.entry.key_names();
            let by_names = privacy.audience_by_key_names(hash, &signers, || details.parse());
            let by_contents = details.parse().map(|info| privacy.of_path(&info));
            let is_withheld = || {
                details.entry.built_here
                    && self.withholds_build(&self.rules(caches), &privacy, cache, &details)
            };
            let is_hidden = |audience: &Audience| !is_for_readers(audience, cache);
            is_hidden(&by_names) || by_contents.iter().any(is_hidden) || is_withheld()
        };
        if !self.is_shared() {
            PathOfferStatus::NotShared
        } else if self.offered(caches, cache, hash).is_some() {
            PathOfferStatus::Offered(details.entry.owned_key_names())
        } else if is_excluded() {
            PathOfferStatus::Excluded
        } else if self.checks.damaged().iter().any(|path| path.hash() == hash) {
            PathOfferStatus::Damaged
        } else {
            self.rules(caches).reason_not_offered(&details.entry)
        }
    }

    /// Whether a path from a Nix store is validly signed for `cache`, and consistent. Both ends of a transfer check it.
    pub(crate) fn may_serve(&self, cache: &Cache, info: &PathInfo) -> bool {
        (self.is_publicly_signed(info) || is_signed(cache, info))
            && cache.settings.store_dir == StoreDir::default()
            && may_show(cache, info)
    }

    /// Whether a signature has the name of one of `nix-store.public-keys`. This verifies nothing, and so is cheap.
    pub(crate) fn names_public_key(&self, info: &PathInfo) -> bool {
        let mut names = info.signatures.iter().map(|signature| signature.key_name());
        names.any(|name| self.config.public_keys.iter().any(|key| key.name() == name))
    }

    /// Whether one of `nix-store.public-keys` has signed the path.
    pub(crate) fn is_publicly_signed(&self, info: &PathInfo) -> bool {
        let fingerprint = info.fingerprint(&StoreDir::default());
        let keys = &self.public_keys;
        keys.verify(&fingerprint, &info.signatures).is_some()
    }

    /// Compares a path's files with `info`. It also protects the path from Nix's garbage collector for some seconds, so
    /// call it before reading each piece of the NAR.
    pub(crate) fn check(&self, info: &PathInfo, check: CheckLevel) -> CheckOutcome {
        self.catalog.protect(&info.path);
        self.checks.check(&self.catalog, info, check)
    }

    pub(crate) fn read_piece(&self, checked: &CheckedPath, number: u64) -> Option<Vec<u8>> {
        self.checks.read_piece(&self.catalog, checked, number)
    }

    /// The newest versions of the package of `path` that are offered to the readers of `cache`, newest first.
    pub(crate) fn offered_family(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        path: &StorePath,
    ) -> Vec<PathInfo> {
        let inventory = self.inventory();
        let newest: Vec<_> = inventory.family(path).take(FAMILY_LEN_MAX).collect();
        self.all_offered(caches, cache, &newest)
    }

    /// Returns a function that reads chunks by id from `path`, or else from another version of its package. Only an
    /// offered path is used: a writer of `cache` could otherwise read any file whose hash it knows.
    pub(crate) fn chunk_reader_for(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        path: &StorePath,
    ) -> Option<impl Fn(&ChunkId) -> Option<Vec<u8>> + use<>> {
        let itself = self.offered(caches, cache, path.hash());
        let info =
            itself.or_else(|| self.offered_family(caches, cache, path).into_iter().next())?;
        match (info.nar_size <= SEARCHED_LEN_MAX).then(|| self.check(&info, CheckLevel::Size))? {
            CheckOutcome::Passed(checked) => Some(move |id: &ChunkId| checked.read_chunk(id)),
            CheckOutcome::Busy | CheckOutcome::Unusable => None,
        }
    }

    /// The paths that are offered, or would be if sharing were on. `with_builds` overrides the choice to share builds.
    pub(crate) fn list_offered(
        &self,
        caches: &CacheRegistry,
        with_builds: Option<bool>,
    ) -> io::Result<BTreeSet<StorePath>> {
        let with_builds = with_builds.or(self.switch.shares_builds()) == Some(true);
        let privacy = self.privacy.now();
        let rules = self.rules_with(caches, with_builds);
        list_offered_paths(&self.catalog, &self.builds, &rules, |hash, signers| {
            privacy.audience_by_key_names(hash, signers, || self.catalog.info(hash))
        })
    }

    /// The sorted hashes of the builds that are offered to the readers of `cache` and that `is_selected` accepts.
    /// Downloads from public upstreams are left out. [`LocalNixStore::all_offered`] may still refuse some.
    pub(crate) fn find_builds(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        is_selected: impl Fn(&StorePath) -> bool,
    ) -> io::Result<Vec<StorePathHash>> {
        let inventory = self.inventory();
        let mut hashes = BTreeSet::new();
        if let Some(readers) = cache.settings.shared_as.map(OfferScope::ReadersOf)
            && inventory.sets().any(|(scope, _)| scope == readers)
        {
            let privacy = self.privacy.now();
            let audience_of = |hash: &StorePathHash, signers: &[&str]| {
                privacy.audience_by_key_names(hash, signers, || self.catalog.info(hash))
            };
            let rules = self.rules(caches);
            visit_offered(&self.catalog, &rules, audience_of, |path, _, scopes| {
                if scopes.contains(&readers) && is_selected(&path) {
                    hashes.insert(*path.hash());
                }
            })?;
        }
        Ok(hashes.into_iter().collect())
    }

    /// Refuses to share builds that this node cannot sign for a cache of the cluster.
    fn check_may_sign_builds(&self, caches: &CacheRegistry) -> Result<(), String> {
        let name = &self.config.local_builds_cache;
        match caches.find(name.as_str()) {
            None => Err(format!(
                "there is no cache {name} to sign builds: name one in nix-store.local-builds-cache"
            )),
            Some(cache) if cache.secret.is_none() => Err(format!(
                "this node may not write {name}, whose key signs builds"
            )),
            Some(_) => Ok(()),
        }
    }

    /// The cache whose readers are currently offered this machine's builds, if any.
    pub(crate) fn builds_cache(&self, caches: &CacheRegistry) -> Option<Arc<Cache>> {
        let is_offered = self.is_shared() && self.errors.lock().unreadable.is_none();
        match self.rules(caches).local_builds? {
            OfferScope::ReadersOf(id) if is_offered => caches.find_shared(&id).as_deref().cloned(),
            OfferScope::ReadersOf(_) | OfferScope::AllMembers => None,
        }
    }

    /// Whether any of these paths is not offered because its name matches `nix-store.exclude` or looks like a source.
    pub(crate) fn withholds_any(&self, paths: &[StorePath]) -> bool {
        let is_withheld = |path: &StorePath| is_withheld_by_name(&self.config, path.name());
        paths.iter().any(is_withheld)
    }

    pub(crate) fn is_valid(&self, path: &StorePath) -> bool {
        matches!(self.catalog.find(path.hash()), Ok(Some(_)))
    }

    /// The paths among these that are valid. The list is empty if the store cannot be read.
    pub(crate) fn valid_among(&self, hashes: &[StorePathHash]) -> Vec<PathInfo> {
        let valid = self.catalog.find_all(hashes).unwrap_or_default();
        valid.iter().filter_map(FullCatalogEntry::parse).collect()
    }

    /// The paths and all that they refer to. `None` unless all of them are valid.
    pub(crate) fn closure(&self, paths: &[StorePath]) -> Option<Vec<PathInfo>> {
        let roots: BTreeSet<StorePath> = paths.iter().cloned().collect();
        let closure = self
            .catalog
            .valid_paths(&roots, QueryExtent::Closure)
            .ok()?;
        let closure: Vec<PathInfo> = closure.into_iter().map(|valid| valid.info).collect();
        let valid: BTreeSet<&StorePath> = closure.iter().map(|info| &info.path).collect();
        let references = closure.iter().flat_map(|info| &info.references);
        let mut needed = paths.iter().chain(references);
        let is_complete = needed.all(|path| valid.contains(path));
        is_complete.then_some(closure)
    }

    /// Whether the machine publishes only packages, if it publishes builds at all. Blocks on the disk.
    pub(crate) fn is_packages_only(&self) -> bool {
        self.builds.is_packages_only()
    }

    pub(crate) fn status(&self, caches: &CacheRegistry) -> StoreOfferStatus {
        let errors = self.is_shared().then(|| self.errors.lock().clone());
        let offered_builds = self.offered_builds.load(Ordering::Relaxed);
        let inventory = self.inventory();
        let builds = inventory.local_builds.len() as u64;
        StoreOfferStatus {
            state: self.switch.state(),
            pause: self.switch.pause(),
            // The inventory also lists local builds that a request may find withheld. Only the confirmed ones count.
            paths: inventory.len() as u64 - builds.saturating_sub(offered_builds),
            damaged: self.checks.damaged(),
            builds: self.switch.shares_builds(),
            cannot_sign: self.check_may_sign_builds(caches).err(),
            packages_only: self.is_packages_only(),
            ..errors.unwrap_or_default()
        }
    }

    fn rules(&self, caches: &CacheRegistry) -> OfferRules {
        self.rules_with(caches, self.switch.shares_builds() == Some(true))
    }

    /// Builds the rules. They trust the names of keys, and a tenant can choose any name. So a tenant's cache is
    /// omitted, unless this machine's Nix trusts it or it signs the local builds.
    fn rules_with(&self, caches: &CacheRegistry, shares_builds: bool) -> OfferRules {
        let mut used: Vec<_> = caches.snapshot().values().cloned().collect();
        self.privacy.retain_used(&mut used);
        let name = &self.config.local_builds_cache;
        if shares_builds && used.iter().all(|cache| cache.name != *name) {
            used.extend(caches.find(name.as_str()));
        }
        let mut config = self.config.clone();
        if let Some(target) = queue_target(&self.builds.queue) {
            let patterns = target.filter.exclude.iter();
            config.exclude.extend(patterns.map(ToString::to_string));
        }
        OfferRules::new(config, shares_builds, &used, unix_now())
    }
}

/// The sharing choices that are saved in this data directory or configured. Only `state` and `builds` are set.
pub fn saved_sharing_status(data: &DataDir, config: &NixStoreConfig) -> StoreOfferStatus {
    let switch = SharingSwitch::open(data.sharing(), config);
    StoreOfferStatus {
        state: switch.state(),
        builds: switch.shares_builds(),
        ..StoreOfferStatus::default()
    }
}

/// The paths that a new node would offer. It has no caches yet, so nothing is private, and builds count as for all.
pub fn preview(
    config: &Config,
    with_builds: bool,
    packages_only: Option<bool>,
) -> io::Result<BTreeSet<StorePath>> {
    let builds = SharedBuildFilter::new(config, packages_only);
    let config = &config.nix_store;
    let mut rules = OfferRules::new(config.clone(), with_builds, [], unix_now());
    rules.local_builds = with_builds.then_some(OfferScope::AllMembers);
    list_offered_paths(
        &ValidPathCatalog::new(&config.root),
        &builds,
        &rules,
        |_, _| Audience::Everybody,
    )
}

/// Whether all readers of `cache` may see a path. A cache without a cluster-wide id (`shared_as`) needs a public path.
fn is_for_readers(audience: &Audience, cache: &Cache) -> bool {
    match cache.settings.shared_as {
        Some(id) => audience.includes(id),
        None => *audience == Audience::Everybody,
    }
}

fn has_valid_signature(cache: &Cache, info: &PathInfo) -> bool {
    is_signed_by(&TrustedKeys::new(cache.valid_keys(unix_now())), cache, info)
}

/// Lists the paths that `rules` offer, without the local builds that an automatic push would leave out.
fn list_offered_paths(
    catalog: &ValidPathCatalog,
    builds: &SharedBuildFilter,
    rules: &OfferRules,
    audience_of: impl FnMut(&StorePathHash, &[&str]) -> Audience,
) -> io::Result<BTreeSet<StorePath>> {
    let mut paths = BTreeSet::new();
    visit_offered(catalog, rules, audience_of, |path, _, _| {
        paths.insert(path);
    })?;
    if rules.local_builds.is_none() {
        return Ok(paths);
    }
    let is_listed = |other: &FullCatalogEntry| {
        parse_store_path(&other.entry.path).is_some_and(|path| paths.contains(&path))
    };
    let mut left_out = BTreeSet::new();
    for path in &paths {
        if let Some(build) = catalog.find(path.hash())?
            && rules.is_local_build(&build.entry)
            && builds.is_left_out(catalog, &build, is_listed)
        {
            left_out.insert(path.clone());
        }
    }
    Ok(&paths - &left_out)
}

/// The largest NAR that is searched for chunks or used as a delta base. A client waits while it is cut into chunks.
pub(crate) const SEARCHED_LEN_MAX: u64 = 1 << 30;
/// At most this many paths of a family are tried as a source of chunks or as a delta base.
const FAMILY_LEN_MAX: usize = 4;
