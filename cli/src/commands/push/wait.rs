//! The waits of `push`. Before the upload, a node without the cache's signing key waits for a member that has it.
//! Afterwards, `--wait` waits until the paths are copied to other members, or are durable.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_node_core::api::bucket::{AwaitUploadRequest, DURABLE_PATHS_MAX};
use attic_store::{StorePath, StorePathHash};
use tokio::time::sleep;

use super::PushInvocation;
use crate::args::{PushArgs, PushWaitCondition};
use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::push::PlannedPush;
use crate::sending::empty_plan;
use crate::steps::copies;

/// Fails if the wait that `--wait` requests could never end. For the bucket, waiting for no paths finds that out.
pub(super) async fn check(client: &Client, args: &PushArgs) -> Result<()> {
    match args.wait {
        Some(PushWaitCondition::Copied) => copies::check(client, &args.cache).await?,
        Some(PushWaitCondition::Durable) => {
            let nothing = AwaitUploadRequest {
                cache: args.cache.clone(),
                paths: Vec::new(),
                timeout_seconds: 0,
            };
            client.await_durable(&nothing).await?;
        }
        None => {}
    }
    Ok(())
}

/// Waits until a member with the cache's signing key is connected, if the push needs one to publish its paths.
pub(super) async fn await_signer(push: &PushInvocation<'_>, plan: &PlannedPush) -> Result<()> {
    if !plan.reply.lacks_signer || !plan.needs_signer() {
        return Ok(());
    }
    let wait_max = match push.args.wait {
        Some(_) => Duration::from_secs(push.args.wait_timeout.seconds()),
        None => SIGNER_WAIT_MAX,
    };
    let deadline = Instant::now() + wait_max;
    let _waiting = push.context.ui.wait("Waiting for a signer");
    while Instant::now() < deadline {
        sleep(SIGNER_WAIT_MAX / 10).await;
        let now = empty_plan(&plan.client, &plan.cache, &push.store.store_dir).await?;
        if !now.lacks_signer {
            return Ok(());
        }
    }
    Err(CliError::Incomplete(
        "nothing was pushed: this member has no signing key, and no signer is on; push again when \
         one is, or wait for it with --wait=copied"
            .to_owned(),
    ))
}

/// Waits until the bucket has these paths. Returns the paths still missing at the deadline.
pub(super) async fn until_durable(
    push: &PushInvocation<'_>,
    paths: Vec<StorePath>,
    deadline: Instant,
) -> Result<Vec<StorePath>> {
    let PushInvocation { args, client, .. } = push;
    let ui = &push.context.ui;
    let mut left: BTreeMap<StorePathHash, StorePath> =
        paths.into_iter().map(|path| (*path.hash(), path)).collect();
    let _waiting = (!args.json).then(|| ui.wait("Waiting for the bucket"));
    let mut trouble = None;
    while !left.is_empty() {
        let rest = deadline.saturating_duration_since(Instant::now());
        let seconds = rest.as_secs().min(WAIT_SECONDS);
        let request = AwaitUploadRequest {
            cache: args.cache.clone(),
            paths: left.keys().take(DURABLE_PATHS_MAX).copied().collect(),
            timeout_seconds: seconds,
        };
        let reply = client.await_durable(&request).await?;
        for hash in &request.paths {
            if !reply.left.contains(hash) {
                left.remove(hash);
            }
        }
        if let Some(why) = &reply.trouble
            && reply.trouble != trouble
        {
            ui.note(format_args!("warning: not durable yet: {why}"));
        }
        trouble = reply.trouble;
        if seconds == 0 {
            break;
        }
    }
    Ok(left.into_values().collect())
}

/// How long the node may keep one request open while it waits for the bucket.
const WAIT_SECONDS: u64 = 20;
/// The wait for a signer without `--wait`. A node that has just started may still be connecting.
const SIGNER_WAIT_MAX: Duration = Duration::from_secs(3);
