//! Finds work that makes no progress, for `status` and the metrics: queued builds that are not pushed, settings that
//! have vanished from nix.conf, and logs that are not written or fetched.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{StorePath, StorePathHash};

use crate::api::inspect::Problem;
use crate::api::inspect::Severity::{Notice, Warning};
use crate::api::own_builds::DroppedBuildCounts;
use crate::auto_push::policy::packages_only;
use crate::auto_push::queue::dropped;
use crate::auto_push::queue::{QueueHealth, QueueStall, roots};
use crate::cluster::context::ClusterContext;
use crate::config::nix_conf::installed::{LostSettings, RECORD};
use crate::config::nix_conf::system_conf_dir;
use crate::metrics::Metrics;
use crate::service::Services;
use crate::service::push::blocker::PushBlocker;
use crate::service::push::own_builds;
use crate::service::push::servers::SoleCopyFindings;
use crate::service::status::log_waits::PendingLogWork;
use crate::sys::clock::unix_now;
use crate::sys::service_manager::restart_command;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// The stalled work at one moment. `find` gathers it; `problems` and `update_metrics` report it.
pub(crate) struct StalledWork {
    queue: Arc<QueueHealth>,
    held_back: Option<Problem>,
    /// Why a push to some cache would not reach the other members now.
    blocker: Option<PushBlocker>,
    /// Whether this node is in a cluster, and no other member is connected.
    is_cut_off: bool,
    is_alone: bool,
    logs: Vec<Problem>,
    /// The lines that are gone from nix.conf although `attic-node install` wrote them. The file `RECORD` lists those.
    lost: LostSettings,
    /// This machine's builds that have no safe copy elsewhere, and would be lost with it.
    pub(crate) own_builds: Option<SoleCopyFindings>,
    pub(crate) dropped: DroppedBuildCounts,
}

impl StalledWork {
    pub(crate) async fn find(services: &Arc<Services>) -> Self {
        services
            .blocking(|services| {
                let dir = services.local.data.queue();
                let queue = own_builds::read_queue(services);
                let privacy = LazyCell::new(|| services.local.privacy.now());
                let is_in_private_cache =
                    |hash: &StorePathHash| !privacy.hash_only_inputs(hash).stored_in.is_empty();
                let cluster = services.cluster.get();
                let caches = services.local.caches.snapshot();
                let mut caches = caches.values();
                let nix_conf = system_conf_dir().join("nix.conf");
                Self {
                    own_builds: own_builds::find_all(services, &queue.entries),
                    dropped: dropped::read(&dir, unix_now(), is_in_private_cache),
                    held_back: held_back_problem(services, &queue),
                    is_alone: cluster.is_none(),
                    is_cut_off: cluster
                        .is_some_and(|cluster| cluster.context.connected().is_empty()),
                    blocker: caches.find_map(|cache| PushBlocker::find(services, cache)),
                    logs: stalled_logs(services),
                    lost: LostSettings::find(RECORD.as_ref(), &nix_conf, &dir),
                    queue,
                }
            })
            .await
    }

    pub(crate) fn update_metrics(&self, metrics: &Metrics) {
        let push = &metrics.push;
        let none = SoleCopyFindings::default();
        let own = &self.own_builds.as_ref().unwrap_or(&none).builds;
        push.queue_paths.set(self.queue.entries.len() as u64);
        let is_stalled = self.queue.stall.is_some() || self.held_back.is_some();
        push.queue_stalled.set(is_stalled.into());
        push.only_here_paths.set(own.only_here_paths);
        push.only_here_bytes.set(own.only_here_bytes);
        push.not_on_server_paths.set(own.not_on_server_paths);
        let health = &metrics.health;
        health.logs_stalled.set(u64::from(!self.logs.is_empty()));
    }

    pub(crate) fn problems(self) -> impl Iterator<Item = Problem> {
        unpushed_problem(&self.queue, self.blocker, self.is_cut_off)
            .or_else(|| failed_push_problem(&self.queue).filter(|_| self.is_alone))
            .into_iter()
            .chain(self.held_back)
            .chain(lost_settings_problems(self.lost))
            .chain(dropped_builds_problem(self.dropped))
            .chain(reserved_builds_problem(self.dropped.reserved))
            .chain(self.logs)
    }
}

