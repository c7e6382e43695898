//! Finds the peers that may have chunks of a NAR, and gives each its tier. Besides the holders, these are the
//! *downloaders*, which are known to fetch the NAR too, neighbours that may be doing so, and delegates.
//!
//! Bytes between two wireless members cross the air twice. So while a wired holder on the local network is alive,
//! wireless holders are only a last resort, and wireless downloaders are not queried. Otherwise they count as wired.

use std::sync::Arc;

use attic_p2p::fetch::{SOURCES_MAX, SourceTier};
use attic_p2p::ids::NodeId;
use attic_p2p::wire::HeldSections;

use crate::cluster::exchange::bucket::BUCKET;
use crate::cluster::exchange::request_stream::DataRequest;
use crate::fetch::source::chunks::crowd::SMALL_LEN;
use crate::fetch::source::chunks::peer::TransferPeer;
use crate::fetch::source::chunks::transfer::RunningChunkTransfer;

impl RunningChunkTransfer {
    /// Queries the holders, and peers that may be downloading, for the sections that they have.
    pub(super) fn find_peers(&mut self) {
        // All downloads share the list in `context`, so later ones know which holders were crowded.
        for holder in self.crowded_holders() {
            self.context.crowded_holders.add(holder);
        }
        let mut holders = self.context.holders.holders_of(&self.nar);
        let crowded = &self.context.crowded_holders;
        crowded.adjust_tiers(&self.nar, &mut holders);
        self.nearest = holders
            .iter()
            .filter(|(node, _)| self.peers.get(node).is_none_or(TransferPeer::may_deliver))
            .map(|(_, tier)| *tier)
            .min();
        self.has_wired_holder = holders.iter().any(|(node, tier)| {
            *tier < SourceTier::Wireless && self.peers.get(node).is_none_or(TransferPeer::is_alive)
        });
        self.has_searched = true;
        for (_, tier) in &mut holders {
            *tier = self.effective_tier(*tier);
        }
        for &(node, tier) in &holders {
            self.query_holder(node, tier);
        }
        // These members may be downloading the NAR too.
        for node in self.context.holders.readers(&self.nar, &holders) {
            self.query_neighbour(node);
        }
        for node in self.downloaders.clone() {
            self.query_downloader(node);
        }
        self.query_bucket_again();
        self.seek_delegate();
    }

    /// Looks for a delegate. Reading the bucket is billed, so this happens only if no holder delivers.
    fn seek_delegate(&mut self) {
        let mut holders = self.peers.values().filter(|peer| peer.is_holder);
        let has_holder = holders.any(|peer| peer.may_deliver() && !peer.is_missing_chunks());
        if !has_holder && self.delegate_search.is_empty() {
            let holders = Arc::clone(&self.context.holders);
            self.delegate_search
                .spawn(holders.delegate(self.nar.clone()));
        }
    }

    pub(super) fn add_delegate(&mut self, found: Option<NodeId>) {
        if let Some(node) = found
            && let Some(tier) = self.context.holders.tier(&node)
        {
            // An earlier reply may predate the delegate's access to the NAR. Removing the peer has it queried again.
            let peer = self.peers.get(&node);
            if peer.is_some_and(TransferPeer::is_missing_chunks)
                && self.repeated_queries < REPEATED_QUERIES_MAX
            {
                self.repeated_queries += 1;
                self.peers.remove(&node);
            }
            self.delegates.insert(node);
            self.query_holder(node, self.effective_tier(tier));
        }
    }

