//! Tracks this machine's claims for `build-once`. A claim is proposed to the other members, and confirmed unless one of
//! them claims the build too. It must be finished when they can fetch the outputs, and released when they never will.
//!
//! Nix's build hook reports the running builds. Their outputs reach the members in one of two ways: they are offered
//! straight from the Nix store if this node shares its builds from there, and otherwise go through the push queue to a
//! cache. The push's filter excludes paths by name or size, and the node's push policy may withhold others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::builds::claims::BUILD_TIME_MIN;
use attic_p2p::ids::{BuildId, CacheId};
use attic_store::{PathInfo, StorePath};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::api::builds::{BuildView, NixCommand, main_output};
use crate::api::path_filter::{PathAvailability, PathFilter, UpstreamKeys};
use crate::api::sharing::ShareState;
use crate::auto_push::policy::local_builds::DeliveryRoute;
use crate::auto_push::policy::rules::PushAction;
use crate::auto_push::queue::{has_stopped_worker, may_push_any};
use crate::caches::Cache;
use crate::cluster::context::ClusterContext;
use crate::cluster::requests::claims::BuildClaimExchange;
use crate::sys::task::blocking;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// The claimed builds. `BuildAdvisor` adds and renews them, and [`BuildWatcher`] ends them.
pub(crate) struct ClaimedBuilds {
    context: ClusterContext,
    exchange: Arc<BuildClaimExchange>,
    builds: Mutex<BTreeMap<BuildId, ClaimedBuild>>,
    /// Wakes the watcher when a build has ended, or the first one has begun.
    changed: Notify,
}

/// One build of this machine's Nix, and the cache through which members will get its outputs.
#[derive(Clone)]
struct ClaimedBuild {
    outputs: Vec<StorePath>,
    cache: Arc<Cache>,
    /// Whether its outputs are pushed to the cache, instead of offered from the Nix store.
    is_pushed: bool,
    filter: PathFilter,
    /// Whether the outputs were found in the Nix store and pass the filter. This caches an expensive check.
    passes_filter: bool,
    /// Whether the push policy keeps the outputs from members; `None` until the build's inputs are examined. A withheld
    /// build has no claim, and stays in the table so that the hook's next report does not claim it again.
    is_withheld: Option<bool>,
    /// When the hook last reported the build. It had then run for `time`.
    renewed: Instant,
    time: Duration,
    has_ended: bool,
}

pub(super) fn build_id(outputs: &[StorePath]) -> Option<BuildId> {
    Some(BuildId::from_output(outputs.first()?.hash()))
}

/// A worker that ends the claims of builds that are over. It also checks builds that are no longer reported,
/// because Nix kills its hook after the last build, whose end is therefore never reported.
pub(crate) struct BuildWatcher(pub(crate) Arc<ClaimedBuilds>);

impl Worker for BuildWatcher {
    type Error = !;

    fn name(&self) -> &'static str {
        "watcher of builds"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let mut to_check = self.0.builds.lock().clone();
        for (build, own) in &to_check {
            // The check is made here, as it is too slow for the hook's request. Nobody waits for a very short build.
            if own.is_withheld.is_none() && own.elapsed() >= BUILD_TIME_MIN {
                let builds = Arc::clone(&self.0);
                let build = *build;
                blocking(move || builds.release_if_withheld(build)).await;
            }
        }
        to_check.retain(|_, own| {
            own.has_ended || own.renewed.elapsed() >= QUIET || !self.0.is_signable(&own.cache)
        });
        for (build, own) in to_check {
            let builds = Arc::clone(&self.0);
            blocking(move || builds.finish_or_release(build, &own)).await;
        }
        let is_idle = self.0.builds.lock().is_empty();
        Ok(if is_idle { UNTIL_WOKEN } else { QUIET / 2 })
    }

    async fn woken(&mut self) {
        self.0.changed.notified().await;
    }
}

