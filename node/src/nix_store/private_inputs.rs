//! Keeps back a shared build that was made with a private path. Blocking.

use std::collections::BTreeSet;
use std::{io, mem};

use attic_p2p::ids::CacheId;
use attic_store::{PathInfo, StorePathHash, TrustedKeys};
use parking_lot::Mutex;

use crate::caches::privacy::{Knowledge, PrivacyVersion};
use crate::nix_store::catalog::Catalog;
use crate::nix_store::inputs::{Inputs, Registration, ValidPath};

pub(super) struct PrivateInputs {
    /// The inputs of what these have signed are not followed.
    public_keys: TrustedKeys,
    judged: Mutex<Judged>,
}

/// The builds that were found to have no private input. A member asks several times for one transfer.
#[derive(Default)]
struct Judged {
    version: Option<PrivacyVersion>,
    clean: BTreeSet<(CacheId, StorePathHash)>,
}

impl PrivateInputs {
    pub(super) fn new(public_keys: TrustedKeys) -> PrivateInputs {
        PrivateInputs {
            public_keys,
            judged: Mutex::default(),
        }
    }

    /// Whether a local build was made with a path that not all readers of the cache may see.
    pub(super) fn has_any(
        &self,
        catalog: &Catalog,
        knowledge: &Knowledge,
        id: CacheId,
        build: &PathInfo,
    ) -> bool {
        let key = (id, *build.path.hash());
        let is_current = |judged: &Judged| judged.version.as_ref() == Some(&knowledge.version);
        {
            let judged = self.judged.lock();
            if is_current(&judged) && judged.clean.contains(&key) {
                return false;
            }
        }
        if !matches!(self.find(catalog, knowledge, id, build), Ok(false)) {
            return true;
        }
        let mut judged = self.judged.lock();
        if !is_current(&judged) || judged.clean.len() >= JUDGED_MAX {
            judged.version = Some(knowledge.version.clone());
            judged.clean.clear();
        }
        judged.clean.insert(key);
        false
    }

    fn find(
        &self,
        catalog: &Catalog,
        knowledge: &Knowledge,
        cache: CacheId,
        build: &PathInfo,
    ) -> io::Result<bool> {
        let is_upstream = |name: &str| self.public_keys.keys().iter().any(|key| key.name() == name);
        let (mut inputs, mut open) = Inputs::of(vec![ValidPath {
            info: build.clone(),
            registration: Registration {
                is_ultimate: true,
                at: None,
            },
        }]);
        while !open.is_empty() {
            for place in inputs.follow(catalog, mem::take(&mut open))? {
                let input = inputs.get(place);
                let audience = match &input.valid {
                    Some(valid) => knowledge.of_path(&valid.info),
                    None => knowledge.of_hash(cache, input.path.hash()),
                };
                if audience.excludes(cache) {
                    return Ok(true);
                }
                if let Some(valid) = &input.valid
                    && !valid.is_fetched_with(is_upstream)
                    && !knowledge.is_published(&valid.info)
                {
                    open.push(place);
                }
            }
        }
        Ok(false)
    }
}

const JUDGED_MAX: usize = 4096;
