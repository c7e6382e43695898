//! Hashes the directory, so that two nodes can compare theirs. Three of its indexes are hashed in 256 shards.
//!
//! Rows refer to nodes and caches by short local numbers, and their order differs between nodes. So each row is hashed
//! with the full ids, which `name()` looks up, and the hashes are summed. This detects accidents, not forged rows.
//!
//! Only nodes with a private cache's key have rows for its sealed records. But every node sees who has sealed records
//! for which cache, so all leave out that author's rows for that cache, and still agree.

use crate::directory::{Directory, PathRow};
use crate::ids::CacheId;

impl Directory {
    /// A digest that is equal on nodes that have folded each log up to the same tip. Scans all rows.
    pub fn digest(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        for tip in self.tips() {
            hasher.update(tip.node.as_bytes());
            hasher.update(&tip.seq.to_le_bytes());
            hasher.update(tip.id.as_bytes());
        }
        for shard in 0..=u8::MAX {
            hasher.update(&self.shard_digest(shard).to_le_bytes());
        }
        hasher.update(&self.unsharded_sum().to_le_bytes());
        *hasher.finalize().as_bytes()
    }

    /// The digest of the paths, promises and holders whose key starts with the byte `shard`. Scans only these rows.
    pub fn shard_digest(&self, shard: u8) -> u128 {
        let mut sum = 0u128;
        for (cache, cache_id) in (0..=u16::MAX).zip(&self.cache_numbers.names) {
            let mut lowest_hash = [0; 20];
            lowest_hash[0] = shard;
            let rows = self
                .paths
                .range_from(&PathRow::lower_bound(cache, lowest_hash))
                .take_while(|row| row.cache == cache && row.hash[0] == shard);
            for row in rows.filter(|row| !self.is_sealed(row.author, cache_id)) {
                let dot = self.dot(row.author, row.position);
                sum = sum.wrapping_add(hash("path", (cache_id, row.hash, dot, row.tag)));
            }
        }
        for (cache, promises) in &self.promises {
            for (tag, numbers) in promises.with_first_byte(shard) {
                for number in numbers.filter(|number| !self.is_sealed(*number, cache)) {
                    sum = sum.wrapping_add(hash("promise", (cache, tag, self.nodes.name(number))));
                }
            }
        }
        // Holders from sealed records are in a separate index, so these need no filter.
        for (tag, numbers) in self.holders.with_first_byte(shard) {
            for number in numbers {
                let node = self.nodes.name(number);
                sum = sum.wrapping_add(hash("holder", (tag, node)));
            }
        }
        sum
    }

    fn is_sealed(&self, author: u32, cache: &CacheId) -> bool {
        let author = self.authors.get(&author);
        author.is_some_and(|author| author.derived.sealed_caches.contains(cache))
    }

    /// Sums the hashes of all other indexes.
    fn unsharded_sum(&self) -> u128 {
        let name = |number: &u32| self.nodes.name(*number);
        let mut sum = 0u128;
        let mut add = |hash: u128| sum = sum.wrapping_add(hash);
        for removal in self.removals.iter() {
            let dot = self.dot(removal.author, removal.position);
            add(hash("removal", (dot, name(&removal.by), removal.reason)));
        }
        for row in self.tombstones.iter() {
            let cache = self.cache_numbers.name(row.cache);
            if !self.is_sealed(row.by, &cache) {
                let by = name(&row.by);
                add(hash("tombstone", (cache, row.hash, by, row.at, row.reason)));
            }
        }
        for row in self.notes.iter() {
            let cache = self.cache_numbers.name(row.cache);
            if !self.is_sealed(row.author, &cache) {
                let dot = self.dot(row.author, row.position);
                add(hash("note", (cache, row.hash, dot)));
            }
        }
        for row in self.attachments.iter() {
            let cache = self.cache_numbers.name(row.cache);
            if !self.is_sealed(row.author, &cache) {
                let dot = self.dot(row.author, row.position);
                add(hash("attachment", (cache, row.hash, row.key, dot)));
            }
        }
        for durable in self.durable.iter() {
            let dot = self.dot(durable.author, durable.position);
            add(hash("durable", (dot, name(&durable.by))));
        }
        for touch in self.touches.iter() {
            let cache = self.cache_numbers.name(touch.cache);
            if !self.is_sealed(touch.author, &cache) {
                let author = name(&touch.author);
                add(hash("touch", (cache, touch.tag, author, touch.hour)));
            }
        }
        for ((id, author), at) in &self.revoked_tokens {
            add(hash("revoked token", (id, name(author), at)));
        }
        for (node, rank, _) in self.members.iter() {
            add(hash("member", (node, rank)));
        }
        for (node, rank, _) in self.rights.iter() {
            add(hash("rights", (node, rank)));
        }
        for (cache, rank, carried) in self.caches.iter() {
            for carrier in &carried.carriers {
                if !self.is_sealed(*carrier, cache) {
                    add(hash("cache", (cache, rank, name(carrier))));
                }
            }
        }
        for (subject, rank, _) in self.grants.iter() {
            add(hash("grant", (subject, rank)));
        }
        for ((author, position), pin) in &self.pins {
            if !self.is_sealed(*author, &pin.cache) {
                add(hash("pin", (self.dot(*author, *position), pin)));
            }
        }
        // Nodes may have different proofs of one fork, so the proofs are not hashed.
        for (node, _) in self.forks.iter() {
            add(hash("fork", node));
        }
        for node in self.forgotten.nodes() {
            add(hash("forgotten", node));
        }
        for ((_, id), _) in self.revocations.iter() {
            add(hash("revocation", id));
        }
        sum
    }

    /// Simulates memory corruption in the shard of `tag`.
    #[cfg(test)]
    pub(crate) fn corrupt(&mut self, tag: crate::record::NarTag, node: crate::ids::NodeId) {
        let number = self.nodes.number(&node).expect("a node that wrote");
        if !self.holders.set(tag, number, false) {
            self.holders.set(tag, number, true);
        }
    }
}

fn hash(kind: &str, row: impl serde::Serialize) -> u128 {
    let encoded = postcard::to_vec(&(kind, row)).expect("plain data");
    let hash = blake3::hash(&encoded);
    let first = hash.as_bytes().first_chunk().expect("16 of 32 bytes");
    u128::from_le_bytes(*first)
}
