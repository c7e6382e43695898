//! Chooses the nodes that are responsible for a key, such as a store path or a NAR, by rendezvous hashing.
//!
//! Nodes with the same candidates make the same choice without coordination. Adding or removing a
//! candidate moves only that candidate's keys.

use crate::ids::NodeId;

/// All nodes ranked for `key`, best first. Duplicates count once, and their order does not matter.
pub fn rank(key: &[u8], nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let with_weight = |node: NodeId| (weight(key, &node), node);
    let mut weighed: Vec<_> = nodes.into_iter().map(with_weight).collect();
    weighed.sort_unstable_by(|one, other| other.cmp(one));
    weighed.dedup();
    weighed.into_iter().map(|(_, node)| node).collect()
}

/// The weight of `node` for `key`. The highest weight ranks first.
pub fn weight(key: &[u8], node: &NodeId) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
    hasher.update(node.as_bytes());
    hasher.update(key);
    let hash = hasher.finalize();
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

const CONTEXT: &str = "attic-node placement 1";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    #[test]
    fn keys_spread_evenly() {
        let mut first = [0u32; 8];
        for key in 0u32..8_000 {
            let chosen = rank(&key.to_le_bytes(), (0..8).map(node));
            first[chosen[0].as_bytes()[0] as usize] += 1;
        }
        assert!(
            first.iter().all(|count| (850..1_150).contains(count)),
            "{first:?}"
        );
    }

    proptest! {
        #[test]
        fn removing_a_node_moves_only_its_keys(key: [u8; 8], count in 2u8..20, leaver in 0u8..20) {
            let all = rank(&key, (0..count).map(node));
            let rest = rank(&key, (0..count).rev().filter(|n| *n != leaver).map(node));
            let kept: Vec<_> = all.into_iter().filter(|n| *n != node(leaver)).collect();
            prop_assert_eq!(rest, kept);
        }

        #[test]
        fn a_node_is_chosen_once(key: [u8; 8], count in 0u8..9) {
            let twice = (0..count).chain(0..count).map(node);
            prop_assert_eq!(rank(&key, twice).len(), usize::from(count));
        }
    }
}
