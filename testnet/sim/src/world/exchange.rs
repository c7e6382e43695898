//! Drives the downloads of each host: frames over links, chunks to the store.

use std::collections::BTreeSet;
use std::time::Duration;

use attic_p2p::fetch::{self, FetchOptions, FetchScheduler, RequestId, SourceTier};
use attic_p2p::ids::NodeId;
use attic_p2p::peer_stats::DownloadUrgency;
use attic_p2p::provider;
use attic_p2p::record::Record;
use attic_p2p::replica::ReplicaEvent;
use attic_p2p::wire::{ChunkRange, DeltaBaseName, DeltaBaseOffer, Frame, RequestPriority};
use attic_store::delta::BaseRegion;

use crate::content::{ChunkIdentity, NarIndex, SimulatedNar};
use crate::download::HostDownload;
use crate::event_queue::TraceEventKind;
use crate::index::HostIndex;
use crate::message::HostMessage;
use crate::mutant::Mutant;
use crate::scenario::HostBehaviour;
use crate::world::{HostTimer, SimulatedWorld};

impl SimulatedWorld {
    /// A client wants a path. It is fetched as soon as the host knows of it.
    pub(crate) fn request_path(&mut self, at: HostIndex, nar: NarIndex) {
        let now = self.now();
        let host = &mut self.hosts[at];
        if host.store.complete.contains(&nar) {
            self.measurements.record_fetched(now, at, nar);
        } else if let Some(download) = host.downloads.get_mut(&nar) {
            download.priority = RequestPriority::Client;
            self.drive_fetch(at, nar, fetch::FetchEvent::Urgency(DownloadUrgency::Client));
        } else {
            host.wants.insert(nar);
            self.maybe_begin_download(at, nar);
        }
    }

    /// Begins a requested download, if its path is known and the host has a free job slot and disk space.
    pub(crate) fn maybe_begin_download(&mut self, at: HostIndex, nar: NarIndex) {
        let host = &self.hosts[at];
        let hash = self.content.nars[nar].hash;
        let has_job = host.downloads.len() < self.cluster.jobs;
        let can_start = has_job && !host.disk_is_full() && host.is_running();
        if can_start && host.wants.contains(&nar) && host.shown.contains(&hash) {
            self.hosts[at].wants.remove(&nar);
            self.begin_download(at, nar, RequestPriority::Client);
        }
    }

    pub(crate) fn begin_more_downloads(&mut self, at: HostIndex) {
        for nar in self.hosts[at].wants.clone() {
            self.maybe_begin_download(at, nar);
        }
    }

    pub(crate) fn begin_download(
        &mut self,
        at: HostIndex,
        nar: NarIndex,
        priority: RequestPriority,
    ) {
        let seed = self.random.bits();
        let now = self.now();
        let about = &self.content.nars[nar];
        let host = &mut self.hosts[at];
        let options = FetchOptions {
            me: host.node,
            nar: about.object.nar,
            layout: about.layout.clone(),
            read_ahead: self.cluster.read_ahead.map_or(u64::MAX, |size| size.0),
            seed,
        };
        let slot = host.slots.len() as u32;
        host.slots.push(nar);
        let download = HostDownload {
            fetch: FetchScheduler::new(host.clock.monotonic(now), options),
            chunks: vec![false; about.layout.chunk_count() as usize],
            has_base: self.cluster.bases,
            slot,
            unanswered_since: Some(host.clock.monotonic(now)),
            wake: None,
            priority,
            reader: 0,
            reader_since: now,
            reader_wait: Duration::ZERO,
            watched: BTreeSet::new(),
            checked_at: now,
            arrived_at_check: 0,
        };
        host.downloads.insert(nar, download);
        self.announce(at, nar, true);
        self.find_sources(at, nar);
        if priority == RequestPriority::Background {
            self.drive_fetch(at, nar, fetch::FetchEvent::Urgency(DownloadUrgency::Copy));
        }
        self.drive_fetch(at, nar, fetch::FetchEvent::Tick);
        self.sweep_soon(at);
    }

