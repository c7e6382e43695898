//! Judges a local build by its inputs, with the facts that the node has. Blocking.

use std::collections::BTreeSet;
use std::io;

use attic_p2p::ids::CacheId;
use attic_store::{PathInfo, StorePathHash};
use parking_lot::Mutex;

use crate::api::path_filter::UpstreamKeys;
use crate::caches::Cache;
use crate::caches::audience::audience;
use crate::caches::privacy::{Knowledge, PrivacyVersion};
use crate::nix_store::holds::facts::{Privacy, Push, Pusher};
use crate::nix_store::holds::inputs::{Input, Inputs};
use crate::nix_store::holds::rules::Decision;
use crate::nix_store::input_store::{InputStore, Registration, ValidPath};

#[derive(Default)]
pub(crate) struct PrivateInputs {
    judged: Mutex<Judged>,
}

/// The builds that were found to have no private input. A member asks several times for one transfer.
#[derive(Default)]
struct Judged {
    version: Option<PrivacyVersion>,
    clean: BTreeSet<(CacheId, StorePathHash)>,
}

impl PrivateInputs {
    /// Whether a local build was made with a path that not all readers of the cache may see.
    pub(crate) fn has_any(
        &self,
        catalog: &impl InputStore<Error = io::Error>,
        knowledge: &Knowledge,
        cache: &Cache,
        build: &PathInfo,
    ) -> bool {
        let Some(id) = cache.settings.shared_as else {
            return false;
        };
        if !knowledge.has_private_caches() {
            return false;
        }
        let key = (id, *build.path.hash());
        let is_current = |judged: &Judged| judged.version.as_ref() == Some(&knowledge.version);
        {
            let judged = self.judged.lock();
            if is_current(&judged) && judged.clean.contains(&key) {
                return false;
            }
        }
        let decision = judge(catalog, knowledge, cache, build.clone(), |_| {});
        if !decision.is_ok_and(|decision| decision.bad_inputs.is_empty()) {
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
}

/// Decides on a build as the service would. `complete` may add to the facts of each path.
pub(crate) fn judge(
    catalog: &impl InputStore<Error = io::Error>,
    knowledge: &Knowledge,
    cache: &Cache,
    info: PathInfo,
    complete: impl Fn(&mut Input),
) -> io::Result<Decision> {
    let public_keys = knowledge.public_keys().keys().iter().cloned();
    let upstream = UpstreamKeys::all_of(&cache.view()).with_public(public_keys);
    let registration = Registration {
        is_ultimate: true,
        at: None,
    };
    let mut inputs = Inputs::of(vec![ValidPath { info, registration }]);
    let build = &mut inputs.all[0];
    build.facts.is_queued = true;
    build.facts.is_missing = true;
    complete(build);
    let mut round = 0..1;
    while !round.is_empty() {
        round = inputs.follow(catalog, round)?;
        for input in &mut inputs.all[round.clone()] {
            input.facts.privacy = privacy_of(knowledge, cache, input);
            input.facts.is_published = input.valid.as_ref().is_some_and(|valid| {
                valid.is_fetched_with(|name| upstream.has_name(name))
                    || knowledge.is_published(&valid.info)
            });
            complete(input);
        }
    }
    let push = Push {
        pusher: Pusher::Queue,
        is_public: cache.settings.public,
    };
    Ok(inputs.decide(catalog, &upstream.keys, push).swap_remove(0))
}

fn privacy_of(knowledge: &Knowledge, cache: &Cache, input: &Input) -> Privacy {
    let Some(id) = cache.settings.shared_as else {
        return Privacy::Public;
    };
    let hash = input.path.hash();
    let facts = match &input.valid {
        Some(valid) => knowledge.facts(&valid.info),
        None => knowledge.facts_of_hash(id, hash),
    };
    if !audience(facts.clone()).excludes(id) {
        return Privacy::Public;
    }
    Privacy::Private {
        is_held: knowledge.has_any(&facts.held_by, hash),
        is_signed: !facts.signed_by.is_empty(),
    }
}

const JUDGED_MAX: usize = 4096;