fn lost_settings_problems(lost: LostSettings) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !lost.settings.is_empty() {
        problems.push(Warning.of(
            format!(
                "Nix's settings have lost lines that `install` wrote: {}",
                lost.settings.join(", ")
            ),
            "",
            "Run `sudo attic-node install`, which restores them. If a tool manages nix.conf, add them there too.",
        ));
    }
    if let Some((ours, other)) = lost.replaced_hook {
        problems.push(Warning.of(
            "Builds are not pushed, because Nix runs another post-build-hook",
            other,
            format!(
                "Nix runs only one. Add the line `[ ! -x {ours} ] || {ours}` to that script, or remove its setting. Then run `sudo attic-node install`."
            ),
        ));
    }
    problems
}

/// Reports builds that were dropped from the queue. It is only a notice, since it stays for a week whatever one does.
fn dropped_builds_problem(dropped: DroppedBuildCounts) -> Option<Problem> {
    let causes = [
        (
            dropped.collected,
            "deleted by Nix's collector or built in another store",
        ),
        (dropped.too_old, "not pushed within a week"),
        (dropped.queue_full, "refused by a full queue or disk"),
    ];
    let counts: Vec<String> = causes
        .iter()
        .filter(|(builds, _)| *builds > 0)
        .map(|(builds, cause)| format!("{builds} {cause}"))
        .collect();
    if counts.is_empty() {
        return None;
    }
    Some(Notice.of(
        format!(
            "Builds were dropped from the queue in the last seven days: {}",
            counts.join(", ")
        ),
        "",
        "The team does not get them. Build again what you still need, or send it with `attic-node push CACHE PATH`.",
    ))
}

/// Reports that a service leaves builds out although nobody has chosen so. A dedicated builder may rely on pushing all.
pub(super) fn unchosen_builds_problem(services: &Services) -> Option<Problem> {
    let is_chosen =
        !services.local.config.is_system_service() || packages_only::of_service().is_some();
    if is_chosen {
        return None;
    }
    Some(Notice.of(
        "This machine pushes only packages, which is the default",
        "Dotfiles, systems, images and downloads stay here",
        "To confirm that, run `sudo attic-node install --packages-only`. On a dedicated builder, run `sudo attic-node install --packages-only=false` instead. With a module, set `services.attic-node.packagesOnly`.",
    ))
}

/// Reports reserved builds that were never pushed. `attic-node exec` reserves a build to push it itself, and the push
/// service then skips it. But any local user can reserve a build, and an `exec` may be killed before it pushes.
fn reserved_builds_problem(builds: u64) -> Option<Problem> {
    if builds == 0 {
        return None;
    }
    Some(Notice.of(
        format!("Builds were made for a private cache in the last seven days, and no cache of this node has them: {builds}"),
        "",
        "The service does not push them, which is right if an `exec` or a `push` has made them. If nobody ran one, another user has reserved them: send yours with `attic-node push CACHE PATH`.",
    ))
}

/// Reports the first held-back path. One that a user has since pushed by hand is skipped, although it is still queued.
fn held_back_problem(services: &Services, queue: &QueueHealth) -> Option<Problem> {
    let target = own_builds::queue_target(services);
    let privacy = LazyCell::new(|| services.local.privacy.now());
    let is_pushed = |path: &StorePath| {
        let is_in_target = target.as_ref().is_some_and(|target| {
            let listed = services.local.store.listed_path(&target.cache, path.hash());
            listed.is_ok_and(|row| row.is_some())
        });
        is_in_target || privacy.is_in_private_cache(path.hash())
    };
    let (path, reason) = queue
        .held_back(unix_now())
        .find(|(path, _)| !is_pushed(path))?;
    Some(Warning.of(
        "Builds are not pushed, because they are held back",
        format!("{}: {reason}", path.name()),
        "`attic-node queue list` shows why, and the way out.",
    ))
}

