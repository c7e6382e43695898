//! The sources of a download, and the sections that each has.
//!
//! The sources that are still fetching form the crowd, and divide the sections by a hash that all can compute.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_store::NarHash;
use attic_store::split_mix::mix;

use crate::fetch::SourceTier;
use crate::ids::NodeId;
use crate::placement;
use crate::wire::SectionSet;

/// The most sources of one NAR that are kept; further ones are ignored until some are gone.
pub const SOURCES_MAX: usize = 64;

/// A peer or the bucket, as a source that has or will have some of the NAR.
#[derive(Debug)]
pub(super) struct ChunkSource {
    pub(super) tier: SourceTier,
    pub(super) have: SectionSet,
    pub(super) is_complete: bool,
    /// Bytes that this download has in flight from the source.
    pub(super) in_flight: u64,
    /// When the source last sent a chunk, or got a request while idle.
    pub(super) active_at: Duration,
    /// No requests are sent before this time.
    pub(super) retry_at: Duration,
    /// When the source lost its requests. Until it is heard again, it is used only for sections that no other has.
    pub(super) stalled_at: Option<Duration>,
    /// When the source first replied "busy" after its last chunk.
    busy_since: Option<Duration>,
    errors: u32,
    /// A hash of the NAR and the node. Mixed with a section's number, it ranks the node in the crowd.
    rank_key: u64,
}

impl ChunkSource {
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled_at.is_some()
    }

    pub(super) fn is_ready(&self, now: Duration) -> bool {
        !self.is_stalled() && self.retry_at <= now
    }

    /// Whether the source works, and has not been refusing requests for longer than `timeout`.
    pub(super) fn is_worth_waiting_for(&self, now: Duration, timeout: Duration) -> bool {
        match self.busy_since {
            Some(since) => !self.is_stalled() && now < since + timeout,
            None => self.is_ready(now),
        }
    }

    /// A wireless source is only a reserve, so it must not take the place of a stalled wired one.
    fn is_usable(&self) -> bool {
        !self.is_stalled() && self.tier != SourceTier::Wireless
    }

    fn is_in_crowd(&self, crowd_tier: SourceTier) -> bool {
        self.is_usable() && !self.is_complete && self.tier <= crowd_tier
    }

    /// Whether the source has open requests and has sent no chunk for `time`.
    pub(super) fn is_silent(&self, now: Duration, time: Duration) -> bool {
        self.in_flight > 0 && now >= self.active_at + time
    }
}

#[derive(Debug)]
pub(super) struct SourceTable {
    nar: NarHash,
    map: BTreeMap<NodeId, ChunkSource>,
    /// For each section, the number of sources that have it, not counting stalled and wireless ones.
    source_counts: Vec<u16>,
    /// For each section, how many of those sources are in the crowd.
    fetching_counts: Vec<u16>,
    /// Incremented whenever the set of sources changes.
    pub(super) version: u64,
}

impl SourceTable {
    pub(super) fn new(nar: NarHash, sections: u32) -> Self {
        Self {
            nar,
            map: BTreeMap::new(),
            source_counts: vec![0; sections as usize],
            fetching_counts: vec![0; sections as usize],
            version: 0,
        }
    }

    /// Adds a source, or replaces its tier and sections. A new source is ignored while the table is full.
    pub(super) fn set(&mut self, node: NodeId, tier: SourceTier, have: SectionSet) {
        if self.map.len() >= SOURCES_MAX && !self.map.contains_key(&node) {
            return;
        }
        let is_complete = have.is_full();
        let source = self.map.entry(node).or_insert_with(|| ChunkSource {
            tier,
            have: SectionSet::empty(0),
            is_complete,
            in_flight: 0,
            active_at: Duration::ZERO,
            retry_at: Duration::ZERO,
            stalled_at: None,
            busy_since: None,
            errors: 0,
            rank_key: placement::weight(self.nar.as_bytes(), &node),
        });
        source.tier = tier;
        source.have = have;
        source.is_complete = is_complete;
        self.recount();
    }

    pub(super) fn add_section(&mut self, node: NodeId, section: u32) {
        let crowd_tier = self.crowd_tier();
        let Some(source) = self.map.get_mut(&node) else {
            return;
        };
        if source.have.insert(section) && source.is_usable() {
            self.source_counts[section as usize] += 1;
            self.fetching_counts[section as usize] += u16::from(source.is_in_crowd(crowd_tier));
        }
        if source.have.is_full() && !source.is_complete {
            // The source has finished fetching, so it leaves the crowd.
            source.is_complete = true;
            self.recount();
        }
    }

    pub(super) fn remove_section(&mut self, node: NodeId, section: u32) {
        if let Some(source) = self.map.get_mut(&node)
            && source.have.remove(section)
        {
            self.recount();
        }
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        if self.map.remove(&node).is_some() {
            self.recount();
        }
    }

