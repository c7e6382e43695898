//! Decides which references of a pushed path need no new record, so that a push logs only what is new.
//!
//! A push must survive the removals that this node has not received yet. Those come from members that are out of reach,
//! and cancel only the records that their authors have seen. So a record is *fresh*, and a reference needs no other, if
//! no writer is out of reach, or if it was written after this node last lost contact with a member.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use attic_p2p::record::{OriginalPush, PathRecord};
use attic_store::StorePathHash;
use futures::FutureExt;
use futures::future::join_all;

use crate::caches::Cache;
use crate::caches::announce::AnnounceCause;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::announce::contact::WriterContact;
use crate::cluster::paths::flush::has_whole_log_of;

impl PathAnnouncer {
    /// Returns whether this node has a fresh record of the path, or is about to write one.
    pub(crate) fn has_fresh_record(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let WriterContact {
            lost_at,
            is_complete,
            ..
        } = *self.contact.lock();
        let (Some(id), Some(lost_at)) = (cache.settings.shared_as, lost_at) else {
            return false;
        };
        if self.pending_cause(id, hash) == Some(AnnounceCause::Pushed) {
            return true;
        }
        let view = &self.context.view;
        // If the path has rival versions, a new record makes the pushed one win.
        if view.directory().versions(id, *hash).len() != 1 {
            return false;
        }
        let dots = view.dots(id, hash);
        let Some(dot) = dots.into_iter().find(|dot| dot.node == view.me) else {
            return false;
        };
        let Some(record) = view.path_at(dot) else {
            return false;
        };
        // A tombstone ends a repeat even if the remover has not seen it, so only the record of a push protects a path.
        let is_unseen = dot.seq > lost_at && matches!(record.origin, OriginalPush::Push(_));
        (is_complete || is_unseen) && names_valid_key(cache, &record)
    }

    /// Call this when a member may have gone out of reach with the records that are in the log now.
    pub(crate) fn note_lost_contact(&self) {
        let end = self.context.view.log_end();
        let mut contact = self.contact.lock();
        contact.lost_at = contact.lost_at.max(Some(end));
        contact.is_complete = false;
    }

    /// Finds the writers that are cut off without having disconnected yet. It waits little longer than a round trip,
    /// and is cancel safe.
    pub(crate) async fn check_contact(&self) {
        self.check_writers(self.do_logs_travel_indirectly()).await;
    }

    /// Like `check_contact`, for each narinfo of a `nix copy`, whose start no request marks. A writer that is not
    /// connected fails every check, and would have the closure announced each time, so those are checked rarely.
    pub(crate) async fn check_contact_for_upload(&self) {
        let is_within = |at: Option<Instant>, time| at.is_some_and(|at| at.elapsed() < time);
        let WriterContact {
            upload_checked_at,
            upload_checked_all_at,
            ..
        } = *self.contact.lock();
        if is_within(upload_checked_at, UPLOAD_CHECK_INTERVAL) {
            return;
        }
        let checks_all = self.do_logs_travel_indirectly()
            && !is_within(upload_checked_all_at, UPLOAD_CHECK_ALL_INTERVAL);
        self.check_writers(checks_all).await;
        let mut contact = self.contact.lock();
        contact.upload_checked_at = Some(Instant::now());
        if checks_all {
            contact.upload_checked_all_at = Some(Instant::now());
        }
    }

    /// Returns whether logs also reach the members that this node is not connected to.
    fn do_logs_travel_indirectly(&self) -> bool {
        self.context.view.has_bucket() || self.context.network.is_dialing_on_demand()
    }

    /// Checks the connected writers, or with `checks_all` every one.
    async fn check_writers(&self, checks_all: bool) {
        let context = &self.context;
        let writers = self.other_writers();
        let mut checks = Vec::new();
        for &node in &writers {
            if checks_all || context.is_connected(&node) {
                checks.push(has_whole_log_of(context, node).map(move |has_log| (node, has_log)));
            }
        }
        let replies = join_all(checks).await;
        let is_complete =
            replies.len() == writers.len() && replies.iter().all(|(_, has_log)| *has_log);
        let end = context.view.log_end();
        let mut contact = self.contact.lock();
        let mut silent_since = BTreeMap::new();
        for (node, _) in replies.iter().filter(|(_, has_log)| !has_log) {
            // A member that has not been heard since it failed a check has not seen the records written since.
            let known = contact.silent_since.get(node).copied();
            let idle_time = context.network.link(*node).idle_time();
            let since = known.filter(|since| idle_time >= since.elapsed());
            if since.is_none() {
                contact.lost_at = contact.lost_at.max(Some(end));
            }
            if context.is_connected(node) {
                silent_since.insert(*node, since.unwrap_or_else(Instant::now));
            }
        }
        contact.silent_since = silent_since;
        contact.is_complete = is_complete && writers.iter().all(|node| context.is_connected(node));
    }

    /// Lists the other members that may write any cache. A CI job does not count, since it never comes back.
    fn other_writers(&self) -> Vec<NodeId> {
        let view = &self.context.view;
        let mut members = view.members();
        members.retain(|member| member.node != view.me && !view.is_temporary(member.node));
        members.retain(|member| !member.scopes.write().is_empty());
        members.iter().map(|member| member.node).collect()
    }
}

/// A path whose key was retired must be signed again. Comparing names finds that, and is quicker than verifying.
fn names_valid_key(cache: &Cache, record: &PathRecord) -> bool {
    let keys = cache.own_keys.keys();
    let mut signatures = record.info.signatures.iter();
    signatures.any(|signature| keys.iter().any(|key| key.name() == signature.key_name()))
}

/// This is less than `rm` waits for a member that is cut off.
const UPLOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const UPLOAD_CHECK_ALL_INTERVAL: Duration = Duration::from_secs(10 * 60);
