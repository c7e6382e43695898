//! Indexes the revocations of clients' access tokens, which members publish in their logs.
//!
//! Any member may revoke any token. The node that checks a token decides, from the revoker's own
//! rights, which caches the revocation covers.

use super::Directory;
use crate::ids::NodeId;
use crate::membership::time::UnixTime;
use crate::record::RevokedToken;

impl Directory {
    /// The members that revoked `mark`, with the times. A mark identifies a token or subject without revealing it.
    pub fn token_revokers(&self, mark: &[u8; 16]) -> Vec<(NodeId, UnixTime)> {
        let found = self.revoked_tokens.range((*mark, 0)..=(*mark, u32::MAX));
        found
            .map(|((_, author), at)| (self.nodes.name(*author), *at))
            .collect()
    }

    /// Indexes one record's revocations, keeping the latest time for each mark. `None` if the author's log is unknown.
    pub(super) fn fold_revoked_tokens(&mut self, author: u32, all: &[RevokedToken]) -> Option<()> {
        let of_author = &mut self.authors.get_mut(&author)?.derived;
        for token in all {
            let key = (token.mark, author);
            let known = self.revoked_tokens.get(&key);
            if known.is_none() && of_author.revoked_tokens == REVOKED_PER_AUTHOR_MAX {
                self.ignored_records += 1;
                continue;
            }
            of_author.revoked_tokens += usize::from(known.is_none());
            let at = known.map_or(token.at, |known| token.at.max(*known));
            self.revoked_tokens.insert(key, at);
        }
        Some(())
    }
}

/// Maximum token revocations per member. Every node ignores the same excess.
const REVOKED_PER_AUTHOR_MAX: usize = 65_536;