    /// Clears the transfer state of a lost connection.
    pub(crate) fn on_peer_lost(&mut self, at: HostIndex, other: HostIndex) {
        let node = self.hosts[other].node;
        let peer = self.hosts[other].node;
        for nar in self.hosts[at].downloads.keys().copied().collect::<Vec<_>>() {
            self.drive_fetch(at, nar, fetch::FetchEvent::SourceGone { node });
        }
        self.hosts[at].fetching.retain(|_, who| {
            who.remove(&other);
            !who.is_empty()
        });
        self.drive_provider(at, provider::ProviderEvent::PeerGone { peer });
    }

    pub(crate) fn frame_arrived(
        &mut self,
        from: HostIndex,
        at: HostIndex,
        frame: Frame,
        identity: ChunkIdentity,
    ) {
        let node = self.hosts[from].node;
        match frame {
            Frame::HaveQuery { .. } | Frame::Get { .. } | Frame::Cancel { .. } => {
                self.drive_provider(at, provider::ProviderEvent::Frame { peer: node, frame });
                self.sweep_soon(at);
            }
            Frame::Credit { .. } => {
                self.drive_provider(at, provider::ProviderEvent::Frame { peer: node, frame });
            }
            Frame::Have { req, have } => {
                let tier = match self.hosts[from].behaviour {
                    HostBehaviour::Bucket => SourceTier::Origin,
                    _ => SourceTier::Lan,
                };
                self.drive_download(
                    at,
                    req,
                    fetch::FetchEvent::SourceAnnounced { node, tier, have },
                );
            }
            Frame::Intent { req, sections } => {
                self.drive_download(at, req, fetch::FetchEvent::Intent { node, sections });
            }
            Frame::HaveDelta { req, sections } => {
                self.drive_download(
                    at,
                    req,
                    fetch::FetchEvent::SectionsGained { node, sections },
                );
            }
            Frame::Data {
                req, chunk, bytes, ..
            } => {
                let bytes = bytes.len() as u32;
                self.send_frame(at, from, Frame::Credit { bytes }, ChunkIdentity::Junk);
                self.chunk_arrived(at, from, (req, chunk), identity, None);
            }
            Frame::Delta {
                req, chunk, bytes, ..
            } => {
                let bytes = bytes.len() as u32;
                self.send_frame(at, from, Frame::Credit { bytes }, ChunkIdentity::Junk);
                self.chunk_arrived(at, from, (req, chunk), identity, Some(bytes));
            }
            Frame::Busy { req, retry } => {
                let event = fetch::FetchEvent::Busy {
                    node,
                    request: request(req),
                    retry,
                };
                self.drive_download(at, req, event);
            }
            Frame::NotFound { req, chunk } => {
                let event = fetch::FetchEvent::NotFound {
                    node,
                    request: request(req),
                    chunk,
                };
                self.drive_download(at, req, event);
            }
            Frame::Error { req, .. } => {
                let request = request(req);
                self.drive_download(at, req, fetch::FetchEvent::Error { node, request });
            }
            // The simulator announces fetches to all connected peers instead.
            Frame::Others { .. }
            | Frame::Hello(_)
            | Frame::GetMany { .. }
            | Frame::ManifestQuery { .. }
            | Frame::Manifest { .. } => {}
        }
    }

    /// Verifies a received chunk before using it.
    fn chunk_arrived(
        &mut self,
        at: HostIndex,
        from: HostIndex,
        (req, chunk): (u32, u32),
        identity: ChunkIdentity,
        delta_len: Option<u32>,
    ) {
        let node = self.hosts[from].node;
        let request = request(req);
        let Some(nar) = self.hosts[at].slots.get(slot(req)).copied() else {
            return;
        };
        let right = identity == ChunkIdentity::Chunk(nar, chunk);
        if !right && !self.has_mutant(Mutant::AcceptsWrongBytes) {
            if delta_len.is_none() {
                return self.drive_fetch(at, nar, fetch::FetchEvent::BadChunk { node });
            }
            // The own base may be at fault, so the request is only repeated without it.
            if let Some(download) = self.hosts[at].downloads.get_mut(&nar) {
                download.has_base = false;
            }
            let retry = Duration::ZERO;
            return self.drive_fetch(
                at,
                nar,
                fetch::FetchEvent::Busy {
                    node,
                    request,
                    retry,
                },
            );
        }
        let now = self.now();
        let host = &mut self.hosts[at];
        let Some(download) = host.downloads.get_mut(&nar) else {
            return;
        };
        let Some(is_stored) = download.chunks.get_mut(chunk as usize) else {
            return;
        };
        *is_stored = true;
        if !right {
            host.store.wrong.insert((nar, chunk));
            let what = format!("takes other bytes for chunk {chunk} of NAR {nar}");
            self.report_violation("verified", Some(at), what);
        }
        self.trace_event(
            TraceEventKind::Chunk,
            [at as u64, from as u64, chunk.into()],
        );
        let event = fetch::FetchEvent::ChunkArrived {
            node,
            request,
            chunk,
            delta_len,
        };
        self.drive_fetch(at, nar, event);
        self.advance_reader(now, at, nar, chunk);
    }

