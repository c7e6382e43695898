//! Counts the work that a fetch has spared Nix.

use std::sync::Arc;
use std::time::Instant;

use attic_p2p::ids::BuildId;
use attic_store::{PathInfo, StoreError};

use crate::api::health::Savings;
use crate::api::path_filter::UpstreamKeys;
use crate::caches::{Cache, samples};
use crate::metrics::Origin;
use crate::service::Services;
use crate::service::state::fetches::FetchKey;
use crate::sys::clock::unix_now;
use crate::sys::task::spawn;

/// A response to Nix that ends with the last byte of a NAR.
pub(crate) struct Fetch {
    pub(crate) services: Arc<Services>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) key: FetchKey,
    /// `None` for a path that is stored here.
    pub(crate) info: Option<PathInfo>,
    /// Of the whole file.
    pub(crate) len: u64,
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
        if self.outside == Some(Origin::Upstream)
            || !self.services.fetches.complete(self.key, Instant::now())
        {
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
    fn savings(mut self) -> Result<Option<Savings>, StoreError> {
        let (client, nar, _) = self.key;
        let info = match self.info.take() {
            Some(info) => Some(info),
            None => {
                let row = self
                    .services
                    .local
                    .store
                    .path_with_nar(&self.cache.name, &nar)?;
                row.map(|row| row.info)
            }
        };
        let Some(info) = info.filter(|info| info.path.name() != samples::NAME) else {
            return Ok(None);
        };
        let mut savings = Savings::default();
        if self.outside.is_none() {
            savings.bytes = self.len;
        }
        let upstream = UpstreamKeys::all_of(&self.cache.view());
        if let Some(deriver) = &info.deriver
            && upstream
                .signer(&info, &self.cache.settings.store_dir)
                .is_none()
            && self
                .services
                .fetches
                .add_build(client, *deriver.hash(), Instant::now())
        {
            savings.builds = 1;
            match self.build_seconds(&info)? {
                Some(seconds) => savings.build_seconds = seconds,
                None => savings.untimed_builds = 1,
            }
        }
        Ok(Some(savings))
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
