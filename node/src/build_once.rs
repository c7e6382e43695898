//! Implements `build-once`, which keeps the members of a cluster from building a derivation twice. It tells Nix's build
//! hook whether to build, to wait for another member's build, or to fetch the outputs that a finished build offers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::builds::claims;
use attic_p2p::builds::waiter::{BuildDecision, BuildWaiter};
use attic_p2p::ids::{BuildId, CacheId};
use attic_store::StorePath;
use parking_lot::Mutex;

use crate::api::builds::{
    BuildAdvice, BuildAdviceRequest, BuildEndEvent, BuildHookReport, BuildOutputs, BuildView,
    BuildingMember, NixCommand, OfferedOutputs, main_output,
};
use crate::build_once::own::{ClaimedBuilds, build_id};
use crate::cluster::member::Member;
use crate::cluster::requests::claims::BuildClaimExchange;
use crate::fetch::source::nix_stores::NixStoreSource;
use crate::sys::expiring_map::{ExpiringMap, expiring_map};

pub(crate) mod own;

/// Handles the requests and reports of this machine's build hook. There is one for each cluster membership.
pub(crate) struct BuildAdvisor {
    member: Arc<Member>,
    /// Exchanges claims with the other members, and has the table of all known claims.
    pub(crate) exchange: Arc<BuildClaimExchange>,
    pub(crate) own: Arc<ClaimedBuilds>,
    nix_stores: Arc<NixStoreSource>,
    /// The wait state of each Nix command, by its process id, with the time of its last request.
    waiters: Mutex<BTreeMap<u32, (BuildWaiter, Instant)>>,
    /// The main outputs of the builds that Nix waits for.
    awaited: Mutex<ExpiringMap<BuildId, StorePath>>,
    /// The fetched builds that the metrics have counted. Several commands may have waited for the same build.
    counted: Mutex<ExpiringMap<BuildId, ()>>,
}

impl BuildAdvisor {
    pub(crate) fn new(member: Arc<Member>, nix_stores: Arc<NixStoreSource>) -> Self {
        let context = &member.context;
        let exchange = Arc::new(BuildClaimExchange::new(context.clone()));
        let own = ClaimedBuilds::new(context.clone(), Arc::clone(&exchange));
        Self {
            own: Arc::new(own),
            waiters: Mutex::default(),
            awaited: Mutex::new(expiring_map(AWAITED_TTL, AWAITED_MAX)),
            counted: Mutex::new(expiring_map(WAITER_TTL, AWAITED_MAX)),
            exchange,
            member,
            nix_stores,
        }
    }

    /// Advises the hook. A build that would start now is claimed, unless another member has claimed it first. If the
    /// future is dropped, the claim expires like one that is not renewed.
    pub(crate) async fn advise(&self, request: BuildAdviceRequest) -> BuildAdvice {
        let BuildAdviceRequest {
            command, outputs, ..
        } = &request;
        self.apply_events(command, &request.events);
        let advice = self.decide_advice(command, outputs);
        let starts = advice == BuildAdvice::Build && request.would_start;
        let claim = starts.then(|| self.own.begin(command, outputs, Duration::ZERO));
        let Some((build, cache)) = claim.flatten() else {
            return advice;
        };
        self.exchange.propose(build, cache).await;
        // The replies to the proposal may have brought another member's claim, so the decision is made again.
        let advice = self.decide_advice(command, outputs);
        match advice {
            BuildAdvice::Build => self.own.confirm(build),
            BuildAdvice::Wait(_) | BuildAdvice::Fetch(_) => self.own.release(build),
        }
        advice
    }

    /// Renews the claims of the running builds, and returns the offers for the builds that the command waits for.
    pub(crate) fn report(&self, report: BuildHookReport) -> Vec<OfferedOutputs> {
        let command = &report.command;
        // This keeps the command's waiter from expiring while the command runs.
        self.with_waiter(command, |_| ());
        self.apply_events(command, &report.events);
        for (outputs, millis) in &report.running {
            self.own
                .renew(command, outputs, Duration::from_millis(*millis));
        }
        let offer = |outputs: &Vec<StorePath>| match self.decide_advice(command, outputs) {
            BuildAdvice::Fetch(offer) => Some(offer),
            BuildAdvice::Build | BuildAdvice::Wait(_) => None,
        };
        report.waiting.iter().filter_map(offer).collect()
    }