    /// Lets the client read, if it waited for this chunk.
    fn advance_reader(&mut self, now: Duration, at: HostIndex, nar: NarIndex, chunk: u32) {
        let Some(download) = self.hosts[at].downloads.get_mut(&nar) else {
            return;
        };
        if download.reader != chunk {
            return;
        }
        while download.chunks.get(download.reader as usize) == Some(&true) {
            download.reader += 1;
        }
        let waited = now - download.reader_since;
        download.reader_wait = download.reader_wait.max(waited);
        download.reader_since = now;
        let chunk = download.reader;
        self.drive_fetch(at, nar, fetch::FetchEvent::ReaderMoved { chunk });
    }

    fn drive_download(&mut self, at: HostIndex, req: u32, event: fetch::FetchEvent) {
        if let Some(nar) = self.hosts[at].slots.get(slot(req)).copied() {
            self.drive_fetch(at, nar, event);
        }
    }

    /// Passes an event to a download and performs the resulting actions.
    pub(crate) fn drive_fetch(&mut self, at: HostIndex, nar: NarIndex, event: fetch::FetchEvent) {
        self.observe_links(at);
        let first_wait = self.wait_for_first_reply(at, nar);
        let now = self.now();
        let host = &mut self.hosts[at];
        let Some(download) = host.downloads.get_mut(&nar) else {
            return;
        };
        match (&event, first_wait) {
            (fetch::FetchEvent::SourceAnnounced { .. }, _) => download.unanswered_since = None,
            (fetch::FetchEvent::Tick, Some(left)) => {
                download.wake = Some(now + left);
                self.set_timer(at, left, HostTimer::Fetch(nar));
                return;
            }
            _ => {}
        }
        let local = host.clock.monotonic(now);
        let actions = download.fetch.handle(local, event, &mut host.peers);
        let wake = download
            .fetch
            .next_wake()
            .map(|wake| now + wake.saturating_sub(local));
        if let Some(wake) = wake
            && !download.wake.is_some_and(|set| (now..=wake).contains(&set))
        {
            download.wake = Some(wake);
            self.set_timer(at, wake - now, HostTimer::Fetch(nar));
        }
        for action in actions {
            self.perform_fetch_action(at, nar, action);
        }
    }

    fn perform_fetch_action(&mut self, at: HostIndex, nar: NarIndex, action: fetch::FetchAction) {
        let Some(download) = self.hosts[at].downloads.get(&nar) else {
            return;
        };
        let HostDownload {
            slot,
            priority,
            has_base,
            ..
        } = *download;
        let object = self.content.nars[nar].object;
        match action {
            fetch::FetchAction::Request {
                node,
                request,
                ranges,
                deadline,
            } => {
                let frame = Frame::Get {
                    req: number(slot, request.0),
                    object,
                    base: has_base.then(|| base_of(&self.content.nars[nar], &ranges)),
                    ranges,
                    priority,
                    deadline,
                };
                self.send_frame_to(at, node, frame);
            }
            fetch::FetchAction::Cancel { node, request } => {
                let req = number(slot, request.0);
                self.send_frame_to(at, node, Frame::Cancel { req });
            }
            fetch::FetchAction::Ban { node, time } => {
                if let Some(other) = self.index(node) {
                    self.check_blame(at, other, "wrong bytes");
                    self.ban(at, other, time);
                }
            }
            fetch::FetchAction::SectionComplete { section } => {
                let sections = vec![section];
                self.drive_provider(
                    at,
                    provider::ProviderEvent::SectionsGained { object, sections },
                );
            }
            // No simulated member counts as far.
            fetch::FetchAction::Intent { .. } => {}
            fetch::FetchAction::Done => self.finish_download(at, nar, true),
            fetch::FetchAction::Failed(_) => self.finish_download(at, nar, false),
        }
    }