/// Reports why queued builds are not pushed. A `blocker` is named as the cause, unless the queue has no worker at all.
/// `NoSigner` means that this node does not have the cache's signing key, and no member that has it is connected.
fn unpushed_problem(
    queue: &QueueHealth,
    blocker: Option<PushBlocker>,
    is_cut_off: bool,
) -> Option<Problem> {
    let waiting = format!("{} in the queue", queue.entries.len());
    if let Some(blocker) = blocker
        && !queue.entries.is_empty()
        && queue.stall != Some(QueueStall::NoWorker)
    {
        let title = format!("Builds wait in the queue, because {}", blocker.cause());
        // A laptop that is away from the team is not unhealthy.
        let severity = if is_cut_off && blocker == PushBlocker::NoSigner {
            Notice
        } else {
            Warning
        };
        return Some(severity.of(title, waiting, blocker.hint()));
    }
    let restart = restart_command("attic-node-push");
    let restart = format!("`{restart}` for the service, or else `attic-node queue run CACHE`.");
    Some(match queue.stall.as_ref()? {
        QueueStall::Failing(cause) => Warning.of(
            "Builds are not pushed, because their pushes fail",
            format!("{waiting}; {cause}"),
            format!("Remove the causes that `attic-node queue list` shows. To try again at once, run {restart}"),
        ),
        QueueStall::NoWorker => Warning.of(
            "Builds are not pushed, because nothing works on their queue",
            waiting,
            format!("Run {restart} To give these builds up, delete `queue` in the data directory."),
        ),
        QueueStall::Hanging => Warning.of(
            "Builds are not pushed, because a push does not end",
            waiting,
            format!("Unless it is a very large one, run {restart}"),
        ),
    })
}

/// Reports a failed push of a build that is not held back. In a cluster, the report on `own_builds` covers that.
fn failed_push_problem(queue: &QueueHealth) -> Option<Problem> {
    let entries = queue.entries.iter();
    let mut waiting = entries.filter(|(_, entry)| entry.hold.is_none());
    let detail = waiting
        .find_map(|(path, entry)| Some(format!("{}: {}", path.name(), entry.reason.as_ref()?)))?;
    let hint = "It is tried again. `attic-node queue list` shows the cause.";
    Some(Notice.of("The push of a queued build has failed", detail, hint))
}

fn stalled_logs(services: &Services) -> Vec<Problem> {
    let Some(cluster) = services.cluster.get() else {
        return Vec::new();
    };
    let stalled = services.status.log_stalls.lock().stalled(Instant::now());
    let mut problems = Vec::new();
    let mut ahead = Vec::new();
    for wait in stalled {
        match wait {
            PendingLogWork::Append(_) => problems.push(Warning.of(
                "This node cannot write its log, so the cluster does not learn of its changes",
                "",
                "Check the node's disk, and see its messages. A damaged log is repaired from another member: start one.",
            )),
            PendingLogWork::Fetch(member) => ahead.push(cluster.member.name_of(member)),
        }
    }
    let members = cluster.context.view.members();
    let mut too_long: Vec<_> = members.iter().map(|member| member.node).collect();
    too_long.retain(|node| cluster.context.view.is_too_long(*node));
    if !too_long.is_empty() {
        problems.push(Warning.of(
            "This node misses new paths of members whose logs are too long",
            cluster.names_of(too_long).join(", "),
            "Raise `mesh.log-max` and restart the node, or remove paths of those members.",
        ));
    } else if !ahead.is_empty() {
        problems.push(Warning.of(
            "This node does not catch up with the cluster's logs, and misses new paths",
            format!("it is behind {}", ahead.join(", ")),
            "Check the node's disk, clock and network, and see its messages. `attic-node peers` shows how far it is behind.",
        ));
    }
    problems
}

/// A worker that checks the logs regularly, so that the first `status` knows how long they have been stalled.
/// It also prunes the garbage collector roots of the push queue, which may have no worker.
pub(crate) struct LogStallWatcher(pub(crate) Arc<Services>);

impl Worker for LogStallWatcher {
    type Error = !;

    fn name(&self) -> &'static str {
        "log watcher"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let waits = match self.0.cluster.get() {
            Some(cluster) => blocking(move || log_waits(&cluster.context)).await,
            None => Vec::new(),
        };
        self.0
            .status
            .log_stalls
            .lock()
            .observe(waits, Instant::now());
        let queue = self.0.local.data.queue();
        blocking(move || roots::prune(&queue, unix_now())).await;
        Ok(CHECK_INTERVAL)
    }
}

/// Measures the outstanding log work: the bytes to append to this node's log, and the segments to fetch from each
/// connected member. `Append` is keyed by the log's end, so each write resets its stall timer.
fn log_waits(context: &ClusterContext) -> Vec<(PendingLogWork, u64)> {
    let view = &context.view;
    let unwritten = view.replica().backlog().queued_bytes;
    let mut waits = vec![(PendingLogWork::Append(view.log_end()), unwritten as u64)];
    for peer in &context.network.status().peers {
        if let Some(lag) = view.lag(peer.node) {
            waits.push((PendingLogWork::Fetch(peer.node), lag.behind));
        }
    }
    waits
}

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
