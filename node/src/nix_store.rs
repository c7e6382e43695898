//! Offers the paths in this machine's own Nix store (`/nix/store`) to the other members, and reads their NARs.
//!
//! `catalog` lists the valid paths, `rules` chooses those to offer, and `inventory` encodes them as compact filters for
//! the other members. Before a path is read, `checks` compares its files with Nix's record of it. All of this blocks on
//! the disk, and never writes to the Nix store.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use attic_store::{ChunkId, NarHash, PathInfo, StoreDir, StorePath, StorePathHash, TrustedKeys};
use parking_lot::{Mutex, RwLock};

use crate::api::diagnosis::PathOfferStatus;
use crate::api::sharing::{OwnStoreStatus, ShareState};
use crate::caches::audience::Audience;
use crate::caches::privacy::{PrivacyChecker, PrivacySnapshot};
use crate::caches::signatures::{check_required, is_signed, may_show, sign};
use crate::caches::{Cache, CacheRegistry};
use crate::config::{Config, NixStoreConfig};
use crate::data_dir::DataDir;
use crate::nix_store::catalog::Catalog;
use crate::nix_store::checked::{Check, Checked, Checks, Outcome};
use crate::nix_store::entry::{Details, store_path};
use crate::nix_store::holds::local_builds::{LocalJudge, Outlet};
use crate::nix_store::holds::rules::Verdict;
use crate::nix_store::input_store::{InputStore, Registration, ValidPath};
use crate::nix_store::inventory::{Inventory, each_offered};
use crate::nix_store::rules::{Rules, Scope, withholds};
use crate::nix_store::scan::Scan;
use crate::nix_store::shared_builds::SharedBuilds;
use crate::nix_store::switch::Switch;
use crate::sys::clock::unix_now;

pub(crate) mod archive;
mod build_count;
mod catalog;
pub(crate) mod checked;
pub(crate) mod daemon;
pub mod database;
pub mod derivation;
pub mod dump;
mod entry;
mod file_places;
pub(crate) mod filter;
mod gaps;
pub mod holds;
pub mod input_store;
mod inventory;
mod refresh;
pub(crate) mod rules;
mod scan;
mod session;
mod shared_builds;
mod switch;

/// This machine's Nix store as a source of NARs and chunks. It decides which paths a cache's readers may get.
pub(crate) struct NixStore {
    pub(crate) switch: Switch,
    privacy: Arc<PrivacyChecker>,
    config: NixStoreConfig,
    public_keys: TrustedKeys,
    catalog: Catalog,
    checks: Checks,
    builds: SharedBuilds,
    inventory: RwLock<Arc<Inventory>>,
    /// The number of local builds in the inventory that are known to be offered.
    offered_builds: AtomicU64,
    scan: Mutex<Scan>,
    /// The current errors. Only the fields `unreadable` and `shut_out` are set.
    errors: Mutex<OwnStoreStatus>,
}

