//! Counts the work that a fetch has spared Nix.

use std::sync::Arc;
use std::time::Instant;

use attic_p2p::ids::BuildId;
use attic_store::{NarHash, PathInfo, StoreError, StorePathHash, TrustedKeys};

use crate::api::health::Savings;
use crate::api::path_filter::UpstreamKeys;
use crate::caches::{Cache, samples};
use crate::metrics::Origin;
use crate::service::Services;
use crate::service::state::fetches::ClientIp;
use crate::sys::clock::unix_now;
use crate::sys::task::spawn;

/// A response to Nix that ends with the last byte of a NAR.
pub(crate) struct Fetch {
    pub(crate) services: Arc<Services>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) client: ClientIp,
    pub(crate) nar: NarHash,
    /// The path that the URL names, if any.
    pub(crate) named: Option<StorePathHash>,
    /// A path that has the NAR at its source. `None` if the NAR is stored here.
    pub(crate) info: Option<PathInfo>,
    /// The upstream or the bucket, if any of the bytes came from there.
    pub(crate) outside: Option<Origin>,
}

impl Fetch {
    pub(crate) fn note_origin(&mut self, origin: Origin) {
        if matches!(origin, Origin::Upstream | Origin::S3) {
            self.outside = Some(origin);
        }
    }

    /// Call this when the last byte is sent.
    pub(crate) fn complete(self) {
        // Nix could have asked the upstream itself.
        if self.outside == Some(Origin::Upstream) {
            return;
        }
        spawn(async move {
            let services = Arc::clone(&self.services);
            if let Ok(Some(savings)) = services.blocking(move |_| self.savings()).await {
                services.local.traffic.add_savings(&savings, unix_now());
            }
        });
    }

    /// Blocks.
    fn savings(self) -> Result<Option<Savings>, StoreError> {
        let is_new = |hash: &StorePathHash| {
            self.services
                .fetches
                .count(self.client, *hash, Instant::now())
        };
        let candidates = self.candidates()?;
        let Some(hash) = candidates.iter().find(|hash| is_new(hash)) else {
            return Ok(None);
        };
        let info = match &self.info {
            Some(info) if info.path.hash() == hash => Some(info.clone()),
            Some(_) | None => self.services.info(&self.cache, hash)?,
        };
        let Some(info) =
            info.filter(|info| info.nar_hash == self.nar && info.path.name() != samples::NAME)
        else {
            return Ok(None);
        };
        let mut savings = Savings::default();
        if self.outside.is_none() {
            savings.bytes = info.nar_size;
        }

        if let Some(deriver) = &info.deriver
            && !self.is_of_upstream(&info)
            && is_new(deriver.hash())
        {
            savings.builds = 1;
            match self.build_seconds(&info)?.filter(|_| candidates.len() == 1) {
                Some(seconds) => savings.build_seconds = seconds,
                None => savings.untimed_builds = 1,
            }
        }
        Ok(Some(savings))
    }

    /// Whether Nix could have fetched the path elsewhere, and would not have built it.
    fn is_of_upstream(&self, info: &PathInfo) -> bool {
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
            || UpstreamKeys::all_of(&self.cache.view())
                .signer(info, store_dir)
                .is_some()
    }

    /// The paths that the client may have fetched. All checks with an empty output have the same NAR:
    /// each fetch of it counts for another of them, and the time of its build is unknown.
    fn candidates(&self) -> Result<Vec<StorePathHash>, StoreError> {
        let at_source = self.info.as_ref().map(|info| *info.path.hash());
        match self.named.or(at_source) {
            Some(hash) => Ok(vec![hash]),
            None => self.services.local.store.paths_with_nar(
                &self.cache.name,
                &self.nar,
                CANDIDATES_MAX,
            ),
        }
    }

    fn build_seconds(&self, info: &PathInfo) -> Result<Option<u64>, StoreError> {
        let pushed = self.services.pushers_of(&self.cache, info)?.build_seconds();
        // With `build-once`, a path may come from its builder's Nix store before any push.
        let claimed = || {
            let cluster = self.services.cluster.get()?;
            let build = BuildId::of(info.path.hash());
            let builder = cluster
                .builds
                .exchange
                .read(|claims, _| claims.result(build))?;
            Some(builder.time.as_secs())
        };
        Ok(pushed.map(u64::from).or_else(claimed))
    }
}

const CANDIDATES_MAX: usize = 256;
