//! Counts the downloads and builds that Nix avoids by fetching a NAR from this node, for the savings in `status`.

use std::sync::Arc;
use std::time::Instant;

use attic_p2p::ids::BuildId;
use attic_store::{NarHash, PathInfo, StoreError, StorePath, StorePathHash, TrustedKeys};

use crate::api::health::SubstitutionSavings;
use crate::api::path_filter::UpstreamKeys;
use crate::caches::{Cache, samples};
use crate::metrics::Origin;
use crate::service::Services;
use crate::service::savings::fetches::{ClientIp, CountedInSavings};
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

pub(crate) mod fetches;

/// A response to Nix that ends with the last byte of a NAR. It adds to the savings once it is complete.
pub(crate) struct TrackedFetch {
    pub(crate) services: Arc<Services>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) client: ClientIp,
    pub(crate) nar: NarHash,
    /// The path that the URL names, if any.
    pub(crate) named: Option<StorePathHash>,
    /// A path that has the NAR at the source (peer, bucket or upstream) that delivers it. `None` if it is stored here.
    pub(crate) info: Option<PathInfo>,
    /// The upstream or the bucket, if any of the bytes came from there.
    pub(crate) external_origin: Option<Origin>,
}

impl TrackedFetch {
    pub(crate) fn record_origin(&mut self, origin: Origin) {
        if matches!(origin, Origin::Upstream | Origin::S3) {
            self.external_origin = Some(origin);
        }
    }

    /// Counts the fetch in the background. Call this when the last byte is sent.
    pub(crate) fn complete(self) {
        // Nothing was saved, because Nix could have fetched from the upstream itself.
        if self.external_origin == Some(Origin::Upstream) {
            return;
        }
        // Nothing waits for the result: a fetch that cannot be looked up goes uncounted.
        drop(blocking(move || self.count()));
    }

    /// Adds the fetched bytes to the savings, unless they came from outside the cluster, and the build that Nix was
    /// spared. A path that the client has fetched recently is a retry, and adds nothing. Blocks on the disk.
    fn count(self) -> Result<(), StoreError> {
        let Services { fetches, local, .. } = &*self.services;
        let candidates = self.candidates()?;
        let fetched = candidates
            .iter()
            .find(|info| fetches.try_count(self.client, *info.path.hash(), Instant::now()));
        let Some(fetched) = fetched else {
            return Ok(());
        };
        let mut savings = SubstitutionSavings::default();
        if self.external_origin.is_none() {
            savings.bytes = fetched.nar_size;
        }
        if fetched.deriver.is_none() || self.is_from_upstream(fetched) {
            local.traffic.add_savings(&savings, unix_now());
            return Ok(());
        }

        // Several derivations may produce this NAR. `build.deriver()` is `None` until other outputs leave only one.
        let derivers = candidates.iter().filter_map(deriver_of).copied().collect();
        let mut builds = fetches.builds.lock();
        let build = builds.record_output(self.client, self.nar, derivers, Instant::now());
        drop(builds);
        // A build counts once, at its first output, and as untimed until some output reveals its duration. The lock is
        // held to the end, since Nix fetches the outputs of a build at the same time.
        let mut counted = build.counted.lock();
        let output_of = |deriver| {
            candidates
                .iter()
                .find(|info| deriver_of(info) == Some(deriver))
        };
        let output = build.deriver().and_then(output_of);
        let seconds = match output {
            Some(output) if *counted != CountedInSavings::WithTime => self.build_seconds(output)?,
            Some(_) | None => None,
        };
        savings.build_seconds = seconds.unwrap_or(0);
        if *counted == CountedInSavings::NotCounted {
            *counted = CountedInSavings::WithoutTime;
            savings.builds = 1;
            savings.untimed_builds = u64::from(seconds.is_none());
        } else if seconds.is_some() {
            local.traffic.remove_untimed_build();
        }
        if seconds.is_some() {
            *counted = CountedInSavings::WithTime;
        }
        local.traffic.add_savings(&savings, unix_now());
        Ok(())
    }

    /// Whether Nix could have fetched the path elsewhere instead of building it. A signature shows that, if its key is
    /// in the node's configuration but not the cache's own, or is among the upstream keys in the cache's settings.
    fn is_from_upstream(&self, info: &PathInfo) -> bool {
        let config = &self.services.local.config;
        let store_dir = &self.cache.settings.store_dir;
        let configured = config
            .upstreams
            .iter()
            .flat_map(|upstream| &upstream.public_keys)
            .chain(&config.nix_store.public_keys);
        let foreign = configured.filter(|key| !self.cache.own_keys.keys().contains(key));
        let is_configured = TrustedKeys::new(foreign.cloned())
            .verify(&info.fingerprint(store_dir), &info.signatures)
            .is_some();
        is_configured
            || UpstreamKeys::all_for_cache(&self.cache.view())
                .key_name(info, store_dir)
                .is_some()
    }

    /// Returns the paths that the client may have fetched, except the samples with which the node tests Nix. Several
    /// paths may have the same NAR; `count` then attributes each fetch to one that it has not counted yet.
    fn candidates(&self) -> Result<Vec<PathInfo>, StoreError> {
        let at_source = self.info.as_ref().map(|info| *info.path.hash());
        let store = &self.services.local.store;
        let hashes = match self.named.or(at_source) {
            Some(hash) => vec![hash],
            None => store.paths_with_nar(&self.cache.name, &self.nar, CANDIDATES_MAX)?,
        };
        let contents = self.services.local.contents(&self.cache);
        let mut infos = Vec::new();
        for hash in &hashes {
            infos.extend(match &self.info {
                Some(info) if info.path.hash() == hash => Some(info.clone()),
                Some(_) | None => contents.info(hash)?,
            });
        }
        infos.retain(|info| info.nar_hash == self.nar && info.path.name() != samples::SAMPLE_NAME);
        Ok(infos)
    }

    fn build_seconds(&self, info: &PathInfo) -> Result<Option<u64>, StoreError> {
        let pushed = self.services.pushers_of(&self.cache, info)?.build_seconds();
        // With `build-once`, members report their builds to each other, so the duration is known before any push.
        let claimed = || {
            let cluster = self.services.cluster.get()?;
            let build = BuildId::from_output(info.path.hash());
            let exchange = &cluster.builds.exchange;
            let builder = exchange.read(|claims, _| claims.result(build))?;
            Some(builder.time.as_secs())
        };
        Ok(pushed.map(u64::from).or_else(claimed))
    }
}

fn deriver_of(info: &PathInfo) -> Option<&StorePathHash> {
    info.deriver.as_ref().map(StorePath::hash)
}

/// Limits the paths that are read for one NAR. Very many can share one, such as an empty output.
const CANDIDATES_MAX: usize = 256;
