//! Other members can fetch this machine's builds straight from its Nix store. This withholds those that an automatic
//! push would not send either: development shells, builds that are not packages, those for a private cache, and those
//! from a working tree or from a private or quarantined input. Blocks on the Nix store, and on other caches.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::auto_push::policy::local_builds::{
    BuildEvaluator, DeliveryRoute, evaluate_kind, queue_target,
};
use crate::auto_push::policy::packages_only;
use crate::auto_push::policy::rules::{OmissionReason, PushAction};
use crate::auto_push::policy::substituters::AnonymousClient;
use crate::auto_push::queue::reservations::ExecReservations;
use crate::caches::Cache;
use crate::caches::privacy::{PrivacySnapshot, PrivacyVersion};
use crate::config::Config;
use crate::config::data_dir::DataDir;
use crate::nix_store::catalog::ValidPathCatalog;
use crate::nix_store::entry::FullCatalogEntry;
use attic_store::nix_store_reader::NixStoreReader;

pub(super) struct SharedBuildFilter {
    pub(super) queue: PathBuf,
    anonymous: Arc<AnonymousClient>,
    is_service: bool,
    /// Overrides the machine's `--packages-only`, for the preview of an `install`.
    planned_packages_only: Option<bool>,
    clean_builds: Mutex<SafeInputBuildCache>,
}

/// The builds that were found to have no private or quarantined input. They are cached, since one transfer takes
/// several requests.
#[derive(Default)]
struct SafeInputBuildCache {
    version: Option<BadInputsVersion>,
    /// Each build with the time of its registration, since Nix may build it again from other inputs.
    clean: BTreeSet<(StorePathHash, u64)>,
}

/// A value that changes whenever an input may have become private or quarantined.
#[derive(PartialEq)]
pub(super) struct BadInputsVersion {
    cache: CacheId,
    privacy: PrivacyVersion,
    quarantine_times: Vec<u64>,
}

impl BadInputsVersion {
    pub(super) fn new(privacy: &PrivacySnapshot, cache: CacheId) -> Self {
        let view = privacy.view.as_ref();
        Self {
            cache,
            privacy: privacy.version.clone(),
            quarantine_times: view.map_or_else(Vec::new, |view| view.quarantine_times(cache)),
        }
    }
}

impl SharedBuildFilter {
    pub(super) fn new(config: &Config, planned_packages_only: Option<bool>) -> Self {
        Self {
            queue: DataDir::new(&config.data_dir).queue(),
            anonymous: Arc::new(AnonymousClient::new(config.proxies())),
            is_service: config.is_system_service(),
            planned_packages_only,
            clean_builds: Mutex::default(),
        }
    }

    pub(super) fn is_packages_only(&self) -> bool {
        let mut setting = self.planned_packages_only;
        if self.is_service {
            setting = setting.or_else(packages_only::of_service);
        }
        setting.unwrap_or_else(|| {
            queue_target(&self.queue).is_none_or(|target| !target.pushes_all_builds)
        })
    }

    pub(super) fn evaluator<'a>(
        &'a self,
        privacy: &'a PrivacySnapshot,
        cache: &'a Cache,
        route: DeliveryRoute,
    ) -> BuildEvaluator<'a> {
        BuildEvaluator {
            privacy,
            cache,
            queue: &self.queue,
            anonymous: &self.anonymous,
            packages_only: self.is_packages_only(),
            route,
        }
    }

    /// Whether a push would leave the build out because of its kind. A build that is not a package may be sent only as
    /// a reference of another, so it then needs a referrer that `is_offered`. True also if the store cannot be read.
    pub(super) fn is_left_out(
        &self,
        catalog: &ValidPathCatalog,
        build: &FullCatalogEntry,
        is_offered: impl Fn(&FullCatalogEntry) -> bool,
    ) -> bool {
        !self.is_pushed(catalog, build, is_offered).unwrap_or(false)
    }

    fn is_pushed(
        &self,
        catalog: &ValidPathCatalog,
        build: &FullCatalogEntry,
        is_offered: impl Fn(&FullCatalogEntry) -> bool,
    ) -> io::Result<bool> {
        let mut seen = BTreeSet::new();
        let mut todo = vec![build.clone()];
        while let Some(details) = todo.pop() {
            let valid = details.to_valid().ok_or(io::ErrorKind::InvalidData)?;
            let path = valid.info.path.clone();
            match evaluate_kind(catalog, self.is_packages_only(), valid)? {
                // A download counts as a build only if `nix-store.share-sources` asks for it.
                PushAction::Send | PushAction::LeaveOut(OmissionReason::Download)
                    if details.entry.path == build.entry.path || is_offered(&details) =>
                {
                    return Ok(true);
                }
                // This path is no package, and is sent only with a referrer, so the search goes on upwards.
                PushAction::LeaveOut(OmissionReason::NoPackage | OmissionReason::OfShell) => {
                    for referrer in catalog.referrers(&BTreeSet::from([path]))? {
                        if seen.insert(*referrer.hash()) {
                            todo.extend(catalog.find(referrer.hash())?);
                        }
                    }
                }
                PushAction::Send | PushAction::LeaveOut(_) | PushAction::HoldBack { .. } => {}
            }
        }
        Ok(false)
    }

    /// Whether a build was made for a private cache, or with a quarantined path, a working tree, or a path that not all
    /// readers of the cache may see.
    pub(super) fn has_bad_input(
        &self,
        catalog: &ValidPathCatalog,
        privacy: &PrivacySnapshot,
        cache: &Cache,
        build: &FullCatalogEntry,
    ) -> bool {
        let Some(id) = cache.settings.shared_as else {
            return false;
        };
        let version = BadInputsVersion::new(privacy, id);
        let Some(valid) = build.to_valid() else {
            return true;
        };
        let reservations = ExecReservations::of_queue(&self.queue);
        if cache.settings.public
            && reservations.covers(&valid.info.path, valid.info.deriver.as_ref())
        {
            return true;
        }
        let key = (*valid.info.path.hash(), build.registered_at);
        let version = Some(version);
        {
            let clean_builds = self.clean_builds.lock();
            if clean_builds.version == version && clean_builds.clean.contains(&key) {
                return false;
            }
        }
        let evaluator = self.evaluator(privacy, cache, DeliveryRoute::SharedStore);
        let decision = evaluator.evaluate(catalog, valid);
        if !decision.is_ok_and(|found| found.bad_inputs.is_empty() && found.kept_by.is_none()) {
            return true;
        }
        let mut clean_builds = self.clean_builds.lock();
        if clean_builds.version != version || clean_builds.clean.len() >= CLEAN_BUILDS_MAX {
            clean_builds.version = version;
            clean_builds.clean.clear();
        }
        clean_builds.clean.insert(key);
        false
    }
}

const CLEAN_BUILDS_MAX: usize = 4096;
