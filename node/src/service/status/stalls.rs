//! Finds work that waits and makes no progress: builds to push, and the cluster's logs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::api::insight::Problem;
use crate::api::insight::Severity::Warning;
use crate::metrics::Metrics;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::push::hindrance::Hindrance;
use crate::service::state::log_waits::LogWait;
use crate::sys::push_queue::{QueueHealth, QueueStall};
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

pub(crate) struct Stalls {
    queue: QueueHealth,
    hindrance: Option<Hindrance>,
    logs: Vec<Problem>,
}

impl Stalls {
    pub(crate) async fn find(services: &Arc<Services>) -> Stalls {
        services
            .blocking(|services| Stalls {
                queue: services.probes.queue(&services.local.data.queue()),
                hindrance: services
                    .local
                    .caches
                    .snapshot()
                    .values()
                    .find_map(|cache| Hindrance::of(services, cache)),
                logs: stalled_logs(services),
            })
            .await
    }

    pub(crate) fn measure(&self, metrics: &Metrics) {
        let push = &metrics.push;
        push.queue_paths.set(self.queue.paths);
        push.queue_stalled.set(self.queue.stall.is_some().into());
        metrics.logs_stalled.set(u64::from(!self.logs.is_empty()));
    }

    pub(crate) fn problems(self) -> impl Iterator<Item = Problem> {
        unpushed(self.queue, self.hindrance)
            .into_iter()
            .chain(self.logs)
    }
}

fn unpushed(queue: QueueHealth, hindrance: Option<Hindrance>) -> Option<Problem> {
    let waiting = format!("{} in the queue", queue.paths);
    if let Some(hindrance) = hindrance
        && queue.paths > 0
        && queue.stall != Some(QueueStall::NoWorker)
    {
        let title = format!("Builds wait in the queue, because {}", hindrance.cause());
        return Some(Warning.of(title, waiting, hindrance.remedy()));
    }
    let restart =
        format!("{RESTART_PUSHER} for the service, or else `attic-node queue run CACHE`.");
    Some(match queue.stall? {
        QueueStall::Failing(cause) => Warning.of(
            "Builds are not pushed, because their pushes fail",
            format!("{waiting}; {cause}"),
            format!("Remove the causes that `attic-node queue list` shows. To try again at once, run {restart}"),
        ),
        QueueStall::NoWorker => Warning.of(
            "Builds are not pushed, because nothing works on their queue",
            waiting,
            format!("Run {restart} If pushing was turned off, delete `queue` in the data directory."),
        ),
        QueueStall::Hanging => Warning.of(
            "Builds are not pushed, because a push does not end",
            waiting,
            format!("Unless it is a very large one, run {restart}"),
        ),
    })
}

fn stalled_logs(services: &Services) -> Vec<Problem> {
    let Some(cluster) = services.cluster.get() else {
        return Vec::new();
    };
    let stalled = services.log_waits.lock().stalled(Instant::now());
    let mut problems = Vec::new();
    let mut ahead = Vec::new();
    for wait in stalled {
        match wait {
            LogWait::Append(_) => problems.push(Warning.of(
                "This node cannot write its log, so the cluster does not learn of its changes",
                "",
                "Check the node's disk, and see its messages. A damaged log is repaired from another member: start one.",
            )),
            LogWait::Fetch(member) => ahead.push(cluster.name_of(member)),
        }
    }
    let too_long: Vec<String> = cluster
        .view
        .members()
        .iter()
        .filter(|member| cluster.view.is_too_long(member.node))
        .map(|member| cluster.name_of(member.node))
        .collect();
    if !too_long.is_empty() {
        problems.push(Warning.of(
            "This node misses new paths of members whose logs are too long",
            too_long.join(", "),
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

/// Looks at the logs regularly, so that the first `status` knows for how long they have stood still.
pub(crate) struct LogWatcher(pub(crate) Arc<Services>);

impl Worker for LogWatcher {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "log watcher"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let waits = match self.0.cluster.get() {
            Some(cluster) => blocking(move || log_waits(&cluster)).await,
            None => Vec::new(),
        };
        self.0.log_waits.lock().observe(waits, Instant::now());
        Ok(LOOK_INTERVAL)
    }
}

/// Members that are away do not count, so a node that is alone waits for nobody.
fn log_waits(cluster: &Cluster) -> Vec<(LogWait, u64)> {
    let unwritten = cluster.view.replica().backlog().outbox_bytes;
    let mut waits = vec![(LogWait::Append(cluster.view.log_end()), unwritten as u64)];
    for peer in &cluster.context.network.status().peers {
        if let Some(lag) = cluster.view.lag(peer.node) {
            waits.push((LogWait::Fetch(peer.node), lag.behind));
        }
    }
    waits
}

const LOOK_INTERVAL: Duration = Duration::from_secs(10);
const RESTART_PUSHER: &str = if cfg!(target_os = "macos") {
    "`sudo launchctl kickstart -k system/attic-node-push`"
} else {
    "`sudo systemctl restart attic-node-push`"
};
