//! Drops the logs of ended CI jobs and of members that have left, which would otherwise pile up. An administrator first
//! copies the records that still apply to its own log. Its `Forget` record then makes all members drop the logs.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::directory::{OutdatedMember, RecordsToRepeat};
use attic_p2p::ids::NodeId;
use attic_p2p::membership::ended_jobs::EndedJobs;
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_p2p::signed::Signed;

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::context::ClusterContext;
use crate::cluster::deletion::may_delete;
use crate::cluster::log_writer::{CommitError, HasLogWriter, PendingCommit};
use crate::cluster::member::Member;
use crate::cluster::membership::members::now;
use crate::cluster::replica::change_error::LogChangeError;
use crate::jobs::gc::clock::clock_ahead;
use crate::sys::log::chain;

/// Drops the logs of ended jobs, if this node is an administrator. With `by_turn`, only the connected
/// administrator with the lowest id does so. If two do it, records are merely repeated twice.
pub(super) async fn forget_ended_ci_jobs(
    member: Arc<Member>,
    by_turn: bool,
) -> Result<(), LogChangeError> {
    let Ok(key) = member.context.members.admin_key() else {
        return Ok(());
    };
    let due = member.blocking(move |member| due_ci_jobs(&member.context, now(), by_turn));
    let mut jobs = due.await;
    if jobs.is_empty() {
        return Ok(());
    }
    // A fast clock would drop logs too early, so `may_delete` checks how far this one is ahead of the others.
    let ahead = clock_ahead(&member.context).await;
    member
        .blocking(move |member| {
            if let Err(why) = may_delete(&member.context, ahead) {
                tracing::info!(%why, "the logs of ended CI jobs and former members stay");
                return Ok(());
            }
            if ahead.is_none() {
                // No peer or bucket confirms the clock, so `now` is capped to discount any recent forward jump of it.
                let certain =
                    member.context.local.store.time_before(LOG_RETENTION) + LOG_RETENTION.as_secs();
                jobs = due_ci_jobs(&member.context, now().min(UnixTime(certain)), by_turn);
            }
            jobs.chunks(EndedJobs::NODES_MAX)
                .try_for_each(|jobs| forget_jobs(member, &key, jobs))
        })
        .await
}

/// Lists the disconnected jobs whose logs are due to be dropped. It lists none if it is another administrator's turn.
fn due_ci_jobs(context: &ClusterContext, now: UnixTime, by_turn: bool) -> Vec<NodeId> {
    let view = &context.view;
    let is_first = view
        .admins()
        .iter()
        .all(|admin| *admin >= context.me || !context.is_connected(admin));
    if by_turn && !is_first {
        return Vec::new();
    }
    let ended = view.directory().ended_logs(now);
    match ended {
        Ok(mut jobs) => {
            jobs.retain(|job| !context.is_connected(job));
            jobs
        }
        Err(OutdatedMember(node)) => {
            tracing::warn!(%node, "the logs of ended CI jobs stay while a member runs a version before 0.9.0: upgrade it, or revoke it if it is gone");
            Vec::new()
        }
    }
}

/// Repeats the jobs' records, and then checks again, so that only logs with nothing left to repeat are dropped.
fn forget_jobs(member: &Member, key: &ClusterKey, jobs: &[NodeId]) -> Result<(), LogChangeError> {
    let log = &member.context.log;
    if log.is_stuck() {
        return Err(CommitError::TimedOut.into());
    }
    let (_, repeats) = partition_jobs(&member.context, jobs);
    republish(member, repeats)?.wait()?;
    let (nodes, _) = partition_jobs(&member.context, jobs);
    let count = nodes.len();
    if count > 0 {
        let cluster = member.context.members.cluster();
        let signed = Signed::new(EndedJobs { cluster, nodes }, key);
        log.append(vec![Record::Forget(signed)]).wait()?;
        tracing::info!(count, "dropped the logs of ended CI jobs or former members");
    }
    Ok(())
}

/// Returns the jobs whose logs can be dropped now, and the records that must be repeated before the others can.
fn partition_jobs(context: &ClusterContext, jobs: &[NodeId]) -> (Vec<NodeId>, RecordsToRepeat) {
    let view = &context.view;
    let mut forgettable = Vec::new();
    let mut repeats = RecordsToRepeat::default();
    for &job in jobs {
        match view.read(|directory, log| directory.collect_repeats(log, view.me, job, &mut repeats))
        {
            Ok(true) => forgettable.push(job),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(cause = chain(&error), %job, "the log of an ended CI job stays")
            }
        }
    }
    (forgettable, repeats)
}

fn republish(member: &Member, repeats: RecordsToRepeat) -> Result<PendingCommit, LogChangeError> {
    let log = &member.context.log;
    let caches = &member.context.local.caches;
    let mut commit = PendingCommit::default();
    for (id, hash) in repeats.paths {
        let view = &member.context.view;
        let merged = view.read(|directory, logs| directory.merged_path_record(logs, id, hash))?;
        let Some(path) = merged else { continue };
        // A job could announce a private NAR that it never had. Members trust an administrator's record, and would then
        // serve that NAR from their own chunks, so `may_reuse` checks that the cache is entitled to it.
        if !member.provenance.may_reuse(&AnnouncedNar::of(&path)) {
            continue;
        }
        // The repeat would replace the record of a push that is under way here.
        if !member.announcer.is_pending(id, &hash)
            && let Some(cache) = caches.find_shared(&id)
            && let Ok(records) = path.into_records()
        {
            commit.add(log.append_for(&cache, records));
        }
    }
    for (id, record) in repeats.cache_records {
        if let Some(cache) = caches.find_shared(&id) {
            commit.add(log.append_for(&cache, vec![record]));
        }
    }
    for removal in repeats.removals {
        commit.add(log.append(vec![removal]));
    }
    Ok(commit)
}

/// How long a job's log stays after its certificate has expired.
const LOG_RETENTION: Duration = Duration::from_hours(2 * 24);
