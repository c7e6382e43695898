//! `ci finish`, which pushes a job's last builds and undoes `ci start`. Also cleans up failed and killed jobs.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use attic_node_core::api::{LeaveRequest, PeerState};
use tokio::time::{sleep, timeout};

use super::{identity, settings};
use crate::args::DurationArg;
use crate::client::Client;
use crate::exit::{CliError, Result, fail_with};
use crate::format::{chain, count};
use crate::nix::LocalStore;
use crate::sending::print_nothing_built;
use crate::show::cluster::show_left;
use crate::signals::interruptible;
use crate::ui::Ui;
use crate::unattended::job::CiJob;
use crate::unattended::job_dir::JobDir;
use crate::unattended::run::PushTimeLimits;
use crate::unattended::runner::JobIdentity;
use crate::unattended::unhooked::MissedBuildFinder;

/// `results` are further paths to push. Clean-up goes on after a failed push, which is recorded for a repeated call.
pub(super) async fn run(
    ui: &Ui,
    dir: &JobDir,
    limit: Option<DurationArg>,
    results: &[PathBuf],
) -> Result<()> {
    let identity = JobIdentity::find();
    let job = match dir.job()? {
        Some(job) if identity.may_finish(&job.identity) => job,
        other => return explain_no_job(ui, dir, &identity, other.is_some()),
    };
    let Some(_lock) = job.run().try_lock() else {
        return Err(CliError::Incomplete(
            "another `ci` command is at work on this job".to_owned(),
        ));
    };
    let limits = PushTimeLimits::from_now(limit.map(|limit| Duration::from_secs(limit.seconds())));
    job.pusher().stop().await;
    let mut pushed = Ok(0);
    if !job.is_read_only {
        let queued = queue_results(&job, results);
        let remaining = push_remaining(ui, &job, limits).await;
        pushed = remaining.and_then(|paths| queued.map(|()| paths));
    }
    // Remove Nix's settings first, so that Nix stops using the node before the node stops.
    let restored = settings::remove(ui, &job);
    let left = hand_over(ui, &job, limits.deadline).await;
    let pushed = pushed.and_then(|paths| left.map(|()| paths));
    let failure = pushed.as_ref().err().map(|error| chain(error));
    dir.set_failure(&job.identity, failure.as_deref())?;
    // If the settings were not restored, the job's record stays, so that the next command tries again.
    restored?;
    delete_job(&job).await?;
    match pushed? {
        0 if job.is_read_only => {}
        _ if !results.is_empty() => ui.note("✅ All done!"),
        0 => print_nothing_built(ui, &job.cache),
        paths => {
            let built = count(paths, "path");
            ui.note(format_args!("✅ All done! ({built} built)"));
        }
    }
    Ok(())
}

/// Explains why there is no job to finish. `has_other` says that a different job is running on the machine.
fn explain_no_job(ui: &Ui, dir: &JobDir, identity: &JobIdentity, has_other: bool) -> Result<()> {
    let is_of_other_user = JobDir::all().iter().any(|other| {
        let job = other.job().ok().flatten();
        job.is_some_and(|job| identity.may_finish(&job.identity))
    });
    let error = if let Some(reason) = dir.failure(identity) {
        format!("this job has ended without all of its pushes: {reason}")
    } else if is_of_other_user {
        "another user has started the job: run `ci start` and `ci finish` both with sudo, or both without".to_owned()
    } else if has_other {
        "this job has not started, and pushes nothing; the one that runs on this machine goes on"
            .to_owned()
    } else {
        ui.note("No job is running on this machine: nothing to do.");
        return Ok(());
    };
    Err(CliError::Incomplete(error))
}

/// Queues the results that exist, and then fails for the others.
fn queue_results(job: &CiJob, results: &[PathBuf]) -> Result<()> {
    let store = LocalStore::system();
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for result in results {
        match store.find(result) {
            Ok(paths) => found.extend(paths),
            Err(error) => {
                let name = result.display();
                missing.push(format!("not pushed: {name}: {}", chain(&error)));
            }
        }
    }
    job.run().add_results(&store, found)?;
    fail_with(missing)
}

/// Pushes all that is still queued. Returns the number of paths that the job has built.
async fn push_remaining(ui: &Ui, job: &CiJob, limits: PushTimeLimits) -> Result<u64> {
    if job.url.is_none() {
        let message = "`ci start` has not run to its end";
        return Err(CliError::Incomplete(message.to_owned()));
    }
    let mut pusher = job.batch_pusher(ui, true)?;
    let run = job.run();
    // Search Nix's database, from its state at the job's start, for builds that the post-build-hook has missed.
    if let Some(start) = job.mark {
        let finder = MissedBuildFinder {
            run: run.clone(),
            store: pusher.evaluator.store.clone(),
            start,
        };
        finder.queue_all()?;
    }
    if job.has_node() {
        job.start_node(ui).await?;
    }
    // A token from the CI service's identity lasts an hour, so the old one may still work if the renewal fails.
    if let Err(error) = identity::renew_token(ui, job).await {
        ui.warn(error);
    }
    let started = job.mark.map_or(0, |mark| mark.time);
    let pushed = run.push_remaining(ui, &mut pusher, started, limits).await;
    if run
        .queue
        .read()
        .is_ok_and(|queued| !queued.held_back().is_empty())
    {
        ui.hint("`attic-node push` has the job's rights only between `ci start` and `ci finish`, so add it to the job there");
    }
    pushed
}

