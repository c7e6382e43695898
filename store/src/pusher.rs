//! Records which members first pushed a store path into the cluster. If a member turns out to be untrustworthy, this
//! tells which paths rest on its word alone.
//!
//! Stored paths carry this, as do the signed records in which members announce paths. A member that reports another's
//! push is only a *witness*: it could have made the push up, so the claim depends on trust in it too.

use serde::{Deserialize, Serialize};

/// One member's first push of a path version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathPushRecord {
    /// The member's id.
    pub node: [u8; 32],
    /// The name that the member gave itself at the time. Empty if that is not known.
    pub name: String,
    /// Whether the member was a temporary one, which joined for one CI job.
    pub is_job: bool,
    /// The subject of the access token with which it was pushed. Empty without a token.
    pub subject: String,
    /// The time of the push, in seconds since 1970.
    pub at: u64,
    /// How long the build took, if the pusher knew.
    pub build_seconds: Option<u32>,
    /// The other members that have passed this claim on, the latest last. Empty if the pusher has signed it.
    pub witnesses: Vec<[u8; 32]>,
}

/// The first two members that pushed a path version, earliest first. The first is the one to display. The second shows
/// that the path does not depend on trust in the first alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<PathPushRecord>")]
pub struct FirstPushers(Vec<PathPushRecord>);

impl FirstPushers {
    /// The pushers, earliest first.
    pub fn iter(&self) -> impl Iterator<Item = &PathPushRecord> {
        self.0.iter()
    }

    /// The member that pushed first.
    pub fn first(&self) -> Option<&PathPushRecord> {
        self.0.first()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, node: &[u8; 32]) -> bool {
        self.iter().any(|pusher| pusher.node == *node)
    }

    /// How long the build took, if a pusher knew.
    pub fn build_seconds(&self) -> Option<u32> {
        self.iter().find_map(|pusher| pusher.build_seconds)
    }

    /// Adds a push that happens now. It comes after the known ones, whatever the clocks say.
    pub fn add_latest(&mut self, mut pusher: PathPushRecord) {
        if self.contains(&pusher.node) {
            return;
        }
        if let Some(last) = self.0.last() {
            pusher.at = pusher.at.max(last.at.saturating_add(1));
        }
        self.extend([pusher]);
    }

    /// Notes that these pushers come from a record that `author` has signed. That proves the author's own push, and
    /// makes it a witness of the others.
    pub fn stated_by(mut self, author: &[u8; 32]) -> Self {
        for pusher in &mut self.0 {
            if pusher.node == *author {
                pusher.witnesses.clear();
            } else if !pusher.witnesses.contains(author) {
                pusher.witnesses.push(*author);
                pusher.sanitize();
            }
        }
        self
    }
}

/// Keeps the earliest push of each member, and of equally early ones the claim with the fewest witnesses.
impl Extend<PathPushRecord> for FirstPushers {
    fn extend<I: IntoIterator<Item = PathPushRecord>>(&mut self, more: I) {
        let mut all = std::mem::take(&mut self.0);
        all.extend(more);
        all.sort_by_key(|pusher| (pusher.at, pusher.node, pusher.witnesses.len()));
        for mut pusher in all {
            if self.0.len() < PUSHERS_MAX && !self.contains(&pusher.node) {
                pusher.sanitize();
                self.0.push(pusher);
            }
        }
    }
}

impl From<Vec<PathPushRecord>> for FirstPushers {
    fn from(all: Vec<PathPushRecord>) -> Self {
        let mut pushers = Self::default();
        pushers.extend(all);
        pushers
    }
}

impl PathPushRecord {
    /// Limits and cleans the fields, because another member chooses them and people read them on a terminal.
    fn sanitize(&mut self) {
        for text in [&mut self.name, &mut self.subject] {
            text.retain(|c| c == ' ' || c.is_ascii_graphic() || c.is_alphanumeric());
            *text = text.chars().take(TEXT_LEN_MAX).collect();
        }
        let excess = self.witnesses.len().saturating_sub(WITNESSES_MAX);
        self.witnesses.drain(..excess);
    }
}

const PUSHERS_MAX: usize = 2;
const WITNESSES_MAX: usize = 4;
const TEXT_LEN_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    fn pusher(node: u8, at: u64) -> PathPushRecord {
        PathPushRecord {
            node: [node; 32],
            at,
            ..PathPushRecord::default()
        }
    }

    #[test]
    fn the_first_two_members_stay_in_whatever_order_their_pushes_arrive() {
        let mut pushes = vec![pusher(1, 30), pusher(2, 20), pusher(2, 10), pusher(3, 40)];
        for _ in 0..pushes.len() {
            pushes.rotate_left(1);
            let mut pushers = FirstPushers::default();
            for push in &pushes {
                pushers.extend([push.clone()]);
            }
            assert_eq!(pushers.0, [pusher(2, 10), pusher(1, 30)]);
        }
    }

    #[test]
    fn a_member_with_a_slow_clock_does_not_become_the_first() {
        let mut pushers = FirstPushers::from(vec![pusher(2, 100)]);
        pushers.add_latest(pusher(1, 50));
        pushers.add_latest(pusher(2, 10));
        assert_eq!(pushers.0, [pusher(2, 100), pusher(1, 101)]);
    }

    #[test]
    fn an_author_cannot_hide_behind_made_up_witnesses() {
        let made_up = PathPushRecord {
            witnesses: (10..200).map(|node| [node; 32]).collect(),
            name: "\u{1b}[2Jdesk\u{202e}".repeat(100),
            ..pusher(1, 5)
        };
        let stated = FirstPushers::from(vec![made_up]).stated_by(&[9; 32]);
        let first = stated.first().unwrap();
        assert_eq!(first.witnesses.len(), WITNESSES_MAX);
        assert!(first.witnesses.contains(&[9; 32]));
        assert!(first.name.len() == TEXT_LEN_MAX && first.name.starts_with("[2Jdesk[2J"));
    }
}
