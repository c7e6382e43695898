//! The members that have sent pieces of a NAR without hashing their copy of it.
//!
//! This node hashes the NAR, and holds all of it or its end back until then. The senders hash their
//! copies after all if the NAR is wrong, or is held back for so long that Nix must get its beginning.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{NarHash, PathInfo};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cluster::network::nix_store_query::{StoreQuery, StoreReply};
use crate::download::spec::Holdback;
use crate::nix_store::checked::Check;
use crate::source::nix_stores::member::MemberStore;
use crate::sys::task::spawn;

/// The senders of unhashed pieces in one run of a transfer.
pub(super) struct UnhashedSenders {
    nar: NarHash,
    query: StoreQuery,
    check: Check,
    holdback: Holdback,
    started_at: Instant,
    senders: Mutex<BTreeMap<NodeId, Arc<MemberStore>>>,
}

impl UnhashedSenders {
    /// `check` is the least that members must do in this run.
    pub(super) fn new(
        cache: CacheId,
        info: &PathInfo,
        check: Check,
        holdback: Holdback,
    ) -> UnhashedSenders {
        let hash = *info.path.hash();
        let nar = info.nar_hash;
        UnhashedSenders {
            nar,
            query: StoreQuery::Hash { cache, hash, nar },
            check,
            holdback,
            started_at: Instant::now(),
            senders: Mutex::default(),
        }
    }

    /// Whether the NAR can be held back no longer.
    pub(super) fn is_overdue(&self) -> bool {
        self.holdback == Holdback::Everything && self.started_at.elapsed() >= HOLDBACK_MAX
    }

    /// A member that was suspected once hashes every path, so a liar cannot plead damage twice.
    pub(super) fn check_for(&self, member: &MemberStore) -> Check {
        if self.is_overdue() || member.suspected_of().is_some() {
            Check::Hash
        } else {
            self.check
        }
    }

    /// Notes the sender of an unhashed piece. Returns whether the piece may be used.
    pub(super) async fn admit(&self, member: &Arc<MemberStore>) -> bool {
        {
            let mut senders = self.senders.lock();
            if self.check_for(member) == Check::Size {
                senders.insert(member.link.node, Arc::clone(member));
                return true;
            }
        }
        self.has_intact_copy(member).await
    }

    /// Has the senders of an overdue NAR hash their copies. Returns whether all are intact.
    pub(super) async fn confirm(&self) -> bool {
        let senders = self.senders.lock().clone();
        let answers = join_all(senders.values().map(|member| self.has_intact_copy(member))).await;
        if answers.contains(&false) {
            return false;
        }
        self.senders.lock().clear();
        true
    }

    /// Has the senders of a wrong NAR hash their copies, so that they learn of damage. Returns
    /// whether there were any.
    pub(super) fn suspect(&self) -> bool {
        let senders = std::mem::take(&mut *self.senders.lock());
        for member in senders.values() {
            member.suspect_of(self.nar);
            spawn(self.has_intact_copy(member));
        }
        !senders.is_empty()
    }

    fn has_intact_copy(&self, member: &MemberStore) -> impl Future<Output = bool> + use<> {
        let link = Arc::clone(&member.link);
        let query = self.query.clone();
        async move { link.send_until_ready(&query, HOLDBACK_MAX).await == Ok(Some(StoreReply::Intact)) }
    }
}

/// Nix gives a download up that brings nothing for five minutes.
const HOLDBACK_MAX: Duration = Duration::from_secs(60);
