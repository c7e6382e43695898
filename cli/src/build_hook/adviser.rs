//! The part of Nix's build hook that decides whether to build a derivation or to wait for a member that builds it.
//!
//! It requests advice from the local node, claims builds, and fetches the outputs that members offer. This code has its
//! own thread, so it may block and fail. Of Nix's settings, the node learns only which of its caches Nix uses.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use attic_node_core::api::CacheView;
use attic_node_core::api::builds::{
    BuildAdvice, BuildAdviceRequest, BuildEndEvent, BuildHookReport, BuildOutputs, BuildingMember,
    NixCommand, OfferedOutputs, main_output,
};
use attic_store::derivation::{is_substitutable_by_inputs, outputs};
use tokio::runtime::{self, Runtime};
use tokio::time::timeout;

use crate::args::GlobalArgs;
use crate::build_hook::fetch::OutputFetches;
use crate::build_hook::protocol::HookRequest;
use crate::build_hook::running::{ClaimTrigger, RunningBuilds};
use crate::build_hook::slots::{BuildSlots, is_buildable_here};
use crate::client::{Client, RetryPolicy};
use crate::context::Context;
use crate::format::elapsed;
use crate::machine::caches::url_in_use;
use crate::machine::hook;
use crate::machine::unit::{push_filter, pushed_cache};
use crate::nix::settings::NixSettings;
use crate::ui::Ui;

pub(super) struct AdviceQuery {
    pub(super) request: HookRequest,
    /// Whether the build would run on this machine, because no remote builder takes it.
    pub(super) is_local: bool,
    pub(super) was_postponed: bool,
}

impl AdviceQuery {
    /// Whether the node need not be queried until a build slot is free, at which point Nix repeats its request. A
    /// postponed build needs advice even without a slot, because it must keep waiting or have its outputs fetched.
    pub(super) fn needs_slot(&self) -> bool {
        self.is_local && !self.was_postponed
    }
}

#[derive(Default)]
pub(super) struct HookAdvice {
    pub(super) must_wait: bool,
    pub(super) message: Option<String>,
    /// Whether the node was not queried, because all build slots are taken.
    pub(super) are_slots_full: bool,
}

pub(super) struct BuildAdviser {
    /// The id of the Nix process that has started the hook.
    id: u32,
    settings: NixSettings,
    runtime: Runtime,
    client: Client,
    /// The description of the running Nix command that goes with each query. `calling_nix` computes it once.
    command: Option<NixCommand>,
    last_response_at: Instant,
    running: RunningBuilds,
    fetches: OutputFetches,
    /// The postponed builds, each with the member that the last message to the user named, and that message's time.
    waiting: BTreeMap<BuildOutputs, (String, Instant)>,
    slots: BuildSlots,
    /// Events that have not been reported to the node yet.
    events: Vec<(BuildOutputs, BuildEndEvent)>,
}

impl BuildAdviser {
    /// Whether this Nix would take outputs that are fetched into the machine's own store.
    pub(super) fn is_useful(settings: &NixSettings) -> bool {
        settings.get("substitute") == Some("true")
            && settings.get("store").is_some_and(is_own_store)
    }

    /// Connects to the node that runs as this machine's service. Returns `None` if this user has no token for it.
    pub(super) fn new(id: u32, settings: NixSettings) -> Option<Self> {
        let context = Context::new(&GlobalArgs::default(), Ui::new());
        let client = context.for_service().ok()?.client().ok()?;
        client.token_text()?;
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        Some(Self {
            runtime: runtime.ok()?,
            client: client.with_retries(RetryPolicy::NONE),
            command: None,
            last_response_at: Instant::now(),
            slots: BuildSlots::of(&settings),
            running: RunningBuilds::default(),
            fetches: OutputFetches::default(),
            waiting: BTreeMap::new(),
            events: Vec::new(),
            id,
            settings,
        })
    }