impl ClaimedBuilds {
    pub(super) fn new(context: ClusterContext, exchange: Arc<BuildClaimExchange>) -> Self {
        Self {
            context,
            exchange,
            builds: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Registers a build that has run for `time`, and returns the claim to propose. Returns `None` if members would not
    /// get its outputs: sharing is paused, an output is excluded or private, or there is no shared cache to sign it.
    pub(super) fn begin(
        &self,
        command: &NixCommand,
        outputs: &[StorePath],
        time: Duration,
    ) -> Option<(BuildId, CacheId)> {
        let store = &self.context.local.nix_store;
        let caches = &self.context.local.caches;
        let is_paused = matches!(
            store.switch.state(),
            ShareState::Paused { .. } | ShareState::PausedByHook
        );
        if is_paused || store.withholds_any(outputs) {
            return None;
        }
        let offered_in = store.builds_cache(caches);
        let is_pushed = offered_in.is_none();
        let filter = command.push_filter();
        let is_excluded = |path: &StorePath| filter.pattern_for(path).is_some();
        if outputs.iter().any(is_excluded) {
            return None;
        }
        let cache = offered_in.or_else(|| caches.find(command.pushes_to.as_ref()?.as_str()))?;
        if !self.is_signable(&cache) {
            return None;
        }
        let id = cache.settings.shared_as?;
        let privacy = self.context.local.privacy.now();
        let is_private = |path: &StorePath| privacy.audience_of_hash(id, path.hash()).excludes(id);
        if outputs.iter().any(is_private) {
            return None;
        }
        let build = build_id(outputs)?;
        let mut builds = self.builds.lock();
        if builds.is_empty() {
            self.changed.notify_one();
        }
        let own = ClaimedBuild {
            outputs: outputs.to_vec(),
            renewed: Instant::now(),
            has_ended: false,
            filter,
            passes_filter: false,
            is_withheld: None,
            cache,
            is_pushed,
            time,
        };
        builds.insert(build, own);
        Some((build, id))
    }

    /// Whether this node has the cache's signing key, or may write without it while a member that has it is connected.
    fn is_signable(&self, cache: &Cache) -> bool {
        let has_signer = |id| self.context.is_keyless_writer(id) && self.context.has_signer(id);
        cache.secret.is_some() || cache.settings.shared_as.is_some_and(has_signer)
    }

    pub(super) fn confirm(&self, build: BuildId) {
        let Some(time) = self.builds.lock().get(&build).map(|own| own.time) else {
            return;
        };
        self.exchange
            .change(|claims, now| claims.confirm(build, time, now));
        self.context.local.metrics.builds.claimed.inc();
    }

    pub(super) fn release(&self, build: BuildId) {
        self.builds.lock().remove(&build);
        self.exchange.change(|claims, _| claims.release(build));
    }

    /// Records that a build is still running. Claims it if it is unknown, as when it began before the node started.
    pub(super) fn renew(&self, command: &NixCommand, outputs: &[StorePath], time: Duration) {
        let mut builds = self.builds.lock();
        if let Some(own) = build_id(outputs).and_then(|build| builds.get_mut(&build)) {
            own.renewed = Instant::now();
            own.time = time;
            own.has_ended = false;
            return;
        }
        drop(builds);
        if let Some((build, cache)) = self.begin(command, outputs, time) {
            self.exchange
                .change(|claims, now| claims.propose(build, cache, now));
            self.confirm(build);
        }
    }

    /// Records that a build has ended. A very short one is released at once, as fetching it would save no time.
    pub(super) fn end(&self, build: BuildId) {
        let mut builds = self.builds.lock();
        let Some(own) = builds.get_mut(&build).filter(|own| !own.has_ended) else {
            return;
        };
        own.time = own.elapsed();
        own.renewed = Instant::now();
        own.has_ended = true;
        if own.time < BUILD_TIME_MIN {
            drop(builds);
            self.release(build);
        } else {
            self.changed.notify_one();
        }
    }

    pub(super) fn views(&self) -> Vec<BuildView> {
        let view = |own: &ClaimedBuild| BuildView {
            path: main_output(&own.outputs).cloned(),
            member: None,
            seconds: own.elapsed().as_secs(),
            is_awaited: false,
        };
        let is_shown = |own: &&ClaimedBuild| own.may_be_running() && own.is_withheld != Some(true);
        let builds = self.builds.lock();
        builds.values().filter(is_shown).map(view).collect()
    }

    /// Releases the claim of a build whose outputs will be held back or left out. Blocks on the disk.
    fn release_if_withheld(&self, build: BuildId) {
        let Some(own) = self.builds.lock().get(&build).cloned() else {
            return;
        };
        let is_withheld = self.is_going_to_be_withheld(&own);
        if let Some(own) = self.builds.lock().get_mut(&build) {
            own.is_withheld = Some(is_withheld);
        }
        if is_withheld {
            self.exchange.change(|claims, _| claims.release(build));
        }
    }

    fn is_going_to_be_withheld(&self, own: &ClaimedBuild) -> bool {
        let store = &self.context.local.nix_store;
        let Some(output) = main_output(&own.outputs) else {
            return false;
        };
        let route = if own.is_pushed {
            DeliveryRoute::Queue
        } else {
            DeliveryRoute::SharedStore
        };
        let decision = store.decide_unbuilt(&own.cache, output, route);
        decision.is_some_and(|decision| decision != PushAction::Send)
    }

    /// Finishes a claim if members can fetch the outputs, and releases it if they never will. Blocks on the disk.
    fn finish_or_release(&self, build: BuildId, own: &ClaimedBuild) {
        let local = &self.context.local;
        let silence = own.renewed.elapsed();
        let is_offered = |path: &StorePath| {
            if own.is_pushed {
                self.is_cached(own, path)
            } else {
                local
                    .nix_store
                    .offered(&local.caches, &own.cache, path.hash())
                    .is_some()
            }
        };
        let is_fetchable = own.outputs.iter().all(is_offered);
        let may_be_running = own.may_be_running();
        // A path leaves the queue only after it has entered the cache, so checking in this order cannot miss it.
        let is_on_its_way = || {
            may_push_any(&local.data.queue(), &own.outputs) || own.outputs.iter().all(is_offered)
        };
        // Queueing the outputs takes a moment, so the queue is checked only `RENEWAL_TIMEOUT` after the last report.
        let may_yet_be_pushed = || {
            own.is_pushed
                && own.is_withheld != Some(true)
                && silence < PUSH_TIMEOUT
                && !has_stopped_worker(&local.data.queue())
                && (silence < RENEWAL_TIMEOUT || is_on_its_way())
                && self.is_pushable(build, own)
        };
        if is_fetchable {
            self.builds.lock().remove(&build);
            self.exchange
                .change(|claims, now| claims.finish(build, own.time, now));
        } else if !self.is_signable(&own.cache)
            || (!may_be_running && !may_yet_be_pushed() && self.is_unchanged(build, own))
        {
            self.release(build);
        }
    }

    /// Whether the outputs exist, and the push's filter excludes nothing that they need. Blocks on the disk.
    fn is_pushable(&self, build: BuildId, own: &ClaimedBuild) -> bool {
        let store = &self.context.local.nix_store;
        if own.filter.is_empty() || own.passes_filter {
            let exists = |path: &StorePath| store.is_valid(path) || self.is_cached(own, path);
            return own.outputs.iter().all(exists);
        }
        let Some(closure) = store.closure(&own.outputs) else {
            return false;
        };
        let upstream = UpstreamKeys::for_cache(&own.cache.view());
        let located = closure
            .iter()
            .map(|info| (info, self.locate(own, &upstream, info)));
        let left_out = own.filter.find_exclusions(located);
        let passes = own.outputs.iter().all(|path| !left_out.contains_key(path));
        if let Some(own) = self.builds.lock().get_mut(&build) {
            own.passes_filter = passes;
        }
        passes
    }

    /// Finds where the cache's readers can already get a path. Such a path leaves no gap if the filter excludes it.
    fn locate(
        &self,
        own: &ClaimedBuild,
        upstream: &UpstreamKeys,
        info: &PathInfo,
    ) -> PathAvailability {
        let settings = &own.cache.settings;
        let is_in_cluster = |id| self.context.view.is_kept_elsewhere(id, info.path.hash());
        if self.is_cached(own, &info.path) {
            PathAvailability::Node
        } else if upstream.key_name(info, &settings.store_dir).is_some() {
            PathAvailability::Upstream
        } else if settings.shared_as.is_some_and(is_in_cluster) {
            PathAvailability::Cluster
        } else {
            PathAvailability::Nowhere
        }
    }

    fn is_cached(&self, own: &ClaimedBuild, path: &StorePath) -> bool {
        let row = self.context.local.store.path(&own.cache.name, path.hash());
        matches!(row, Ok(Some(_)))
    }

    /// Whether the hook has not reported the build since `seen`. Nix may have started it again meanwhile.
    fn is_unchanged(&self, build: BuildId, seen: &ClaimedBuild) -> bool {
        let renewed = self.builds.lock().get(&build).map(|own| own.renewed);
        renewed == Some(seen.renewed)
    }
}

impl ClaimedBuild {
    fn may_be_running(&self) -> bool {
        !self.has_ended && self.renewed.elapsed() < RENEWAL_TIMEOUT
    }

    fn elapsed(&self) -> Duration {
        if self.has_ended {
            self.time
        } else {
            self.time.saturating_add(self.renewed.elapsed())
        }
    }
}

/// A build that is not reported for this long is checked. It exceeds the pause between two reports of a hook.
const QUIET: Duration = Duration::from_millis(400);
/// A build that is not reported for this long has ended, or its hook has died.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A claim is released if the outputs have not reached the cache this long after the build's last report.
const PUSH_TIMEOUT: Duration = Duration::from_secs(60);
