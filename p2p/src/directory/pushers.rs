//! Works out from a path's log records who has pushed it, to find the paths that rest on an untrusted member's word.
//!
//! A record names the first two pushers that its author knew, so this outlasts the pushers' own logs. Only the author's
//! signature is checked, so a claim about another pusher lists the members that passed it on (`witnesses`).

use attic_store::pusher::{FirstPushers, PathPushRecord};
use attic_store::{NarHash, StorePathHash};

use crate::directory::Directory;
use crate::directory::views::PushResponsibility;
use crate::ids::{CacheId, NodeId};
use crate::log::{LogError, LogStore};
use crate::record::{PathRecord, Record};

impl Directory {
    /// The members that first pushed one version of a path.
    pub fn pushers<L: LogStore>(
        &self,
        log: &L,
        (cache, hash): (CacheId, StorePathHash),
        nar: &NarHash,
    ) -> Result<FirstPushers, LogError> {
        let mut pushers = FirstPushers::default();
        for (author, record) in self.authored_records(log, cache, hash)? {
            if record.info.nar_hash == *nar {
                pushers.extend(record.pushers_stated_by(author).iter().cloned());
            }
        }
        Ok(pushers)
    }

    /// How far `member` is responsible for a path, and the latest time (Unix seconds) at which it may have pushed it.
    /// Of several versions, the greatest counts, in the order `None`, `Shared`, `Unknown`, `Unconfirmed`, `Sole`.
    pub fn involvement<L: LogStore>(
        &self,
        log: &L,
        (cache, hash): (CacheId, StorePathHash),
        member: NodeId,
    ) -> Result<(PushResponsibility, u64), LogError> {
        let records = self.authored_records(log, cache, hash)?;
        let mut greatest = (PushResponsibility::None, 0);
        for (_, version) in &records {
            let of_version: Vec<_> = records
                .iter()
                .filter(|(_, record)| record.info.nar_hash == version.info.nar_hash)
                .collect();
            greatest = greatest.max(involvement(&of_version, member));
        }
        Ok(greatest)
    }

    /// Writes all pushers of a path version into `record`, which will replace that version's other records.
    pub(super) fn fill_in_pushers<L: LogStore>(
        &self,
        log: &L,
        record: &mut PathRecord,
    ) -> Result<(), LogError> {
        let hash = *record.info.path.hash();
        record.pushers = self.pushers(log, (record.cache, hash), &record.info.nar_hash)?;
        // Fields are encoded by position, so the pushers would be lost if `seen_quarantine`, before them, were unset.
        if !record.pushers.is_empty() && record.seen_quarantine.is_none() {
            record.seen_quarantine = Some(self.seen_quarantine(record.cache, hash));
        }
        Ok(())
    }

    /// The path's valid records, with their authors, who must have had write access. Stale records are left out
    /// although no removal names them: they only repeat a removed push, or their path is quarantined.
    fn authored_records<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Vec<(NodeId, PathRecord)>, LogError> {
        let mut records = Vec::new();
        let Some(config) = self.cache(cache) else {
            return Ok(records);
        };
        for dot in self.live_dots(cache, hash) {
            if self.was_ever_writer(dot.node, &config.genesis.name)
                && let Some(Record::Path(record)) = self.record(log, dot)?
                && self.stale_reason(log, dot, &record)?.is_none()
            {
                records.push((dot.node, record));
            }
        }
        Ok(records)
    }
}

/// Computes the involvement of `member` from the `records` of one path version, each with its author.
fn involvement(records: &[&(NodeId, PathRecord)], member: NodeId) -> (PushResponsibility, u64) {
    let id = member.as_bytes();
    let mut stated: Vec<PathPushRecord> = Vec::new();
    let mut latest = 0;
    for (author, record) in records {
        let pushers = record.pushers_stated_by(*author);
        // `pushers` has only the times of first pushes, so the record's time is used. It may be that of the member's
        // push if the member wrote the record, if no pusher is named, or if the member is a pusher or a witness.
        if *author == member || pushers.is_empty() || !pushers.iter().all(is_independent_of(id)) {
            latest = latest.max(record.pushed_at().0);
        }
        stated.extend(pushers.iter().cloned());
    }
    let has_pushed = stated.iter().any(|pusher| pusher.node == *id);
    let has_independent_pusher = stated.iter().any(is_independent_of(id));
    let involvement = match (has_pushed, has_independent_pusher) {
        (true, true) => PushResponsibility::Shared,
        (false, true) => PushResponsibility::None,
        (true, false) if stated.iter().all(|pusher| pusher.node == *id) => PushResponsibility::Sole,
        (_, false) if stated.is_empty() => PushResponsibility::Unknown,
        // Other pushers are named, but only on the word of `member`.
        (_, false) => PushResponsibility::Unconfirmed,
    };
    (involvement, latest)
}

/// Tests that a pusher is not `member`, and that the claim has not passed through `member` either.
fn is_independent_of(member: &[u8; 32]) -> impl Fn(&PathPushRecord) -> bool {
    move |pusher| pusher.node != *member && !pusher.witnesses.contains(member)
}
