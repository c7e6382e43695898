//! Simulated hosts find the sources of a NAR, announce their downloads, and request copies of pushed paths.

use attic_p2p::copies::{CacheMembers, LocalNodeState, SearchGoal};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{CopyPolicy, NarTag};
use attic_p2p::wire::{Frame, RequestPriority};

use crate::content::{ChunkIdentity, NarIndex};
use crate::index::HostIndex;
use crate::message::HostMessage;
use crate::world::SimulatedWorld;
use crate::world::exchange::{HAVE, number};

impl SimulatedWorld {
    /// Announces the start or end of a download to all connected peers.
    pub(crate) fn announce(&mut self, at: HostIndex, nar: NarIndex, begun: bool) {
        for to in self.hosts[at].links.keys().copied().collect::<Vec<_>>() {
            self.send(at, to, HostMessage::Fetching { nar, begun });
        }
    }

    pub(crate) fn peer_fetches(
        &mut self,
        from: HostIndex,
        at: HostIndex,
        nar: NarIndex,
        begun: bool,
    ) {
        let fetching = &mut self.hosts[at].fetching;
        if begun {
            if fetching.len() < FETCHING_MAX || fetching.contains_key(&nar) {
                fetching.entry(nar).or_default().insert(from);
            }
            self.query_holder(at, from, nar);
        } else if let Some(who) = fetching.get_mut(&nar) {
            who.remove(&from);
            if who.is_empty() {
                fetching.remove(&nar);
            }
        }
    }

    /// Announces running downloads to a newly connected peer, and queries it if it is a holder.
    pub(crate) fn resume_downloads(&mut self, at: HostIndex, other: HostIndex) {
        for nar in self.hosts[at].downloads.keys().copied().collect::<Vec<_>>() {
            self.send(at, other, HostMessage::Fetching { nar, begun: true });
            let tag = self.content.nars[nar].tag;
            let node = self.hosts[other].node;
            let directory = self.hosts[at].directory();
            if directory.is_some_and(|directory| directory.holders(tag).contains(&node)) {
                self.query_holder(at, other, nar);
            }
        }
    }

    /// Queries all connected peers known to hold or be fetching a NAR.
    pub(crate) fn find_sources(&mut self, at: HostIndex, nar: NarIndex) {
        let host = &self.hosts[at];
        let tag = self.content.nars[nar].tag;
        let holders = host
            .directory()
            .map(|directory| directory.holders(tag))
            .unwrap_or_default();
        let mut sources: Vec<HostIndex> = holders
            .iter()
            .filter_map(|node| self.index(*node))
            .collect();
        sources.extend(host.fetching.get(&nar).into_iter().flatten());
        sources.sort_unstable();
        sources.dedup();
        sources.retain(|source| *source != at && host.links.contains_key(source));
        self.request_connection(at, &holders);
        for source in sources {
            self.query_holder(at, source, nar);
        }
    }

    pub(crate) fn holders_changed(&mut self, at: HostIndex, tag: NarTag) {
        let nar = self.content.by_tag(&tag);
        if let Some(nar) = nar.filter(|nar| self.hosts[at].downloads.contains_key(nar)) {
            self.find_sources(at, nar);
        }
    }

    fn query_holder(&mut self, at: HostIndex, of: HostIndex, nar: NarIndex) {
        let Some(download) = self.hosts[at].downloads.get_mut(&nar) else {
            return;
        };
        download.watched.insert(of);
        let frame = Frame::HaveQuery {
            req: number(download.slot, HAVE),
            object: self.content.nars[nar].object,
        };
        self.send_frame(at, of, frame, ChunkIdentity::Junk);
    }

    /// Asks peers to replicate a locally pushed path.
    pub(crate) fn replicate(&mut self, at: HostIndex, nar: NarIndex, replicas: usize) {
        let host = &self.hosts[at];
        let Some(replica) = &host.replica else {
            return;
        };
        let directory = replica.directory();
        let connected = host.links.keys().map(|other| self.hosts[*other].node);
        let viewpoint = LocalNodeState {
            me: host.node,
            connected: connected.collect(),
            tiers: Default::default(),
            replicas,
            policy: CopyPolicy::Some,
            has_bucket: false,
            now: UnixTime(host.clock.wall(self.now())),
        };
        let pushed = &self.content.nars[nar];
        let cache_members = CacheMembers::new(directory, pushed.path.cache, viewpoint);
        let mut copies = cache_members.copies(directory, pushed.hash, pushed.tag);
        // These hosts write no promises into their logs.
        copies.promised_by.push(host.node);
        let search =
            cache_members.start_search(directory, replica.log(), &copies, SearchGoal::Repair);
        for node in search.next_members() {
            if let Some(to) = self.index(node) {
                self.send(at, to, HostMessage::Keep { nar });
            }
        }
    }

    pub(crate) fn replication_requested(&mut self, at: HostIndex, nar: NarIndex) {
        let host = &self.hosts[at];
        let has = host.store.complete.contains(&nar) || host.downloads.contains_key(&nar);
        if !has && !host.disk_is_full() && host.downloads.len() < self.cluster.jobs {
            self.begin_download(at, nar, RequestPriority::Background);
        }
    }
}

/// Maximum number of NARs tracked in peers' fetch announcements.
pub(crate) const FETCHING_MAX: usize = 1024;