    pub(super) fn set_stalled_at(&mut self, node: NodeId, stalled_at: Option<Duration>) {
        if let Some(source) = self.map.get_mut(&node) {
            source.stalled_at = stalled_at;
            self.recount();
        }
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&ChunkSource> {
        self.map.get(node)
    }

    pub(super) fn tier(&self, node: &NodeId) -> Option<SourceTier> {
        Some(self.map.get(node)?.tier)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &ChunkSource)> {
        self.map.iter()
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.map.keys().copied().collect()
    }

    /// Records a chunk from `node` and returns its tier.
    pub(super) fn record_delivery(&mut self, now: Duration, node: NodeId) -> Option<SourceTier> {
        let source = self.map.get_mut(&node)?;
        source.active_at = now;
        source.errors = 0;
        source.busy_since = None;
        Some(source.tier)
    }

    pub(super) fn add_in_flight(&mut self, now: Duration, node: NodeId, bytes: u64) {
        if let Some(source) = self.map.get_mut(&node) {
            if source.in_flight == 0 {
                source.active_at = now;
            }
            source.in_flight += bytes;
        }
    }

    pub(super) fn reduce_in_flight(&mut self, node: NodeId, bytes: u64) {
        if let Some(source) = self.map.get_mut(&node) {
            source.in_flight = source.in_flight.saturating_sub(bytes);
        }
    }

    pub(super) fn avoid(&mut self, node: NodeId, until: Duration) {
        if let Some(source) = self.map.get_mut(&node) {
            source.retry_at = source.retry_at.max(until);
        }
    }

    pub(super) fn record_busy(&mut self, now: Duration, node: NodeId) {
        if let Some(source) = self.map.get_mut(&node) {
            source.busy_since.get_or_insert(now);
        }
    }

    /// Counts an error; returns how many there were in a row.
    pub(super) fn count_error(&mut self, node: NodeId) -> u32 {
        self.map.get_mut(&node).map_or(0, |source| {
            source.errors += 1;
            source.errors
        })
    }

    /// How many sources have a section, not counting stalled and wireless ones.
    pub(super) fn usable_source_count(&self, section: u32) -> u16 {
        self.source_counts[section as usize]
    }

    pub(super) fn has_source_for(&self, section: u32) -> bool {
        self.iter().any(|(_, source)| source.have.contains(section))
    }

    /// Whether no source in the crowd has the section yet.
    pub(super) fn is_scarce(&self, section: u32) -> bool {
        self.fetching_counts.get(section as usize) == Some(&0)
    }

    /// Whether each node should take different sections from the complete sources, and the rest from the crowd. That
    /// pays if there are some, but no more than nodes in the crowd, or if neighbours share a line to them.
    pub(super) fn should_divide_work(&self) -> bool {
        (1..=self.crowd().count()).contains(&self.complete_sources().count()) || self.shares_line()
    }

    /// Whether a source is `Crowded`: local, but overloaded by the many nodes that it serves.
    pub(super) fn has_crowded_holder(&self) -> bool {
        let mut sources = self.map.values();
        sources.any(|source| source.tier == SourceTier::Crowded)
    }

    /// Whether a neighbour is fetching too, and the nearest complete source is far.
    pub(super) fn shares_line(&self) -> bool {
        self.crowd_tier() == SourceTier::Lan
            && self.nearest_complete().is_some_and(SourceTier::is_far)
    }

    fn complete_sources(&self) -> impl Iterator<Item = &ChunkSource> {
        // Stalled complete sources still get requests if there is no other, so they then count.
        let has_usable = usable(&self.map).any(|source| source.is_complete);
        let sources = self.map.values();
        sources.filter(move |source| source.is_complete && !(source.is_stalled() && has_usable))
    }

    fn nearest_complete(&self) -> Option<SourceTier> {
        self.complete_sources().map(|source| source.tier).min()
    }

    fn crowd(&self) -> impl Iterator<Item = &ChunkSource> {
        let tier = self.crowd_tier();
        let sources = self.map.values();
        sources.filter(move |source| source.is_in_crowd(tier))
    }

    /// The farthest tier in the crowd: that of the nearest complete source, or `Lan` if neighbours share a line to it.
    fn crowd_tier(&self) -> SourceTier {
        let nearest = self.nearest_complete().unwrap_or(SourceTier::Origin);
        let mut sources = self.map.values();
        if nearest.is_far() && sources.any(|source| source.is_in_crowd(SourceTier::Lan)) {
            return SourceTier::Lan;
        }
        nearest
    }

    /// For each section, how many of the crowd have a higher hash than `me`. Rank 0 fetches the section for the others.
    pub(super) fn ranks(&self, me: &NodeId) -> Vec<u16> {
        let mine = placement::weight(self.nar.as_bytes(), me);
        let keys: Vec<u64> = self.crowd().map(|source| source.rank_key).collect();
        let rank = |section: u64| {
            let weight = |key: u64| mix(key ^ mix(section));
            let own = weight(mine);
            keys.iter().filter(|key| weight(**key) > own).count() as u16
        };
        (0..self.source_counts.len() as u64).map(rank).collect()
    }

    fn recount(&mut self) {
        self.version += 1;
        self.source_counts.fill(0);
        self.fetching_counts.fill(0);
        let crowd_tier = self.crowd_tier();
        for source in usable(&self.map) {
            let fetching = u16::from(source.is_in_crowd(crowd_tier));
            for section in source.have.iter() {
                self.source_counts[section as usize] += 1;
                self.fetching_counts[section as usize] += fetching;
            }
        }
    }
}

fn usable(sources: &BTreeMap<NodeId, ChunkSource>) -> impl Iterator<Item = &ChunkSource> {
    sources.values().filter(|source| source.is_usable())
}