    /// Decides whether Nix must postpone the build. Returns `None` if the node gives no advice.
    pub(super) fn advise(&mut self, query: &AdviceQuery) -> Option<HookAdvice> {
        let request = &query.request;
        self.collect_ended_builds(Some(&request.derivation));

        // With one slot free, Nix sets `has_free_slot` for every ready derivation, so the slots are counted here too.
        let are_slots_full = !request.has_free_slot || self.running.len() >= self.slots.jobs;
        if are_slots_full && query.needs_slot() {
            return Some(HookAdvice {
                are_slots_full,
                ..HookAdvice::default()
            });
        }
        let Some(outputs) = shared_outputs(request) else {
            return Some(HookAdvice::default());
        };
        // A build starts at once only if it has both a slot and one of Nix's build users.
        let has_slot =
            query.is_local && !are_slots_full && is_buildable_here(&self.settings, request);
        let would_start = has_slot && self.running.len() < self.slots.users;
        self.collect_ended_fetches();
        if self.fetches.is_running(&outputs) {
            return Some(HookAdvice {
                must_wait: true,
                ..HookAdvice::default()
            });
        }

        let claim = self.when_to_claim(request, &outputs);
        let advice = self.calling_nix().and_then(|command| {
            let request = BuildAdviceRequest {
                command,
                outputs: outputs.clone(),
                would_start: would_start && claim == ClaimTrigger::Now,
                events: std::mem::take(&mut self.events),
            };
            self.call(async |client| client.build_advice(&request).await.ok())
        });
        let mut result = advice.map(|advice| self.apply_advice(advice, &outputs));
        if would_start && result.as_ref().is_none_or(|result| !result.must_wait) {
            self.running.add(&request.derivation, outputs, claim);
        } else if let Some(result) = &mut result {
            // With a slot but no free build user, postpone: Nix would wait as long for one, then build without a query.
            result.must_wait |= has_slot;
        }
        result
    }

    /// Decides when to claim a build. Normally that is at once, since a late claim risks a duplicate build. But builds
    /// that bypass the hook can take the free slot again and again, and members would then wait in vain. So if Nix has
    /// already denied this build a slot, and the builds ahead of it may fill all slots, it is claimed only once begun.
    fn when_to_claim(&self, request: &HookRequest, outputs: &BuildOutputs) -> ClaimTrigger {
        if !self.running.was_passed_over(&request.derivation) {
            return ClaimTrigger::Now;
        }
        match self.running.count_ahead(self.id, outputs) {
            Some(ahead) if ahead < self.slots.jobs => ClaimTrigger::Now,
            Some(_) | None => ClaimTrigger::OnceBegun,
        }
    }

    /// Stops waiting for a build whose advice came too late, since Nix may be building it already.
    pub(super) fn forget(&mut self, query: &AdviceQuery) {
        if let Some(outputs) = shared_outputs(&query.request) {
            self.waiting.remove(&outputs);
        }
    }

    /// Whether a fetch runs. The caller then polls often, to report its end before Nix finishes and kills the hook.
    pub(super) fn is_fetching(&self) -> bool {
        !self.fetches.is_idle()
    }

    pub(super) fn has_pending_events(&mut self) -> bool {
        self.collect_ended_fetches();
        !self.events.is_empty()
    }

    /// Renews the claims, and fetches the outputs that members now offer. Returns `None` if the node does not respond.
    pub(super) fn report(&mut self) -> Option<()> {
        self.collect_ended_builds(None);
        let postponed = self.waiting.keys();
        let waiting = postponed.filter(|outputs| !self.fetches.was_tried(outputs));
        let offers = self.send_report(waiting.take(WAITING_MAX).cloned().collect())?;
        for offer in offers {
            if self.waiting.contains_key(&offer.outputs) {
                self.start_fetch(&offer);
            }
        }
        Some(())
    }

    /// Acts on the node's advice. The user gets a message when a wait begins, changes member, lasts long, or fails.
    fn apply_advice(&mut self, advice: BuildAdvice, outputs: &BuildOutputs) -> HookAdvice {
        let name = main_output(outputs).map_or("", |path| path.name());
        let last_shown = self.waiting.remove(outputs);
        let was_tried = self.fetches.was_tried(outputs);
        let (BuildingMember { member, seconds }, activity, progress) = match advice {
            BuildAdvice::Wait(builder) if !was_tried => {
                (builder, "waiting for", "has been building for")
            }
            BuildAdvice::Fetch(offer) if offer.outputs == *outputs && self.start_fetch(&offer) => {
                (offer.builder, "fetching", "has built in")
            }
            BuildAdvice::Build | BuildAdvice::Wait(_) | BuildAdvice::Fetch(_) => {
                let message = last_shown.map(|(member, _)| match was_tried {
                    true => format!("could not fetch {name} from {member}"),
                    false => format!("no longer waiting for {name}: {member} has no result, is gone, or takes too long"),
                });
                return HookAdvice {
                    message,
                    ..HookAdvice::default()
                };
            }
        };
        let still_current =
            last_shown.filter(|(known, at)| *known == member && at.elapsed() < REMINDER_AFTER);
        let time = elapsed(seconds);
        let text = format!("{activity} {name}, which {member} {progress} {time}");
        let message = still_current.is_none().then_some(text);
        let last_message = still_current.unwrap_or((member, Instant::now()));
        self.waiting.insert(outputs.clone(), last_message);
        HookAdvice {
            must_wait: true,
            message,
            are_slots_full: false,
        }
    }

    /// Starts to fetch the offered outputs. Returns whether the fetch is running or will start later.
    fn start_fetch(&mut self, offer: &OfferedOutputs) -> bool {
        let Some(url) = url_in_use(&self.settings, self.client.endpoint(), &offer.cache) else {
            return false;
        };
        if self.fetches.was_tried(&offer.outputs) {
            return false;
        }
        self.fetches.start(offer, url, &self.settings);
        true
    }

