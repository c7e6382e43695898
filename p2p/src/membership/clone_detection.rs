//! Detects that two programs run with one node's key, as on a cloned machine. Does no I/O.
//!
//! Each start of a node has a random id. In every handshake the node signs a note with that id and the other starts of
//! itself that it knows of. Members keep the latest notes, and hand them back in later handshakes. A note of another
//! start that names this one proves that the other ran after this one began. A start that has ended cannot have signed
//! it, so a restart or a power loss is never mistaken for a clone, no clock is involved, and no member can forge the
//! proof.
//!
//! **Shape**: the notes follow the handshake's admission message, where older versions ignore them: postcard, its
//! length as a big-endian `u16`, and eight bytes that mark them.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::identity::Identity;
use crate::ids::NodeId;
use crate::membership::bounded;
use crate::signed::{Signed, Statement};
use crate::transport::gate::GATE_MESSAGE_LEN_MAX;

/// Tracks the other starts of this node, and keeps the start notes of its peers.
pub struct CloneDetector {
    identity: Identity,
    start_id: u64,
    notes_signed: u64,
    /// This node's other starts with the number of their latest note, oldest first.
    other_starts: VecDeque<(u64, u64)>,
    /// The latest note of each peer's latest starts, oldest first.
    peer_notes: BTreeMap<NodeId, VecDeque<Signed<ProcessStartNote>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ProcessStartNote {
    start: u64,
    /// Counts the notes of this start, so that an old one proves nothing a second time.
    number: u64,
    #[serde(deserialize_with = "bounded::list::<_, _, OTHERS_MAX>")]
    others: Vec<u64>,
}

impl Statement for ProcessStartNote {
    const DOMAIN: &'static str = "attic-node start note 1";
    const LEN_MAX: usize = 256;
}

#[derive(Serialize, Deserialize)]
struct HandshakeStartNotes {
    of_sender: Signed<ProcessStartNote>,
    #[serde(deserialize_with = "bounded::list::<_, _, NOTES_MAX>")]
    of_receiver: Vec<Signed<ProcessStartNote>>,
}

impl CloneDetector {
    /// Creates the detector for one start of the node. `start_id` must be random.
    pub fn new(identity: Identity, start_id: u64) -> Self {
        Self {
            identity,
            start_id,
            notes_signed: 0,
            other_starts: VecDeque::new(),
            peer_notes: BTreeMap::new(),
        }
    }

    /// Appends the notes for `remote` to an admission message, if they fit.
    pub fn append(&mut self, remote: NodeId, message: &mut Vec<u8>) {
        self.notes_signed += 1;
        let note = ProcessStartNote {
            start: self.start_id,
            number: self.notes_signed,
            others: self.other_starts.iter().map(|(start, _)| *start).collect(),
        };
        let kept = self.peer_notes.get(&remote).into_iter().flatten();
        let notes = HandshakeStartNotes {
            of_sender: Signed::new(note, &self.identity),
            of_receiver: kept.cloned().collect(),
        };
        let mut bytes = postcard::to_vec(&notes).expect("notes are plain data");
        bytes.extend((bytes.len() as u16).to_be_bytes());
        bytes.extend(MARK);
        if message.len() + bytes.len() <= GATE_MESSAGE_LEN_MAX {
            message.extend(bytes);
        }
    }

    /// Reads the notes after the message of an admitted node. Returns whether they are new proof
    /// that a clone of this node runs.
    pub fn receive(&mut self, remote: NodeId, message: &[u8]) -> bool {
        let Some(notes) = parse_notes(message) else {
            return false;
        };
        let me = self.identity.node_id();
        if remote == me {
            // With the same start, this node has dialed itself.
            let note = notes.of_sender.verify(&me);
            return note.is_ok_and(|note| note.start != self.start_id);
        }
        if notes.of_sender.verify(&remote).is_ok() {
            self.store_peer_note(remote, notes.of_sender);
        }
        let mut is_proven = false;
        for note in &notes.of_receiver {
            if let Ok(note) = note.verify(&me) {
                is_proven |= self.record_own_note(note) && note.others.contains(&self.start_id);
            }
        }
        is_proven
    }