    fn finish_download(&mut self, at: HostIndex, nar: NarIndex, complete: bool) {
        let now = self.now();
        let Some(download) = self.hosts[at].downloads.remove(&nar) else {
            return;
        };
        self.trace_event(
            TraceEventKind::Done,
            [at as u64, nar as u64, complete.into()],
        );
        self.measurements.download_ended(&download, complete);
        let req = number(download.slot, HAVE);
        for other in download.watched {
            self.send_frame(at, other, Frame::Cancel { req }, ChunkIdentity::Junk);
        }
        self.announce(at, nar, false);
        if complete {
            self.measurements.record_fetched(now, at, nar);
            let SimulatedNar { hash, tag, .. } = self.content.nars[nar];
            self.hosts[at].store.complete.insert(nar);
            if self.hosts[at].shown.contains(&hash) {
                self.hosts[at].store.rows.insert(nar);
            }
            let have = Record::Have(vec![tag]);
            self.drive_replica(at, ReplicaEvent::Local(vec![have]));
        } else if download.priority == RequestPriority::Client {
            self.hosts[at].wants.insert(nar);
            self.set_timer(at, RETRY_AFTER, HostTimer::Retry);
        }
        self.begin_more_downloads(at);
    }

    /// Aborts all downloads because the disk is full.
    pub(crate) fn abandon_downloads(&mut self, at: HostIndex) {
        for nar in self.hosts[at].downloads.keys().copied().collect::<Vec<_>>() {
            let host = &mut self.hosts[at];
            let Some(download) = host.downloads.get_mut(&nar) else {
                continue;
            };
            let actions = download.fetch.stop(&mut host.peers);
            for action in actions {
                self.perform_fetch_action(at, nar, action);
            }
            self.finish_download(at, nar, false);
        }
    }

    pub(crate) fn fetch_wake(&mut self, at: HostIndex, nar: NarIndex) {
        let now = self.now();
        if let Some(download) = self.hosts[at].downloads.get_mut(&nar)
            && download.wake == Some(now)
        {
            download.wake = None;
            if now >= download.checked_at + SEARCH_EVERY {
                download.checked_at = now;
                let arrived = download.fetch.stats().arrived;
                if std::mem::replace(&mut download.arrived_at_check, arrived) == arrived {
                    self.find_sources(at, nar);
                }
            }
            self.drive_fetch(at, nar, fetch::FetchEvent::Tick);
        }
    }

    fn send_frame_to(&mut self, at: HostIndex, node: NodeId, frame: Frame) {
        if let Some(to) = self.index(node) {
            self.send_frame(at, to, frame, ChunkIdentity::Junk);
        }
    }

    pub(crate) fn send_frame(
        &mut self,
        at: HostIndex,
        to: HostIndex,
        frame: Frame,
        identity: ChunkIdentity,
    ) {
        self.send(at, to, HostMessage::Frame { frame, identity });
    }
}

/// Contents are not simulated, so only the number of regions matters.
fn base_of(nar: &SimulatedNar, ranges: &[ChunkRange]) -> Box<DeltaBaseOffer> {
    let chunks: u32 = ranges.iter().map(|range| range.count).sum();
    Box::new(DeltaBaseOffer {
        name: DeltaBaseName {
            path: nar.hash,
            nar: nar.object.nar,
        },
        regions: vec![BaseRegion { offset: 0, len: 0 }; chunks as usize],
    })
}

/// One number space for all downloads of a host.
pub(crate) fn number(slot: u32, request: u32) -> u32 {
    debug_assert!(request <= HAVE, "a download makes fewer requests");
    slot << REQUEST_BITS | request
}

pub(crate) fn slot(req: u32) -> usize {
    (req >> REQUEST_BITS) as usize
}

fn request(req: u32) -> RequestId {
    RequestId(req & HAVE)
}

const REQUEST_BITS: u32 = 18;
/// The request number of have queries: the last in a slot.
pub(crate) const HAVE: u32 = (1 << REQUEST_BITS) - 1;
/// Delay before a client retries a failed download.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// A download that has received nothing for this long looks for more sources.
const SEARCH_EVERY: Duration = Duration::from_millis(500);