    fn apply_events(&self, command: &NixCommand, events: &[(BuildOutputs, BuildEndEvent)]) {
        for (outputs, event) in events {
            let Some(build) = build_id(outputs) else {
                continue;
            };
            match event {
                BuildEndEvent::Ended => self.own.end(build),
                BuildEndEvent::Fetched => self.count_fetched(build),
                BuildEndEvent::NotFetched => {
                    self.member.context.local.metrics.builds.not_fetched.inc();
                    self.with_waiter(command, |waiter| {
                        self.exchange
                            .read(|claims, _| waiter.fetch_failed(claims, build))
                    });
                }
            }
        }
    }

    /// Returns the running builds of all members, the longest-running first.
    pub(crate) fn under_way(&self) -> Vec<BuildView> {
        let others = self
            .exchange
            .read(|claims, now| claims.remote_builds(now).collect::<Vec<_>>());
        let mut views = self.own.views();
        views.extend(others.into_iter().map(|(build, builder)| {
            let path = self.awaited.lock().find(&build, Instant::now()).cloned();
            let BuildingMember { member, seconds } = self.describe_builder(builder);
            BuildView {
                is_awaited: path.is_some(),
                member: Some(member),
                path,
                seconds,
            }
        }));
        views.sort_by_key(|view| std::cmp::Reverse(view.seconds));
        views
    }

    fn decide_advice(&self, command: &NixCommand, outputs: &[StorePath]) -> BuildAdvice {
        let local = &self.member.context.local;
        // Outputs may come from the builder's Nix store, so a node that fetches from no such store never waits.
        if !local.config.nix_store.take {
            return BuildAdvice::Build;
        }
        let Some(build) = build_id(outputs) else {
            return BuildAdvice::Build;
        };
        let name_of = |cache: CacheId| Some(local.caches.find_shared(&cache)?.name.clone());
        let uses = |cache| name_of(cache).is_some_and(|name| command.caches.contains(&name));
        let advice = self.with_waiter(command, |waiter| {
            self.exchange
                .read(|claims, now| waiter.advise(claims, build, uses, now))
        });
        match advice {
            BuildDecision::Build => BuildAdvice::Build,
            BuildDecision::Wait(builder) => {
                if let Some(path) = main_output(outputs) {
                    let mut awaited = self.awaited.lock();
                    awaited.insert(build, path.clone(), 1, Instant::now());
                }
                BuildAdvice::Wait(self.describe_builder(builder))
            }
            BuildDecision::Fetch(builder, left) => {
                // The builder's filter may not list the new outputs yet, so lookups must query it anyway.
                for output in outputs {
                    self.nix_stores.expect_path(builder.node, *output.hash());
                }
                name_of(builder.cache).map_or(BuildAdvice::Build, |cache| {
                    BuildAdvice::Fetch(OfferedOutputs {
                        outputs: outputs.to_vec(),
                        builder: self.describe_builder(builder),
                        seconds_left: left.as_secs(),
                        cache,
                    })
                })
            }
        }
    }

    fn count_fetched(&self, build: BuildId) {
        let mut counted = self.counted.lock();
        let now = Instant::now();
        if counted.find(&build, now).is_none() {
            counted.insert(build, (), 1, now);
            let result = self.exchange.read(|claims, _| claims.result(build));
            let metrics = &self.member.context.local.metrics.builds;
            metrics.fetched.inc();
            let seconds = result.map_or(0.0, |builder| builder.time.as_secs_f64());
            metrics.saved.inc_by(seconds);
        }
    }

    /// Runs `work` on the command's waiter, which limits its waits and remembers the members that failed to deliver.
    fn with_waiter<T>(&self, command: &NixCommand, work: impl FnOnce(&mut BuildWaiter) -> T) -> T {
        let mut waiters = self.waiters.lock();
        let now = Instant::now();
        waiters.retain(|_, (_, used)| now - *used < WAITER_TTL);
        let local = &self.member.context.local;
        let new = || (BuildWaiter::new(local.config.build_once.wait_max), now);
        let (waiter, used) = waiters.entry(command.id).or_insert_with(new);
        *used = now;
        work(waiter)
    }

    fn describe_builder(&self, builder: claims::PeerBuildInfo) -> BuildingMember {
        BuildingMember {
            member: self
                .member
                .names
                .display_name(&self.member.context.network, builder.node),
            seconds: builder.time.as_secs_f64().round() as u64,
        }
    }
}

/// A short time is enough, because a waiting hook reports several times a second.
const AWAITED_TTL: Duration = Duration::from_secs(2);
const AWAITED_MAX: usize = 4096;
const WAITER_TTL: Duration = Duration::from_secs(60);
