//! The part of the build hook that requests advice from the node, reports builds to it, and starts fetches. It may
//! block and fail. Of Nix's settings, the node learns only which of its caches Nix uses.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use attic_node_core::api::CacheView;
use attic_node_core::api::builds::{
    BuildAdvice, BuildAdviceRequest, BuildEvent, BuildHookReport, BuildOffer, BuildOutputs,
    BuildingMember, NixCommand, main_output,
};
use attic_node_core::nix_store::derivation::{is_substitutable_by_inputs, outputs};
use tokio::runtime::{self, Runtime};
use tokio::time::timeout;

use crate::args::GlobalArgs;
use crate::build_hook::fetch::Fetches;
use crate::build_hook::protocol::Request;
use crate::build_hook::running::{Claim, Running};
use crate::build_hook::slots::{Slots, can_build};
use crate::client::{Client, RetryPolicy};
use crate::context::Context;
use crate::format::elapsed;
use crate::machine::caches::url_in_use;
use crate::machine::hook;
use crate::machine::unit::{push_filter, pushed_cache};
use crate::nix::effect::Settings;
use crate::ui::Ui;

pub(super) struct Question {
    pub(super) request: Request,
    /// Whether the build would run on this machine, because no remote builder takes it.
    pub(super) is_local: bool,
    pub(super) was_postponed: bool,
}

impl Question {
    /// Whether the query to the node can wait until a build slot is free. Nix then repeats its request.
    pub(super) fn needs_slot(&self) -> bool {
        self.is_local && !self.was_postponed
    }
}

#[derive(Default)]
pub(super) struct Answer {
    pub(super) must_wait: bool,
    /// A line to show to the user.
    pub(super) note: Option<String>,
    /// Whether the node was not queried, because all build slots are taken.
    pub(super) is_full: bool,
}

pub(super) struct Adviser {
    id: u32,
    settings: Settings,
    runtime: Runtime,
    client: Client,
    /// Describes this Nix process to the node. Set after the node's first response.
    command: Option<NixCommand>,
    answered_at: Instant,
    running: Running,
    fetches: Fetches,
    /// The postponed builds, each with the member that the last message to the user named, and that message's time.
    waiting: BTreeMap<BuildOutputs, (String, Instant)>,
    slots: Slots,
    /// Events that have not been reported to the node yet.
    events: Vec<(BuildOutputs, BuildEvent)>,
}

impl Adviser {
    /// Whether this Nix would take outputs that are fetched into the machine's own store.
    pub(super) fn is_useful(settings: &Settings) -> bool {
        settings.get("substitute") == Some("true")
            && settings.get("store").is_some_and(is_own_store)
    }

    /// Returns `None` if the user may not manage the service.
    pub(super) fn new(id: u32, settings: Settings) -> Option<Adviser> {
        let service = Context::new(&GlobalArgs::default(), Ui::new())
            .of_service()
            .ok()?;
        let client = service
            .client()
            .ok()
            .filter(|client| client.token_text().is_some())?;
        Some(Adviser {
            runtime: runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .ok()?,
            client: client.with_retries(RetryPolicy::NONE),
            command: None,
            answered_at: Instant::now(),
            slots: Slots::of(&settings),
            running: Running::default(),
            fetches: Fetches::default(),
            waiting: BTreeMap::new(),
            events: Vec::new(),
            id,
            settings,
        })
    }

    /// Decides whether Nix must postpone the build. Returns `None` if the node gives no advice.
    pub(super) fn answer(&mut self, question: &Question) -> Option<Answer> {
        let request = &question.request;
        self.note_ends(Some(&request.derivation));

        // Nix offers all ready derivations for one free slot, so the slots are counted here.
        let is_full = !request.has_free_slot || self.running.len() >= self.slots.jobs;
        if is_full && question.needs_slot() {
            return Some(Answer {
                is_full,
                ..Answer::default()
            });
        }
        let Some(outputs) = shared_outputs(request) else {
            return Some(Answer::default());
        };
        let has_slot = question.is_local && !is_full && can_build(&self.settings, request);
        let would_start = has_slot && self.running.len() < self.slots.users;
        self.note_fetches();
        if self.fetches.is_running(&outputs) {
            return Some(Answer {
                must_wait: true,
                ..Answer::default()
            });
        }

        let claim = self.when_to_claim(request, &outputs);
        let advice = self.command().and_then(|command| {
            let request = BuildAdviceRequest {
                command,
                outputs: outputs.clone(),
                would_start: would_start && claim == Claim::Now,
                events: std::mem::take(&mut self.events),
            };
            self.call(async |client| client.build_advice(&request).await.ok())
        });
        let mut answer = advice.map(|advice| self.follow(advice, &outputs));
        if would_start && answer.as_ref().is_none_or(|answer| !answer.must_wait) {
            self.running.add(&request.derivation, outputs, claim);
        } else if let Some(answer) = &mut answer {
            // No build user is free. Nix would wait just as long for one, and then build without a new request.
            answer.must_wait |= has_slot;
        }
        answer
    }

    /// Decides when to claim a build, given that small local builds can take the free slot again and again. Their count
    /// may be too high, which risks a duplicate build, so it is used only once Nix has passed this build over.
    fn when_to_claim(&self, request: &Request, outputs: &BuildOutputs) -> Claim {
        if !self.running.was_passed_over(&request.derivation) {
            return Claim::Now;
        }
        match self.running.count_ahead(self.id, outputs) {
            Some(ahead) if ahead < self.slots.jobs => Claim::Now,
            Some(_) | None => Claim::OnceBegun,
        }
    }

    /// Stops waiting for a build whose advice came too late, since Nix may be building it already.
    pub(super) fn forget(&mut self, question: &Question) {
        if let Some(outputs) = shared_outputs(&question.request) {
            self.waiting.remove(&outputs);
        }
    }

