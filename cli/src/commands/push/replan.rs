//! Plans a push again if the cache drops one of its paths meanwhile. The new plan passes all checks of the first.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use attic_store::StorePath;

use super::PushInvocation;
use crate::client::ClientError;
use crate::exit::Result;
use crate::push::{PlannedPush, PushError, PushEvent, PushObserver};

/// Executes `plan`, and any new plans that it needs. Returns the failed paths with reasons.
pub(super) async fn push_to_the_end(
    push: &mut PushInvocation<'_>,
    mut plan: PlannedPush,
    observer: &Arc<dyn PushObserver>,
) -> Result<Vec<(StorePath, String)>> {
    let options = push.args.send.upload_options(&push.store);
    let quarantined: BTreeSet<_> = plan.reply.quarantined.iter().copied().collect();
    let mut counted: BTreeSet<_> = plan.to_send().map(|path| path.info.path.clone()).collect();
    let mut failed = Vec::new();
    for _ in 1..PLANS_MAX {
        let mut given_up = plan.failed_earlier.clone();
        match plan.push(&options, Arc::clone(observer)).await {
            Err(PushError::PlanOutdated(more)) => failed.extend(more),
            pushed => return Ok([failed, pushed?].concat()),
        }
        let reported = mem::take(&mut push.held_back);
        plan = push.plan_closure().await?;
        let mut left_out = mem::replace(&mut push.held_back, reported);
        let excluded = plan.excluded.drain(..);
        left_out.extend(excluded.map(|(info, reason)| (info.path, reason)));
        given_up.extend(failed.iter().map(|(path, _)| path.clone()));
        for (path, reason) in left_out {
            if counted.contains(&path) && given_up.insert(path.clone()) {
                observer.event(&PushEvent::Failed(&path.to_string(), &reason));
                failed.push((path, reason));
            }
        }
        // The user has not seen a quarantine that is newer than the push, so even an argument does not lift it.
        if plan
            .quarantined()
            .any(|(path, _)| !quarantined.contains(path.info.path.hash()))
        {
            return Err(PushError::Client(ClientError::Quarantined).into());
        }
        plan.paths
            .retain(|planned| !given_up.contains(&planned.path.info.path));
        plan.failed_earlier = given_up;
        for path in plan.to_send() {
            if counted.insert(path.info.path.clone()) {
                push.tally.send += 1;
                push.tally.cached = push.tally.cached.saturating_sub(1);
            }
        }
    }
    let pushed = plan.push(&options, Arc::clone(observer)).await?;
    Ok([failed, pushed].concat())
}

const PLANS_MAX: usize = 3;