impl NixStore {
    pub(crate) fn new(config: &Config, privacy: Arc<PrivacyChecker>) -> NixStore {
        let data = DataDir::new(&config.data_dir);
        let config = config.nix_store.clone();
        NixStore {
            switch: Switch::open(data.sharing(), &config),
            privacy,
            public_keys: config.public_keys.iter().cloned().collect(),
            catalog: Catalog::new(&config.root),
            checks: Checks::open(data.damaged_store_paths()),
            builds: SharedBuilds::new(&data),
            inventory: RwLock::default(),
            offered_builds: AtomicU64::new(0),
            scan: Mutex::default(),
            errors: Mutex::default(),
            config,
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.switch.state() == ShareState::On
    }

    /// The offered paths. The inventory is empty unless the store is shared now.
    pub(crate) fn inventory(&self) -> Arc<Inventory> {
        if self.is_on() {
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

    /// The narinfos of those paths that are offered to the readers of `cache`.
    pub(crate) fn all_offered(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        hashes: &[StorePathHash],
    ) -> Vec<PathInfo> {
        if hashes.is_empty() || !self.is_on() {
            return Vec::new();
        }
        let rules = self.rules(caches);
        let knowledge = self.privacy.now();
        let _search = self.catalog.search();
        let valid = self.catalog.find_all(hashes).unwrap_or_default();
        valid
            .iter()
            .filter_map(|details| self.offer(&rules, &knowledge, cache, details))
            .collect()
    }

    /// The narinfo of a path, if it is offered to the readers of `cache`. A local build gets the cache's signature.
    ///
    /// The rights of the requesting member do not matter, because it passes the path on to all readers of `cache`.
    fn offer(
        &self,
        rules: &Rules,
        knowledge: &PrivacySnapshot,
        cache: &Cache,
        details: &Details,
    ) -> Option<PathInfo> {
        let (path, scopes) = rules.apply(&details.entry, |hash, signers| {
            knowledge.audience_by_key_names(hash, signers, || details.parse())
        })?;
        let mut scopes = scopes.into_iter();
        let scope = scopes.find(|scope| scope.covers(cache.settings.shared_as))?;
        if self.checks.is_damaged(&path) {
            return None;
        }
        let mut info = details.parse()?;
        if !is_for_readers(&knowledge.of_path(&info), cache) {
            return None;
        }
        if rules.local_builds == Some(scope)
            && rules.is_local_build(&details.entry)
            && check_required(cache, &info).is_ok()
        {
            if self.holds_back(rules, knowledge, cache, details) {
                return None;
            }
            sign(cache, &mut info);
        }
        // The rules compare only key names, and a retired key may have the same name as a valid one.
        if scope != Scope::AllMembers && cache.settings.public && !has_valid_signature(cache, &info)
        {
            return None;
        }
        self.trusts(cache, &info).then_some(info)
    }

    fn holds_back(
        &self,
        rules: &Rules,
        knowledge: &PrivacySnapshot,
        cache: &Cache,
        build: &Details,
    ) -> bool {
        let is_offered =
            |referrer: &Details| self.offer(rules, knowledge, cache, referrer).is_some();
        self.builds.is_left_out(&self.catalog, build, is_offered)
            || self
                .builds
                .has_bad_input(&self.catalog, knowledge, cache, build)
    }

    /// Applies the push policy to an output that Nix has yet to build. `None` if its inputs cannot be found.
    pub(crate) fn judge_unbuilt(
        &self,
        cache: &Cache,
        output: &StorePath,
        outlet: Outlet,
    ) -> Option<Verdict> {
        let _search = self.catalog.search();
        let mut info = PathInfo::new(output.clone(), NarHash::of(b""), 0);
        info.deriver = Some(self.catalog.derivation_of(output)?);
        let registration = Registration {
            is_ultimate: true,
            at: None,
        };
        let judge = LocalJudge {
            knowledge: &self.privacy.now(),
            queue: &self.builds.queue,
            cache,
            outlet,
        };
        let decision = judge.judge(&self.catalog, ValidPath { info, registration });
        Some(decision.ok()?.verdict)
    }

    /// Reports whether a path is offered to the readers of `cache`, and if not, why.
    pub(crate) fn explain(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        hash: &StorePathHash,
    ) -> PathOfferStatus {
        let _search = self.catalog.search();
        let Ok(Some(details)) = self.catalog.find(hash) else {
            return PathOfferStatus::Absent;
        };
        let is_private = || {
            let knowledge = self.privacy.now();
            let signers = details.entry.signer_names();
            let by_names = knowledge.audience_by_key_names(hash, &signers, || details.parse());
            let by_contents = details.parse().map(|info| knowledge.of_path(&info));
            let is_held_back = || {
                details.entry.built_here
                    && self.holds_back(&self.rules(caches), &knowledge, cache, &details)
            };
            [by_names]
                .iter()
                .chain(&by_contents)
                .any(|audience| !is_for_readers(audience, cache))
                || is_held_back()
        };
        if !self.is_on() {
            PathOfferStatus::NotShared
        } else if self.offered(caches, cache, hash).is_some() {
            PathOfferStatus::Offered(details.entry.signers())
        } else if is_private() {
            PathOfferStatus::Excluded
        } else if self.checks.damaged().iter().any(|path| path.hash() == hash) {
            PathOfferStatus::Damaged
        } else {
            self.rules(caches).reason(&details.entry)
        }
    }

    /// Whether `cache` may serve a path from a Nix store. Both ends of a transfer check this.
    pub(crate) fn trusts(&self, cache: &Cache, info: &PathInfo) -> bool {
        (self.is_publicly_signed(info) || is_signed(cache, info))
            && cache.settings.store_dir == StoreDir::default()
            && may_show(cache, info)
    }

    /// Whether one of `nix-store.public-keys` has signed the path.
    pub(crate) fn is_publicly_signed(&self, info: &PathInfo) -> bool {
        let fingerprint = info.fingerprint(&StoreDir::default());
        self.public_keys
            .verify(&fingerprint, &info.signatures)
            .is_some()
    }

    /// Compares a path's files with `info`. It also protects the path from Nix's garbage collector for some seconds, so
    /// call it for each piece.
    pub(crate) fn check(&self, info: &PathInfo, check: Check) -> Outcome {
        self.catalog.protect(&info.path);
        self.checks.check(&self.catalog, info, check)
    }

    pub(crate) fn piece(&self, checked: &Checked, number: u64) -> Option<Vec<u8>> {
        self.checks.piece(&self.catalog, checked, number)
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
    pub(crate) fn chunks_like(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        path: &StorePath,
    ) -> Option<impl Fn(&ChunkId) -> Option<Vec<u8>> + use<>> {
        let itself = self.offered(caches, cache, path.hash());
        let info =
            itself.or_else(|| self.offered_family(caches, cache, path).into_iter().next())?;
        match (info.nar_size <= SEARCHED_LEN_MAX).then(|| self.check(&info, Check::Size))? {
            Outcome::Good(checked) => Some(move |id: &ChunkId| checked.chunk(id)),
            Outcome::Later | Outcome::Unusable => None,
        }
    }

    /// The paths that are offered, or would be if sharing were on. `with_builds` overrides the choice to share builds.
    pub(crate) fn list(
        &self,
        caches: &CacheRegistry,
        with_builds: Option<bool>,
    ) -> io::Result<BTreeSet<StorePath>> {
        let with_builds = with_builds.or(self.switch.builds()) == Some(true);
        let knowledge = self.privacy.now();
        let rules = self.rules_with(caches, with_builds);
        list(&self.catalog, &self.builds, &rules, |hash, signers| {
            knowledge.audience_by_key_names(hash, signers, || self.catalog.info(hash))
        })
    }

    /// The sorted hashes of the builds that are offered to the readers of `cache` and that `is_selected` accepts.
    /// Downloads from public upstreams are left out. [`LocalNixStore::all_offered`] may still refuse some.
    pub(crate) fn find_builds(
        &self,
        caches: &CacheRegistry,
        cache: &Cache,
        wanted: impl Fn(&StorePath) -> bool,
    ) -> io::Result<Vec<StorePathHash>> {
        let inventory = self.inventory();
        let mut hashes = BTreeSet::new();
        if let Some(readers) = cache.settings.shared_as.map(Scope::ReadersOf)
            && inventory.sets().any(|(scope, _)| scope == readers)
        {
            let knowledge = self.privacy.now();
            let audience_of = |hash: &StorePathHash, signers: &[&str]| {
                knowledge.audience_by_key_names(hash, signers, || self.catalog.info(hash))
            };
            each_offered(
                &self.catalog,
                &self.rules(caches),
                audience_of,
                |path, _, scopes| {
                    if scopes.contains(&readers) && wanted(&path) {
                        hashes.insert(*path.hash());
                    }
                },
            )?;
        }
        Ok(hashes.into_iter().collect())
    }

    /// Refuses to share builds that this node cannot sign for a cache of the cluster.
    fn check_builds(&self, caches: &CacheRegistry) -> Result<(), String> {
        let name = &self.config.local_builds_cache;
        match caches.find(name.as_str()) {
            None => Err(format!(
                "there is no cache {name} to sign builds: name one in nix-store.local-builds-cache"
            )),
            Some(cache) if cache.secret.is_none() => Err(format!(
                "this node may not write {name}, whose key signs builds: an administrator allows that with `sudo attic-node member set NODE --write {name}`"
            )),
            Some(_) => Ok(()),
        }
    }

    /// The cache whose readers are currently offered this machine's builds, if any.
    pub(crate) fn builds_cache(&self, caches: &CacheRegistry) -> Option<Arc<Cache>> {
        let is_offered = self.is_on() && self.errors.lock().unreadable.is_none();
        let scope = self.rules(caches).local_builds?;
        if !is_offered {
            return None;
        }
        match scope {
            Scope::ReadersOf(cache) => caches.find_shared(&cache).as_deref().cloned(),
            Scope::AllMembers => None,
        }
    }

    /// Whether any of these paths is withheld because of its name.
    pub(crate) fn withholds(&self, paths: &[StorePath]) -> bool {
        paths
            .iter()
            .any(|path| withholds(&self.config, path.name()))
    }

    pub(crate) fn is_valid(&self, path: &StorePath) -> bool {
        matches!(self.catalog.find(path.hash()), Ok(Some(_)))
    }

    /// The paths among these that are valid. The list is empty if the store cannot be read.
    pub(crate) fn valid_among(&self, hashes: &[StorePathHash]) -> Vec<PathInfo> {
        let valid = self.catalog.find_all(hashes).unwrap_or_default();
        valid.iter().filter_map(Details::parse).collect()
    }

    /// The paths and all that they refer to. `None` unless all of them are valid.
    pub(crate) fn closure(&self, paths: &[StorePath]) -> Option<Vec<PathInfo>> {
        let closure = self
            .catalog
            .closure(&paths.iter().cloned().collect())
            .ok()?;
        let closure: Vec<PathInfo> = closure.into_iter().map(|valid| valid.info).collect();
        let valid: BTreeSet<&StorePath> = closure.iter().map(|info| &info.path).collect();
        let references = closure.iter().flat_map(|info| &info.references);
        let is_whole = paths
            .iter()
            .chain(references)
            .all(|path| valid.contains(path));
        is_whole.then_some(closure)
    }

    pub(crate) fn status(&self, caches: &CacheRegistry) -> OwnStoreStatus {
        let errors = self.is_on().then(|| self.errors.lock().clone());
        let offered_builds = self.offered_builds.load(Ordering::Relaxed);
        let inventory = self.inventory();
        let builds = inventory.local_builds.len() as u64;
        OwnStoreStatus {
            state: self.switch.state(),
            pause: self.switch.pause(),
            paths: inventory.len() as u64 - builds.saturating_sub(offered_builds),
            damaged: self.checks.damaged(),
            builds: self.switch.builds(),
            cannot_sign: self.check_builds(caches).err(),
            ..errors.unwrap_or_default()
        }
    }

    fn rules(&self, caches: &CacheRegistry) -> Rules {
        self.rules_with(caches, self.switch.builds() == Some(true))
    }

    /// Builds the rules from the caches in use. Others are omitted: the rules trust key names, which a tenant chooses.
    fn rules_with(&self, caches: &CacheRegistry, shares_builds: bool) -> Rules {
        let mut used: Vec<_> = caches.snapshot().values().cloned().collect();
        self.privacy.retain_used(&mut used);
        let name = &self.config.local_builds_cache;
        if shares_builds && used.iter().all(|cache| cache.name != *name) {
            used.extend(caches.find(name.as_str()));
        }
        Rules::new(&self.config, shares_builds, &used, unix_now())
    }
}

/// The sharing choices that are saved in this data directory or configured. Only `state` and `builds` are set.
pub fn saved_offer(data: &DataDir, config: &NixStoreConfig) -> OwnStoreStatus {
    let switch = Switch::open(data.sharing(), config);
    OwnStoreStatus {
        state: switch.state(),
        builds: switch.builds(),
        ..OwnStoreStatus::default()
    }
}

/// The paths that a new node would offer. A running one adds those that its caches have signed.
pub fn preview(config: &Config, with_builds: bool) -> io::Result<BTreeSet<StorePath>> {
    let builds = SharedBuilds::new(&DataDir::new(&config.data_dir));
    let config = &config.nix_store;
    let mut rules = Rules::new(config, with_builds, [], unix_now());
    rules.local_builds = with_builds.then_some(Scope::AllMembers);
    list(&Catalog::new(&config.root), &builds, &rules, |_, _| {
        Audience::Everybody
    })
}

/// Whether the readers of `cache` are within `audience`. A cache outside the cluster gets only public paths.
fn is_for_readers(audience: &Audience, cache: &Cache) -> bool {
    match cache.settings.shared_as {
        Some(id) => audience.includes(id),
        None => *audience == Audience::Everybody,
    }
}

fn has_valid_signature(cache: &Cache, info: &PathInfo) -> bool {
    let keys = TrustedKeys::new(cache.valid_keys(unix_now()));
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    keys.verify(&fingerprint, &info.signatures).is_some()
}

fn list(
    catalog: &Catalog,
    builds: &SharedBuilds,
    rules: &Rules,
    audience_of: impl FnMut(&StorePathHash, &[&str]) -> Audience,
) -> io::Result<BTreeSet<StorePath>> {
    let mut paths = BTreeSet::new();
    each_offered(catalog, rules, audience_of, |path, _, _| {
        paths.insert(path);
    })?;
    if rules.local_builds.is_none() {
        return Ok(paths);
    }
    let _search = catalog.search();
    let is_listed =
        |other: &Details| store_path(&other.entry.path).is_some_and(|path| paths.contains(&path));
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
const FAMILY_LEN_MAX: usize = 4;