    fn query_holder(&mut self, node: NodeId, tier: SourceTier) {
        self.query_have(node, tier);
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_holder = true;
        }
    }

    /// Repeats the query to the bucket, which unlike a peer does not report the chunks that it gains.
    fn query_bucket_again(&mut self) {
        let request = DataRequest::Have(self.nar.object());
        if let Some(bucket) = self.peers.get_mut(&BUCKET)
            && matches!(
                bucket.have,
                Some(HeldSections::Nothing | HeldSections::Partial(_))
            )
            && bucket.has_replied
            && let Some(query) = self.context.send(BUCKET, request, &self.listener)
        {
            bucket.query = query;
            bucket.has_replied = false;
        }
    }

    /// Queries peers that fetch the same NAR, and keeps them for a retry after a disconnect.
    pub(super) fn add_downloaders(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let known = self.downloaders.len();
        for node in nodes {
            if self.downloaders.len() < PEERS_MAX {
                self.downloaders.insert(node);
            }
            self.query_downloader(node);
        }
        // The holders may have become crowded by this, and then need their new tier.
        let has_grown = self.downloaders.len() > known;
        if has_grown && self.nearest == Some(SourceTier::Lan) && !self.crowded_holders().is_empty()
        {
            self.find_peers();
        }
    }

    fn query_downloader(&mut self, node: NodeId) {
        self.query_neighbour(node);
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.mark_as_downloader();
        }
    }

    /// Queries a peer that has not announced the NAR, but only once `find_peers` has found out how near holders are.
    fn query_neighbour(&mut self, node: NodeId) {
        if self.has_searched
            && !self.peers.get(&node).is_some_and(|peer| peer.is_holder)
            && let Some(tier) = self.context.holders.tier(&node)
            && self.is_worth_querying(tier)
        {
            self.query_have(node, self.effective_tier(tier));
        }
    }

    /// Returns whether the NAR is worth the messages to another node that fetches it. If the nearest holder is wired,
    /// the compressed NAR must have 32 KiB (`SMALL_LEN.start`), or 4 MiB (`SMALL_LEN.end`) if the other node is far.
    fn is_worth_querying(&self, other: SourceTier) -> bool {
        let (_, len) = self.nar.file;
        match self.nearest {
            _ if other == SourceTier::Wireless => !self.has_wired_holder,
            Some(SourceTier::Lan | SourceTier::Crowded) if other > SourceTier::Lan => {
                len >= SMALL_LEN.end
            }
            Some(SourceTier::Lan) => len >= SMALL_LEN.start,
            Some(_) | None => true,
        }
    }

    /// Counts a wireless peer as wired, unless a wired holder is alive and can deliver instead.
    fn effective_tier(&self, tier: SourceTier) -> SourceTier {
        if tier == SourceTier::Wireless && !self.has_wired_holder {
            SourceTier::Lan
        } else {
            tier
        }
    }

    /// Returns the wired holders, if the other wired downloaders outnumber them.
    ///
    /// A holder names only the downloaders that came before this node, so the peers that query this node count too.
    fn crowded_holders(&self) -> Vec<NodeId> {
        let is_wired = |node: &NodeId| self.context.holders.tier(node) == Some(SourceTier::Lan);
        let crowd = self.downloaders.iter().copied().filter(is_wired).count();
        let holders: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(node, peer)| peer.is_holder && !self.downloaders.contains(node))
            .map(|(node, _)| *node)
            .filter(is_wired)
            .collect();
        if crowd > holders.len() {
            holders
        } else {
            Vec::new()
        }
    }

    /// Asks a peer which sections it has. If it was asked before, this only updates its tier.
    fn query_have(&mut self, node: NodeId, tier: SourceTier) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.set_tier(tier);
            return;
        }
        // The bucket has chunks of private caches. `may_reuse` says that serving this NAR from it cannot leak them.
        let is_barred = tier == SourceTier::Origin && !self.may_reuse;
        if node == self.context.exchange.me() || is_barred || self.peers.len() >= PEERS_MAX {
            return;
        }
        let request = DataRequest::Have(self.nar.object());
        if let Some(query) = self.context.send(node, request, &self.listener) {
            if node == BUCKET {
                self.delegates.insert(BUCKET);
            }
            let link = self.context.exchange.links().link_to(node);
            self.peers
                .insert(node, TransferPeer::new(tier, query, link));
        }
    }
}

/// At most this many peers are queried for one NAR.
const PEERS_MAX: usize = SOURCES_MAX;
/// Each new reply keeps the transfer waiting, so without this limit a chunk that never comes would block it for ever.
const REPEATED_QUERIES_MAX: u32 = 8;
