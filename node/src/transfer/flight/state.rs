//! State shared by a flight's task, its followers and the offer.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use attic_p2p::ids::NodeId;
use attic_p2p::provider::LocalCopy;
use attic_p2p::wire::{Have, Priority, SegmentSet};
use attic_store::manifest::ManifestEntry;
use attic_store::{Imported, Lease, Store, StoreError};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

use crate::metrics::Source;
use crate::transfer::flight::plan::Plan;
use crate::transfer::flight::window::Window;
use crate::transfer::flight::{FlightError, Wanted};
use crate::transfer::link::is_pinned;

/// One flight.
pub(super) struct Shared {
    pub(super) wanted: Wanted,
    pub(super) store: Store,
    /// Protects reused and fetched chunks while the flight is referenced.
    pub(super) lease: Lease,
    /// Buffers the frames of a NAR that is not stored.
    pub(super) window: Option<Window>,
    plan: OnceLock<Arc<Plan>>,
    held: Mutex<Held>,
    stage: watch::Sender<Stage>,
    /// Marked as changed whenever chunks have landed.
    landings: watch::Sender<()>,
    /// The priority of each follower.
    followers: watch::Sender<Vec<Priority>>,
    readers: Mutex<Readers>,
    /// Notified when a reader moves.
    pub(super) moved: Notify,
    /// Passes on peers that are fetching the same NAR.
    pub(super) met: mpsc::Sender<NodeId>,
}

#[derive(Clone, Debug)]
pub(super) enum Stage {
    /// Some chunk has no known source.
    Searching,
    /// Every chunk is local or has a source.
    Promised,
    /// The NAR is in the store.
    Landed(Imported),
    Failed(FlightError),
}

/// The stored parts of the NAR. Empty until the manifest is known.
#[derive(Default)]
struct Held {
    /// The source of each chunk that is stored or was streamed.
    chunks: Vec<Option<Source>>,
    segments: Option<SegmentSet>,
}

/// The next chunk that each reader needs.
#[derive(Default)]
struct Readers {
    next: u64,
    at: BTreeMap<u64, u32>,
}

impl Shared {
    pub(super) fn new(
        wanted: Wanted,
        store: &Store,
        window: Option<Window>,
        met: mpsc::Sender<NodeId>,
    ) -> Shared {
        Shared {
            wanted,
            store: store.clone(),
            lease: store.lease(),
            window,
            plan: OnceLock::new(),
            held: Mutex::default(),
            stage: watch::Sender::new(Stage::Searching),
            landings: watch::Sender::new(()),
            followers: watch::Sender::default(),
            readers: Mutex::default(),
            moved: Notify::new(),
            met,
        }
    }

    pub(super) fn plan(&self) -> Option<&Arc<Plan>> {
        self.plan.get()
    }

    /// Sets the plan. Called once.
    pub(super) fn planned(&self, plan: Arc<Plan>) {
        let mut held = self.held.lock();
        held.chunks = vec![None; plan.layout.chunks() as usize];
        held.segments = Some(SegmentSet::empty(plan.layout.segments()));
        drop(held);
        self.plan.get_or_init(|| plan);
    }

    /// Records newly stored chunks and their sources.
    pub(super) fn land(&self, chunks: impl IntoIterator<Item = (u32, Source)>) {
        let mut held = self.held.lock();
        for (chunk, source) in chunks {
            held.chunks[chunk as usize].get_or_insert(source);
        }
        drop(held);
        self.landings.send_replace(());
    }

    /// Records fully stored segments.
    pub(super) fn complete(&self, complete: impl IntoIterator<Item = u32>) {
        if let Some(segments) = &mut self.held.lock().segments {
            insert_all(segments, complete);
        }
    }

    pub(super) fn is_held(&self, chunk: u32) -> bool {
        self.held.lock().chunks[chunk as usize].is_some()
    }

    /// The source of a held chunk.
    pub(super) fn source(&self, chunk: u32) -> Source {
        self.held.lock().chunks[chunk as usize].unwrap_or(Source::Local)
    }

    /// How many chunks in a row are held from `chunk` on, at most `most`.
    pub(super) fn held_run(&self, chunk: u32, most: u32) -> u32 {
        let held = self.held.lock();
        let rest = held.chunks[chunk as usize..].iter().take(most as usize);
        rest.take_while(|held| held.is_some()).count() as u32
    }

    /// Marked when chunks arrive or the flight ends.
    pub(super) fn landings(&self) -> watch::Receiver<()> {
        self.landings.subscribe()
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage.borrow().clone()
    }

