//! Tracks the members that have sent pieces of a NAR from their Nix stores without hashing it first.
//!
//! To save time, a member may check only the size of its copy (`CheckLevel::Size`), and so may send a damaged one. This
//! node hashes the complete NAR, and until then withholds all of it or its end from clients. The senders must hash
//! their copies after all if the NAR turns out wrong, or is *overdue*: withheld entirely for so long that Nix might
//! time out. Once they have confirmed their copies, the caller can risk passing bytes on to Nix.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{NarHash, PathInfo};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::fetch::download::spec::WithheldBytes;
use crate::fetch::source::nix_stores::member::MemberStore;
use crate::nix_store::checks::CheckLevel;
use crate::sys::task::spawn;

/// The senders of unhashed pieces in one attempt of a `PieceTransfer`, which creates this and consults it.
pub(super) struct UnhashedPieceSenders {
    nar: NarHash,
    query: NixStoreQuery,
    check: CheckLevel,
    withheld: WithheldBytes,
    started_at: Instant,
    senders: Mutex<BTreeMap<NodeId, Arc<MemberStore>>>,
}

impl UnhashedPieceSenders {
    /// Creates an empty set. `check` is the least check that members must make in this attempt.
    pub(super) fn new(
        cache: CacheId,
        info: &PathInfo,
        check: CheckLevel,
        withheld: WithheldBytes,
    ) -> Self {
        let hash = *info.path.hash();
        let nar = info.nar_hash;
        Self {
            nar,
            query: NixStoreQuery::Hash { cache, hash, nar },
            check,
            withheld,
            started_at: Instant::now(),
            senders: Mutex::default(),
        }
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.withheld == WithheldBytes::Everything && self.started_at.elapsed() >= WITHHOLD_MAX
    }

    /// Returns the check to request. A suspect must always hash. If it then sends wrong bytes again, accidental damage
    /// cannot be the cause, and it can be banned.
    pub(super) fn check_for(&self, member: &MemberStore) -> CheckLevel {
        if self.is_overdue() || member.suspected_nar().is_some() {
            CheckLevel::Hash
        } else {
            self.check
        }
    }

    /// Returns whether an unhashed piece may be used, and records its sender. If a size check has ceased to be enough
    /// since the piece was requested, the sender must instead hash its copy now and find it intact.
    pub(super) async fn admit(&self, member: &Arc<MemberStore>) -> bool {
        {
            let mut senders = self.senders.lock();
            if self.check_for(member) == CheckLevel::Size {
                senders.insert(member.link.node, Arc::clone(member));
                return true;
            }
        }
        self.confirm_intact(member).await
    }

    /// Makes the senders of an overdue NAR hash their copies. Returns whether all copies are intact.
    pub(super) async fn confirm(&self) -> bool {
        let senders = self.senders.lock().clone();
        let replies = join_all(senders.values().map(|member| self.confirm_intact(member))).await;
        if replies.contains(&false) {
            return false;
        }
        self.senders.lock().clear();
        true
    }

    /// Makes the senders of a wrong NAR hash their copies, so that they notice damage. Returns whether there were any.
    pub(super) fn suspect_all(&self) -> bool {
        let senders = std::mem::take(&mut *self.senders.lock());
        for member in senders.values() {
            member.mark_suspect(self.nar);
            spawn(self.confirm_intact(member));
        }
        !senders.is_empty()
    }

    /// Requests that the member hashes its copy. The future yields whether it reports the copy as intact.
    fn confirm_intact(&self, member: &MemberStore) -> impl Future<Output = bool> + use<> {
        let link = Arc::clone(&member.link);
        let query = self.query.clone();
        async move { link.send_until_ready(&query, WITHHOLD_MAX).await == Some(NixStoreReply::Intact) }
    }
}

/// Nix gives up a download that delivers nothing for five minutes.
const WITHHOLD_MAX: Duration = Duration::from_secs(60);
