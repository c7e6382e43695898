//! Detects that two programs run with one node's key, as on a cloned machine. Does no I/O.
//!
//! Each start of a node has a random id. In every handshake the node signs a note with that id and the other starts of
//! itself that it knows of. Members keep the latest notes, and hand them back in later handshakes. A note of another
//! start that names this one proves that the other ran after this one began. A start that has ended cannot have signed
//! it, so a restart or a power loss is never mistaken for a clone, no clock is involved, and no member can forge the
//! proof.
//!
//! **Shape**: the notes follow an admission message, where older versions ignore them: postcard, its length as a
//! big-endian `u16`, and eight bytes that mark them.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::identity::Identity;
use crate::ids::NodeId;
use crate::membership::bounded;
use crate::signed::{Signed, Statement};
use crate::transport::gate::GATE_MESSAGE_LEN_MAX;

/// Tracks the other starts of this node, and keeps the start notes of its peers.
pub struct Starts {
    identity: Identity,
    start: u64,
    notes_signed: u64,
    /// This node's other starts with the number of their latest note, oldest first.
    others: VecDeque<(u64, u64)>,
    /// The latest note of each peer's latest starts, oldest first.
    kept: BTreeMap<NodeId, VecDeque<Signed<Note>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    start: u64,
    /// Counts the notes of this start, so that an old one proves nothing a second time.
    number: u64,
    #[serde(deserialize_with = "bounded::list::<_, _, OTHERS_MAX>")]
    others: Vec<u64>,
}

impl Statement for Note {
    const DOMAIN: &'static str = "attic-node start note 1";
    const LEN_MAX: usize = 256;
}

#[derive(Serialize, Deserialize)]
struct Notes {
    of_sender: Signed<Note>,
    #[serde(deserialize_with = "bounded::list::<_, _, NOTES_MAX>")]
    of_receiver: Vec<Signed<Note>>,
}

impl Starts {
    /// Creates the detector for one start of the node. `start_id` must be random.
    pub fn new(identity: Identity, start: u64) -> Starts {
        Starts {
            identity,
            start,
            notes_signed: 0,
            others: VecDeque::new(),
            kept: BTreeMap::new(),
        }
    }

    /// Appends the notes for `remote` to an admission message, if they fit.
    pub fn append(&mut self, remote: NodeId, message: &mut Vec<u8>) {
        self.notes_signed += 1;
        let note = Note {
            start: self.start,
            number: self.notes_signed,
            others: self.others.iter().map(|(start, _)| *start).collect(),
        };
        let kept = self.kept.get(&remote).into_iter().flatten();
        let notes = Notes {
            of_sender: Signed::new(note, &self.identity),
            of_receiver: kept.cloned().collect(),
        };
        let mut bytes = postcard::to_stdvec(&notes).expect("notes are plain data");
        bytes.extend((bytes.len() as u16).to_be_bytes());
        bytes.extend(MARK);
        if message.len() + bytes.len() <= GATE_MESSAGE_LEN_MAX {
            message.extend(bytes);
        }
    }

    /// Reads the notes after the message of an admitted node. Returns whether they are new proof
    /// that a clone of this node runs.
    pub fn receive(&mut self, remote: NodeId, message: &[u8]) -> bool {
        let Some(notes) = notes_in(message) else {
            return false;
        };
        let me = self.identity.node_id();
        if remote == me {
            // With the same start, this node has dialed itself.
            let note = notes.of_sender.verify(&me);
            return note.is_ok_and(|note| note.start != self.start);
        }
        if notes.of_sender.verify(&remote).is_ok() {
            self.keep(remote, notes.of_sender);
        }
        let mut is_proven = false;
        for note in &notes.of_receiver {
            if let Ok(note) = note.verify(&me) {
                is_proven |= self.learn(note) && note.others.contains(&self.start);
            }
        }
        is_proven
    }

    fn keep(&mut self, node: NodeId, note: Signed<Note>) {
        if self.kept.len() >= PEERS_MAX && !self.kept.contains_key(&node) {
            self.kept.pop_first();
        }
        let kept = self.kept.entry(node).or_default();
        kept.retain(|old| old.value().start != note.value().start);
        if kept.len() == NOTES_MAX {
            kept.pop_front();
        }
        kept.push_back(note);
    }

    /// Returns whether the note is of another start, and newer than those known of it.
    fn learn(&mut self, note: &Note) -> bool {
        let is_as_new =
            |&(start, number): &(u64, u64)| start == note.start && number >= note.number;
        if note.start == self.start || self.others.iter().any(is_as_new) {
            return false;
        }
        self.others.retain(|(start, _)| *start != note.start);
        if self.others.len() == OTHERS_MAX {
            self.others.pop_front();
        }
        self.others.push_back((note.start, note.number));
        true
    }
}

fn notes_in(message: &[u8]) -> Option<Notes> {
    let (rest, len) = message.strip_suffix(MARK)?.split_last_chunk()?;
    let start = rest.len().checked_sub(u16::from_be_bytes(*len).into())?;
    postcard::from_bytes(&rest[start..]).ok()
}

const MARK: &[u8; 8] = b"starts/1";
/// Beyond each of these limits, an entry is forgotten.
const OTHERS_MAX: usize = 16;
const NOTES_MAX: usize = 4;
const PEERS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn start(node: u8, start: u64) -> Starts {
        Starts::new(Identity::from_seed([node; 32]), start)
    }

    /// Returns whether the dialer has got proof of a clone.
    fn handshake(dialer: &mut Starts, listener: &mut Starts) -> bool {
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
        let note = Note {
            start: 9,
            number: 1,
            others: vec![1],
        };
        liar.keep(node.identity.node_id(), Signed::new(note, &liar.identity));
        assert!(!handshake(&mut node, &mut liar));
    }
}