    fn store_peer_note(&mut self, node: NodeId, note: Signed<ProcessStartNote>) {
        if self.peer_notes.len() >= PEERS_MAX && !self.peer_notes.contains_key(&node) {
            self.peer_notes.pop_first();
        }
        let kept = self.peer_notes.entry(node).or_default();
        kept.retain(|old| old.value().start != note.value().start);
        if kept.len() == NOTES_MAX {
            kept.pop_front();
        }
        kept.push_back(note);
    }

    /// Returns whether the note is of another start, and newer than those known of it.
    fn record_own_note(&mut self, note: &ProcessStartNote) -> bool {
        let is_as_new =
            |&(start, number): &(u64, u64)| start == note.start && number >= note.number;
        if note.start == self.start_id || self.other_starts.iter().any(is_as_new) {
            return false;
        }
        self.other_starts.retain(|(start, _)| *start != note.start);
        if self.other_starts.len() == OTHERS_MAX {
            self.other_starts.pop_front();
        }
        self.other_starts.push_back((note.start, note.number));
        true
    }
}

fn parse_notes(message: &[u8]) -> Option<HandshakeStartNotes> {
    let (rest, len) = message.strip_suffix(MARK)?.split_last_chunk()?;
    let start = rest.len().checked_sub(u16::from_be_bytes(*len).into())?;
    postcard::from_bytes(&rest[start..]).ok()
}

const MARK: &[u8; 8] = b"starts/1";
/// The most own starts, notes per peer, and peers that are remembered. Beyond each limit, an entry is forgotten.
const OTHERS_MAX: usize = 16;
const NOTES_MAX: usize = 4;
const PEERS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn start(node: u8, start: u64) -> CloneDetector {
        CloneDetector::new(Identity::from_seed([node; 32]), start)
    }

    /// Returns whether the dialer has got proof of a clone.
    fn handshake(dialer: &mut CloneDetector, listener: &mut CloneDetector) -> bool {
        let mut hello = b"hello".to_vec();
        dialer.append(listener.identity.node_id(), &mut hello);
        listener.receive(dialer.identity.node_id(), &hello);
        let mut reply = b"reply".to_vec();
        listener.append(dialer.identity.node_id(), &mut reply);
        dialer.receive(listener.identity.node_id(), &reply)
    }

    #[test]
    fn restarts_are_never_taken_for_a_clone() {
        let mut members = [start(1, 0), start(2, 0)];
        for number in 0..40 {
            let mut node = start(3, number);
            for member in [0, 1, 0, 1, 0] {
                assert!(!handshake(&mut node, &mut members[member]));
            }
        }
    }

    #[test]
    fn clones_learn_of_each_other_through_a_member_while_both_run() {
        let mut member = start(1, 0);
        let mut clones = [start(2, 1), start(2, 2)];
        let proofs =
            [0, 1, 0, 1, 0, 1, 0, 0].map(|clone| handshake(&mut clones[clone], &mut member));
        assert_eq!(
            proofs,
            [false, false, false, false, true, true, true, false]
        );
    }

    #[test]
    fn a_node_that_meets_its_own_id_tells_a_clone_from_itself() {
        assert!(handshake(&mut start(1, 1), &mut start(1, 2)));
        assert!(!handshake(&mut start(1, 1), &mut start(1, 1)));
    }

    #[test]
    fn a_member_cannot_forge_a_proof() {
        let mut node = start(1, 1);
        let mut liar = start(2, 2);
        let note = ProcessStartNote {
            start: 9,
            number: 1,
            others: vec![1],
        };
        liar.store_peer_note(node.identity.node_id(), Signed::new(note, &liar.identity));
        assert!(!handshake(&mut node, &mut liar));
    }
}