    /// Whether a fetch runs. Its end is reported at once: Nix may finish and kill the hook.
    pub(super) fn is_fetching(&self) -> bool {
        !self.fetches.is_idle()
    }

    pub(super) fn has_news(&mut self) -> bool {
        self.note_fetches();
        !self.events.is_empty()
    }

    /// Renews the claims, and fetches the outputs that members now offer. Returns `None` if the node does not respond.
    pub(super) fn report(&mut self) -> Option<()> {
        self.note_ends(None);
        let waiting = self
            .waiting
            .keys()
            .filter(|outputs| !self.fetches.was_tried(outputs));
        let offers = self.send_report(waiting.take(WAITING_MAX).cloned().collect())?;
        for offer in offers {
            if self.waiting.contains_key(&offer.outputs) {
                self.fetch(&offer);
            }
        }
        Some(())
    }

    fn follow(&mut self, advice: BuildAdvice, outputs: &BuildOutputs) -> Answer {
        let name = main_output(outputs).map_or("", |path| path.name());
        let told = self.waiting.remove(outputs);
        let was_tried = self.fetches.was_tried(outputs);
        let (BuildingMember { member, seconds }, verb, progress) = match advice {
            BuildAdvice::Wait(builder) if !was_tried => {
                (builder, "waiting for", "has been building for")
            }
            BuildAdvice::Fetch(offer) if offer.outputs == *outputs && self.fetch(&offer) => {
                (offer.builder, "fetching", "has built in")
            }
            BuildAdvice::Build | BuildAdvice::Wait(_) | BuildAdvice::Fetch(_) => {
                let note = told.map(|(member, _)| match was_tried {
                    true => format!("could not fetch {name} from {member}"),
                    false => format!("no longer waiting for {name}: {member} has no result, is gone, or takes too long"),
                });
                return Answer {
                    note,
                    ..Answer::default()
                };
            }
        };
        let told = told.filter(|(known, at)| *known == member && at.elapsed() < REMINDER_AFTER);
        let note = told.is_none().then(|| {
            format!(
                "{verb} {name}, which {member} {progress} {}",
                elapsed(seconds)
            )
        });
        self.waiting
            .insert(outputs.clone(), told.unwrap_or((member, Instant::now())));
        Answer {
            must_wait: true,
            note,
            is_full: false,
        }
    }

    /// Starts to fetch the offered outputs. Returns whether the fetch is running or will start later.
    fn fetch(&mut self, offer: &BuildOffer) -> bool {
        let Some(url) = url_in_use(&self.settings, self.client.endpoint(), &offer.cache) else {
            return false;
        };
        if self.fetches.was_tried(&offer.outputs) {
            return false;
        }
        self.fetches.start(offer, url, &self.settings);
        true
    }

    fn note_fetches(&mut self) {
        let is_gone = self.answered_at.elapsed() >= SILENCE_MAX;
        self.events.extend(self.fetches.take_ended(is_gone));
    }

    fn note_ends(&mut self, asked: Option<&str>) {
        let ended = self.running.take_ended(asked).into_iter();
        self.events
            .extend(ended.map(|outputs| (outputs, BuildEvent::Ended)));
    }

    /// Sends each event only once. If events are lost, claims lapse, and still no build is fetched twice.
    fn send_report(&mut self, waiting: Vec<BuildOutputs>) -> Option<Vec<BuildOffer>> {
        let report = BuildHookReport {
            events: std::mem::take(&mut self.events),
            command: self.command()?,
            running: self.running.list(),
            waiting,
        };
        self.call(async |client| client.report_builds(&report).await.ok())
    }

    fn command(&mut self) -> Option<NixCommand> {
        if self.command.is_none() {
            let caches = self.call(async |client| client.caches().await.ok())?;
            let is_used = |cache: &CacheView| {
                url_in_use(&self.settings, self.client.endpoint(), &cache.name).is_some()
                    && self.settings.has_key(&cache.public_key)
            };
            let filter = push_filter();
            let mut pushes_to = pushed_cache(&self.settings);
            if hook::is_exclusive(&self.settings) {
                pushes_to = None;
            }
            self.command = Some(NixCommand {
                id: self.id,
                caches: caches
                    .into_iter()
                    .filter(is_used)
                    .map(|cache| cache.name)
                    .collect(),
                pushes_to,
                push_exclude: filter.exclude,
                push_size_max: filter.size_max,
            });
        }
        self.command.clone()
    }

    fn call<T>(&mut self, request: impl AsyncFnOnce(&Client) -> Option<T>) -> Option<T> {
        let reply = async { timeout(CALL_TIME_MAX, request(&self.client)).await.ok()? };
        self.runtime
            .block_on(reply)
            .inspect(|_| self.answered_at = Instant::now())
    }
}

/// Whether Nix's setting `store` means the machine's own. A daemon passes on the URL by which its
/// client has reached it, or that of the store which it has opened.
fn is_own_store(url: &str) -> bool {
    let (place, parameters) = url.split_once('?').unwrap_or((url, ""));
    let is_moved = parameters.split('&').any(|parameter| {
        let name = parameter.split('=').next();
        matches!(name, Some("root" | "real" | "state" | "store"))
    });
    let is_local = matches!(place, "" | "auto" | "local" | "local://" | "daemon");
    place.starts_with("unix://") || (is_local && !is_moved)
}

/// Returns the derivation's outputs, or `None` if every machine builds it itself: a download may be a private source,
/// and the paths of a content-addressed derivation are not known yet.
///
/// The derivation file exists even on a remote builder: Nix's `tryBuildHook` calls no hook without it.
fn shared_outputs(request: &Request) -> Option<BuildOutputs> {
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
