//! Finds the paths that an upstream, or a public cache that Nix asks itself, delivers sooner than the
//! far or paused members that have them.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::Tier;
use attic_p2p::ids::NodeId;
use attic_p2p::link_speed::OUTRUN_FACTOR;
use tokio::time::timeout;
use url::Url;

use crate::caches::Cache;
use crate::cluster::directory::provenance::is_upstream;
use crate::cluster::network::context::ClusterContext;
use crate::download::spec::NarEncoding;
use crate::exchange::Exchange;
use crate::source::RemotePath;
use crate::source::public_caches::PublicCaches;
use crate::source::upstream::Upstreams;

pub(crate) struct FarMembers {
    pub(crate) context: ClusterContext,
    pub(crate) exchange: Exchange,
    pub(crate) upstreams: Arc<Upstreams>,
    pub(crate) public_caches: PublicCaches,
}

impl FarMembers {
    /// The same build at an upstream, if no member is near or fast, or outruns it. Nix fetches many
    /// paths at once, so a member that would be a little sooner with each has a long queue.
    pub(crate) async fn bypass(&self, cache: &Arc<Cache>, path: &RemotePath) -> Option<RemotePath> {
        if !self.upstreams.has_any_for(cache) {
            return None;
        }
        let len = path
            .nar
            .spec()
            .len(NarEncoding::Frames)
            .unwrap_or(path.info.nar_size / COMPRESSION_RATIO);
        let times: Option<Vec<Duration>> = path
            .nar
            .members()
            .iter()
            .map(|node| self.time_from(node, len))
            .collect();
        let time = times?.into_iter().min()?;
        // An upstream learns nothing of the paths that it has not signed.
        if !is_upstream(&self.context.local, cache, &path.info) {
            return None;
        }
        if time < Duration::MAX && !path.nar.comes_whole().await {
            return None;
        }
        let time = time.saturating_mul(OUTRUN_FACTOR);
        let lookup = self.upstreams.path_sooner_than(cache, &path.info, time);
        timeout(time.min(LOOKUP_MAX), lookup).await.ok()?
    }

    /// The public cache to which this machine's Nix should go for a path, since all of it would come
    /// from other sites over links that are not known to be fast. Cancel safe.
    pub(crate) async fn public_cache(&self, cache: &Arc<Cache>, path: &RemotePath) -> Option<Url> {
        let members = path.nar.members();
        if members.is_empty() || !members.iter().all(|node| self.is_far_and_slow(node)) {
            return None;
        }
        // `bypass` has weighed that cache against the members already.
        if is_upstream(&self.context.local, cache, &path.info) {
            return None;
        }
        let public = self.public_caches.signer(cache, &path.info).await?;
        if !path.nar.comes_whole().await {
            return None;
        }
        let is_there = self.public_caches.confirms(&public, &path.info).await;
        is_there.then_some(public.url)
    }

    fn is_far_and_slow(&self, node: &NodeId) -> bool {
        matches!(self.context.tier(node), Some(Tier::Site | Tier::Wan))
            && self.exchange.is_slow(node)
    }

    /// How long `len` bytes take from a member; `None` if it is near or fast.
    fn time_from(&self, node: &NodeId, len: u64) -> Option<Duration> {
        match self.context.source_tier(node) {
            Some(Tier::Paused) | None => Some(Duration::MAX),
            Some(_) if self.is_far_and_slow(node) => Some(self.exchange.speed(node)?.time_for(len)),
            Some(_) => None,
        }
    }
}

/// A guess for a NAR from a Nix store, whose compressed length is unknown.
const COMPRESSION_RATIO: u64 = 2;
const LOOKUP_MAX: Duration = Duration::from_secs(1);