/// Has the job's node leave the cluster. It is about to be deleted, so its paths are safe only once a member has them.
async fn hand_over(ui: &Ui, job: &CiJob, deadline: Instant) -> Result<()> {
    if !job.has_node() {
        return Ok(());
    }
    let left = interruptible(async {
        let client = job.start_node(ui).await?;
        let has_builds = !job.is_read_only && job.run().has_seen_any();
        let wait = if has_builds {
            MEMBER_WAIT_MAX
        } else {
            DEPARTURE_WAIT_MAX
        };
        wait_for_member(ui, &client, deadline.min(Instant::now() + wait)).await?;
        let time_left = deadline.saturating_duration_since(Instant::now());
        let limit = time_left.max(LEAVE_TIMEOUT_MIN);
        let message = "the members have not taken all paths in time";
        let left = timeout(limit, leave_cluster(ui, &client)).await;
        left.map_err(|_| CliError::Incomplete(message.to_owned()))?
    });
    match left.await {
        // A read-only job has nothing to lose. Any other keeps its builds in the queue, for the next job to push.
        Err(error) if job.is_read_only => ui.warn(chain(&error)),
        Err(error) => {
            queue_again(job, &LocalStore::system())?;
            job.run().print_queued(ui)?;
            return Err(error);
        }
        Ok(()) => {}
    }
    Ok(())
}

/// Waits for a permanent member, which may be restarting. Another job's temporary node cannot keep the builds.
async fn wait_for_member(ui: &Ui, client: &Client, deadline: Instant) -> Result<()> {
    let mut waiting = None;
    while Instant::now() < deadline {
        let peers = client.peers().await?;
        let mut permanent = peers.iter().filter(|peer| !peer.temporary && !peer.is_self);
        if permanent.any(|peer| peer.state == PeerState::Connected) {
            break;
        }
        waiting.get_or_insert_with(|| ui.wait("Waiting for a member that takes the builds"));
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Leaves the cluster, and fails if paths or realisations are left behind.
async fn leave_cluster(ui: &Ui, client: &Client) -> Result<()> {
    let name = client.cluster().await?.name;
    let waiting = ui.wait("Handing the builds over to the members");
    let reply = client.leave(FORCED_LEAVE).await?;
    drop(waiting);
    show_left(ui, &name, &reply);
    if reply.only_here == 0 && reply.realisations_only_here > 0 {
        let message =
            "some realisations have reached no member: check that one is up while jobs end";
        return Err(CliError::Incomplete(message.to_owned()));
    }
    if reply.only_here > 0 {
        let hint = if reply.take_no_copies.is_empty() {
            "check that one is up while jobs end"
        } else {
            "set `mesh.copies` to \"some\" or \"all\" on one that is up while jobs end"
        };
        let message = format!("some paths have reached no member: {hint}");
        return Err(CliError::Incomplete(message));
    }
    Ok(())
}

/// Queues the pushed paths again for the next job, except those that an `exec` has reserved for its own cache.
fn queue_again(job: &CiJob, store: &LocalStore) -> Result<()> {
    let reservations = job.dir.reservations();
    job.run()
        .queue_again(store, |path| !reservations.contains(path))
}

/// Undoes as much of `ci start` as was done.
pub(super) async fn undo_start(ui: &Ui, job: &CiJob) -> Result<()> {
    settings::remove(ui, job)?;
    if job.node().is_running()
        && let Ok(client) = job.context(ui).client()
    {
        // It may not have joined, and has nothing to hand over.
        let _ = client.leave(FORCED_LEAVE).await;
    }
    delete_job(job).await
}

/// Ends a job that was killed. Its credentials are not used again: a later job pushes its builds.
pub(super) async fn clean_up_killed_job(ui: &Ui, job: &CiJob, store: &LocalStore) -> Result<()> {
    ui.note("Clearing away a job that has not ended with `ci finish`");
    job.pusher().stop().await;
    if !job.is_read_only {
        let reason = "its processes were gone, so a later job has taken the machine";
        job.dir.set_failure(&job.identity, Some(reason))?;
        if job.has_node() {
            queue_again(job, store)?;
        }
    }
    settings::remove(ui, job)?;
    job.node().stop().await;
    job.delete()
}

async fn delete_job(job: &CiJob) -> Result<()> {
    job.pusher().stop().await;
    job.node().stop().await;
    job.run().end();
    job.delete()?;
    job.dir.tidy();
    Ok(())
}

/// The job's node is deleted in any case, so the members must learn that it has left.
const FORCED_LEAVE: LeaveRequest = LeaveRequest {
    delete_cluster_key: false,
    force: true,
    hand_over_only: false,
};
const MEMBER_WAIT_MAX: Duration = Duration::from_mins(5);
/// How long a node without builds waits for a member to which it can announce its departure.
const DEPARTURE_WAIT_MAX: Duration = Duration::from_secs(5);
const LEAVE_TIMEOUT_MIN: Duration = Duration::from_secs(30);