    /// Moves to a stage. `Landed` and `Failed` are final.
    pub(super) fn advance(&self, to: Stage) {
        self.stage.send_if_modified(|stage| match (&stage, &to) {
            (Stage::Landed(_) | Stage::Failed(_), _) | (Stage::Promised, Stage::Promised) => false,
            (Stage::Searching | Stage::Promised, _) => {
                *stage = to;
                true
            }
        });
        self.landings.send_replace(());
    }

    /// Waits for a stage.
    pub(super) async fn reached(&self, reached: impl FnMut(&Stage) -> bool) -> Stage {
        let mut stage = self.stage.subscribe();
        let found = stage.wait_for(reached).await.map(|stage| stage.clone());
        // The sender lives as long as `self`.
        found.unwrap_or(Stage::Failed(FlightError::Ended))
    }

    pub(super) fn joined(&self, who: Priority) {
        self.followers.send_modify(|followers| followers.push(who));
    }

    pub(super) fn left(&self, who: Priority) {
        self.followers.send_modify(|followers| {
            let at = followers.iter().position(|other| *other == who);
            followers.swap_remove(at.expect("it has joined"));
        });
    }

    pub(super) fn followers(&self) -> usize {
        self.followers.borrow().len()
    }

    pub(super) fn priority(&self) -> Priority {
        match self.followers.borrow().contains(&Priority::Client) {
            true => Priority::Client,
            false => Priority::Background,
        }
    }

    /// Waits until there are no followers.
    pub(super) async fn unfollowed(&self) {
        // The sender lives as long as `self`.
        let _ = self.followers.subscribe().wait_for(Vec::is_empty).await;
    }

    /// Registers a reader at `chunk` and returns its number.
    pub(super) fn reads(&self, chunk: u32) -> u64 {
        let mut readers = self.readers.lock();
        let number = readers.next;
        readers.next += 1;
        readers.at.insert(number, chunk);
        drop(readers);
        self.moved.notify_one();
        number
    }

    /// Moves a reader to `chunk`. `None` unregisters it.
    pub(super) fn reads_on(&self, reader: u64, chunk: Option<u32>) {
        match chunk {
            Some(chunk) => self.readers.lock().at.insert(reader, chunk),
            None => self.readers.lock().at.remove(&reader),
        };
        self.moved.notify_one();
    }

    /// The first missing chunk that a reader needs, or else the chunk count. A NAR that is not
    /// stored is fetched at its reader's pace, so there it is the reader's next chunk.
    pub(super) fn needed(&self) -> u32 {
        let readers = self.readers.lock();
        if self.window.is_some() {
            return readers.at.values().min().copied().unwrap_or(0);
        }
        let held = self.held.lock();
        let missing = |from: &u32| {
            let mut rest = held.chunks.get(*from as usize..)?.iter();
            let ahead = rest.position(Option::is_none)?;
            Some(*from + ahead as u32)
        };
        let all = held.chunks.len() as u32;
        readers.at.values().filter_map(missing).min().unwrap_or(all)
    }

    /// The frame of a fetched chunk, checked against the manifest. `None` if it is lost. Blocks.
    pub(super) fn frame(&self, entry: &ManifestEntry) -> Result<Option<Bytes>, StoreError> {
        let frame = self.store.frame(&entry.id)?;
        Ok(frame.filter(|frame| is_pinned(frame, entry)))
    }
}

pub(super) fn insert_all(set: &mut SegmentSet, segments: impl IntoIterator<Item = u32>) {
    for segment in segments {
        set.insert(segment);
    }
}

/// The available chunks of a NAR in flight. Protects them from collection.
#[derive(Clone)]
pub(crate) struct FlightView {
    flight: Arc<Shared>,
    plan: Arc<Plan>,
}

impl FlightView {
    /// `None` as long as the manifest is not known.
    pub(super) fn of(flight: Arc<Shared>) -> Option<FlightView> {
        let plan = Arc::clone(flight.plan()?);
        Some(FlightView { flight, plan })
    }

    pub(crate) fn holding(&self) -> LocalCopy {
        LocalCopy {
            layout: Arc::clone(&self.plan.layout),
            manifest: self.plan.encoded.clone(),
            have: self.have(),
        }
    }

    pub(crate) fn have(&self) -> Have {
        match &self.flight.held.lock().segments {
            Some(segments) if segments.is_full() => Have::Complete,
            Some(segments) => Have::Partial(segments.clone()),
            None => Have::Nothing,
        }
    }

    /// The frame of a chunk; `None` if it is not here. Reads the disk, so it may block.
    pub(crate) fn frame(&self, chunk: u32) -> Result<Option<Bytes>, StoreError> {
        match self.flight.is_held(chunk) {
            true => self.flight.frame(self.plan.entry(chunk)),
            false => Ok(None),
        }
    }
}
