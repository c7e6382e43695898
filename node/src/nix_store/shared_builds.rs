//! Applies the policy for automatic pushes to the local builds in a shared Nix store: a build that would not be pushed
//! is not offered to the other members either. Blocks on the Nix store.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::caches::Cache;
use crate::caches::privacy::{PrivacySnapshot, PrivacyVersion};
use crate::data_dir::DataDir;
use crate::nix_store::catalog::Catalog;
use crate::nix_store::entry::Details;
use crate::nix_store::holds::local_builds::{LocalJudge, Outlet, judge_kind};
use crate::nix_store::holds::rules::{Omission, Verdict};
use crate::nix_store::input_store::InputStore;

pub(super) struct SharedBuilds {
    /// The directory of the service's queue.
    pub(super) queue: PathBuf,
    judged: Mutex<Judged>,
}

/// The builds that were found to have no bad input. They are cached, since one transfer takes several requests.
#[derive(Default)]
struct Judged {
    version: Option<InputsVersion>,
    /// Each build with the time of its registration, since Nix may build it again from other inputs.
    clean: BTreeSet<(StorePathHash, u64)>,
}

/// A value that changes whenever an input may have become private or quarantined.
#[derive(PartialEq)]
pub(super) struct InputsVersion {
    cache: CacheId,
    privacy: PrivacyVersion,
    quarantine_times: Vec<u64>,
}

impl InputsVersion {
    pub(super) fn of(knowledge: &PrivacySnapshot, cache: CacheId) -> InputsVersion {
        let cluster = knowledge.cluster.as_ref();
        InputsVersion {
            cache,
            privacy: knowledge.version.clone(),
            quarantine_times: cluster
                .map_or_else(Vec::new, |cluster| cluster.quarantine_times(cache)),
        }
    }
}

impl SharedBuilds {
    pub(super) fn new(data: &DataDir) -> SharedBuilds {
        SharedBuilds {
            queue: data.queue(),
            judged: Mutex::default(),
        }
    }

    /// Whether a build is a shell, or is pushed only with a referrer and has none that `is_offered`. It is also true if
    /// the store cannot be read.
    pub(super) fn is_left_out(
        &self,
        catalog: &Catalog,
        build: &Details,
        is_offered: impl Fn(&Details) -> bool,
    ) -> bool {
        !self.is_wanted(catalog, build, is_offered).unwrap_or(false)
    }

    fn is_wanted(
        &self,
        catalog: &Catalog,
        build: &Details,
        is_offered: impl Fn(&Details) -> bool,
    ) -> io::Result<bool> {
        let mut seen = BTreeSet::new();
        let mut todo = vec![build.clone()];
        while let Some(details) = todo.pop() {
            let valid = details.to_valid().ok_or(io::ErrorKind::InvalidData)?;
            let path = valid.info.path.clone();
            match judge_kind(catalog, &self.queue, valid)? {
                Verdict::Send if details.entry.path == build.entry.path || is_offered(&details) => {
                    return Ok(true);
                }
                Verdict::LeaveOut(Omission::NoPackage | Omission::OfShell) => {
                    for referrer in catalog.referrers(&BTreeSet::from([path]))? {
                        if seen.insert(*referrer.hash()) {
                            todo.extend(catalog.find(referrer.hash())?);
                        }
                    }
                }
                Verdict::Send | Verdict::LeaveOut(_) | Verdict::HoldBack { .. } => {}
            }
        }
        Ok(false)
    }

    /// Whether a build was made with a quarantined path, or one that not all readers of the cache may see.
    pub(super) fn has_bad_input(
        &self,
        catalog: &Catalog,
        knowledge: &PrivacySnapshot,
        cache: &Cache,
        build: &Details,
    ) -> bool {
        let Some(id) = cache.settings.shared_as else {
            return false;
        };
        let version = InputsVersion::of(knowledge, id);
        if !knowledge.has_private_caches() && version.quarantine_times.is_empty() {
            return false;
        }
        let Some(valid) = build.to_valid() else {
            return true;
        };
        let key = (*valid.info.path.hash(), build.registered_at);
        let version = Some(version);
        {
            let judged = self.judged.lock();
            if judged.version == version && judged.clean.contains(&key) {
                return false;
            }
        }
        let judge = LocalJudge {
            knowledge,
            cache,
            queue: &self.queue,
            outlet: Outlet::SharedStore,
        };
        if !judge
            .judge(catalog, valid)
            .is_ok_and(|decision| decision.bad_inputs.is_empty())
        {
            return true;
        }
        let mut judged = self.judged.lock();
        if judged.version != version || judged.clean.len() >= JUDGED_MAX {
            judged.version = version;
            judged.clean.clear();
        }
        judged.clean.insert(key);
        false
    }
}

const JUDGED_MAX: usize = 4096;
