//! Keeps working trees, and unshared, private and quarantined paths out of a push unless they are among its arguments.

use std::collections::BTreeSet;

use attic_node_core::auto_push::policy::attributes::PushTrigger;
use attic_store::StorePath;

use super::PushInvocation;
use crate::exit::Result;
use crate::push::PlannedPush;
use crate::queue::backlog::{QueueBatch, QueueEntry};
use crate::shell::file_option;
use crate::unattended::evaluator::PushPolicyEvaluator;

/// Takes such paths out of `plan`, with all that need them.
pub(super) async fn hold_back(push: &mut PushInvocation<'_>, plan: &mut PlannedPush) -> Result<()> {
    let arguments = &push.arguments;
    if plan
        .to_send()
        .all(|path| arguments.contains(&path.info.path))
    {
        return Ok(());
    }
    // The plan has applied the filter, and has only the paths that were selected.
    let evaluator = PushPolicyEvaluator::new(
        push.context,
        push.args.cache.clone(),
        Default::default(),
        push.store.clone(),
        PushTrigger::Manual,
    );
    let named = |path: &StorePath| (path.clone(), QueueEntry::default());
    let batch: QueueBatch = arguments.iter().map(named).collect();
    let reply = plan.reply.clone();
    let planned = plan.paths.clone();
    let evaluation = evaluator
        .evaluate_planned(&plan.client, reply, planned, &batch, &QueueBatch::new())
        .await?;
    let mut kept = BTreeSet::new();
    for (index, planned) in evaluation.planned.iter().enumerate() {
        let info = &planned.path.info;
        if let Some(reason) = evaluation.hold_reason(index) {
            push.held_back.push((info.path.clone(), reason));
        } else if let Some(reason) = evaluation.explain_omission(index) {
            plan.excluded.push((info.clone(), reason));
        } else {
            kept.insert(&info.path);
        }
    }
    plan.paths
        .retain(|planned| kept.contains(&planned.path.info.path));
    Ok(())
}

/// Names the command that sends the paths that were held back.
pub(super) fn hint(push: &PushInvocation) -> Option<String> {
    if push.held_back.is_empty() {
        return None;
    }
    let args = push.args;
    let mut command = format!("attic-node push {}", args.cache);
    command += &file_option("--store", args.send.store.as_deref());
    command += &args.send.filter.for_shell();
    if args.send.no_closure {
        command += " --no-closure";
    }
    if args.send.ignore_upstream_cache_filter {
        command += " --ignore-upstream-cache-filter";
    }
    for (path, _) in &push.held_back {
        command += &format!(" {}", path.full(&push.store.store_dir));
    }
    Some(format!(
        "such a path is sent only if you name it; if all readers of the cache may have these, run `{command}`"
    ))
}
