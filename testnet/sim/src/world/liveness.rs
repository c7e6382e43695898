//! Records the data that arrives on each host's links, and times out requests and downloads whose link has stalled.

use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::fetch::NO_SOURCE_AFTER;

use crate::content::NarIndex;
use crate::index::HostIndex;
use crate::message::StreamKind;
use crate::world::{HostTimer, SimulatedWorld};

impl SimulatedWorld {
    /// Bytes have arrived at a host.
    pub(crate) fn record_received(
        &mut self,
        at: HostIndex,
        from: HostIndex,
        stream: StreamKind,
        len: u64,
    ) {
        let now = self.hosts[at].clock.monotonic(self.now());
        let round_trip = self.round_trip(at, from);
        let host = &mut self.hosts[at];
        if host.is_running() && host.links.contains_key(&from) {
            host.liveness.ping(now, from, round_trip);
            host.liveness.record_received(now, from, stream, len);
        }
    }

    /// Fails a request of the replica if its link has stalled, and otherwise checks again later.
    pub(crate) fn check_request(&mut self, at: HostIndex, id: u64) {
        let host = &self.hosts[at];
        let Some(&(to, since)) = host.open_requests.get(&id) else {
            return;
        };
        let now = host.clock.monotonic(self.now());
        match host.liveness.time_left(now, to, since, REQUEST_DEADLINE) {
            Duration::ZERO => self.response_arrived(to, at, id, None),
            left => self.set_timer(at, left, HostTimer::Request(id)),
        }
    }

    /// Gives the schedulers the state of the links, as often as the node does.
    pub(crate) fn observe_links(&mut self, at: HostIndex) {
        let now = self.now();
        if now < self.hosts[at].observed_at + OBSERVE_EVERY {
            return;
        }
        self.hosts[at].observed_at = now;
        for peer in self.hosts[at].links.keys().copied().collect::<Vec<_>>() {
            let node = self.hosts[peer].node;
            let progress = self.hosts[at].liveness.progress(peer);
            self.hosts[at].peers.observe_link(node, progress);
        }
    }

    /// How much longer a download waits for its first answer. This stands for the node's wait for
    /// the manifest, before which no scheduler runs.
    pub(crate) fn wait_for_first_reply(&self, at: HostIndex, nar: NarIndex) -> Option<Duration> {
        let host = &self.hosts[at];
        let download = host.downloads.get(&nar)?;
        let since = download.unanswered_since?;
        let now = host.clock.monotonic(self.now());
        let time_left =
            |peer: &HostIndex| host.liveness.time_left(now, *peer, since, NO_SOURCE_AFTER);
        download
            .watched
            .iter()
            .map(time_left)
            .max()
            .filter(|left| !left.is_zero())
    }
}

const OBSERVE_EVERY: Duration = Duration::from_millis(10);