    fn collect_ended_fetches(&mut self) {
        let is_node_gone = self.last_response_at.elapsed() >= SILENCE_MAX;
        self.events.extend(self.fetches.take_ended(is_node_gone));
    }

    fn collect_ended_builds(&mut self, requested_derivation: Option<&str>) {
        let ended = self.running.take_ended(requested_derivation).into_iter();
        self.events
            .extend(ended.map(|outputs| (outputs, BuildEndEvent::Ended)));
    }

    /// Reports to the node, and returns its offers. Lost events are not resent: the claims then expire by themselves,
    /// and `fetches` still keeps a build from being fetched twice.
    fn send_report(&mut self, waiting: Vec<BuildOutputs>) -> Option<Vec<OfferedOutputs>> {
        let report = BuildHookReport {
            events: std::mem::take(&mut self.events),
            command: self.calling_nix()?,
            running: self.running.claimed_builds(),
            waiting,
        };
        self.call(async |client| client.report_builds(&report).await.ok())
    }

    /// Describes which caches this Nix trusts and pushes to, so that the node knows whose builds it can use and share.
    fn calling_nix(&mut self) -> Option<NixCommand> {
        if self.command.is_none() {
            let caches = self.call(async |client| client.caches().await.ok())?;
            let is_used = |cache: &CacheView| {
                url_in_use(&self.settings, self.client.endpoint(), &cache.name).is_some()
                    && self.settings.has_key(&cache.public_key)
            };
            let filter = push_filter();
            let mut pushes_to = pushed_cache(&self.settings);
            // Under `attic-node exec` for a private cache, the builds are kept out of the machine's automatic pushes.
            if hook::is_exclusive(&self.settings) {
                pushes_to = None;
            }
            let used = caches.into_iter().filter(is_used);
            self.command = Some(NixCommand {
                id: self.id,
                caches: used.map(|cache| cache.name).collect(),
                pushes_to,
                push_exclude: filter.exclude,
                push_size_max: filter.size_max,
            });
        }
        self.command.clone()
    }

    fn call<T>(&mut self, request: impl AsyncFnOnce(&Client) -> Option<T>) -> Option<T> {
        let reply = async { timeout(CALL_TIME_MAX, request(&self.client)).await.ok()? };
        let reply = self.runtime.block_on(reply);
        reply.inspect(|_| self.last_response_at = Instant::now())
    }
}

/// Whether Nix's setting `store` means the machine's own. A daemon passes on the URL by which its
/// client has reached it, or that of the store which it has opened.
fn is_own_store(url: &str) -> bool {
    let (base_url, parameters) = url.split_once('?').unwrap_or((url, ""));
    let is_moved = parameters.split('&').any(|parameter| {
        let name = parameter.split('=').next();
        matches!(name, Some("root" | "real" | "state" | "store"))
    });
    let is_local = matches!(base_url, "" | "auto" | "local" | "local://" | "daemon");
    base_url.starts_with("unix://") || (is_local && !is_moved)
}

/// Returns the derivation's outputs, or `None` if every machine must build it itself: a fixed-output download may be a
/// private source, and the output paths of a content-addressed derivation are not known yet.
///
/// The derivation file exists even on a remote builder: Nix's `tryBuildHook` calls no hook without it.
fn shared_outputs(request: &HookRequest) -> Option<BuildOutputs> {
    let text = fs::read(&request.derivation).ok()?;
    let text = String::from_utf8_lossy(&text);
    let paths = outputs(&text);
    if paths.is_empty() || !is_substitutable_by_inputs(&text) {
        return None;
    }
    paths
        .iter()
        .map(|path| path.strip_prefix("/nix/store/")?.parse().ok())
        .collect()
}

const CALL_TIME_MAX: Duration = Duration::from_secs(2);
/// Fetches are abandoned after this long without a response from the node.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// The most postponed builds in one report. The outputs of the others are fetched when Nix repeats its request.
const WAITING_MAX: usize = 1000;
/// The waiting message is repeated at this interval: an older Nix prints a line each second, which scrolls it away.
const REMINDER_AFTER: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_store_is_known_by_each_of_its_urls() {
        for (url, expected) in [
            ("auto", true),
            ("daemon", true),
            ("local://", true),
            ("local?path-info-cache-size=0", true),
            ("unix:///nix/var/nix/daemon-socket/socket", true),
            ("local?read-only=false&root=/mnt", false),
            ("local:///mnt", false),
            ("/mnt", false),
            ("ssh-ng://builder", false),
        ] {
            assert_eq!(is_own_store(url), expected, "{url}");
        }
    }
}
