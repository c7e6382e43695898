//! The waits of `push`. Before the upload, a node without the cache's signing key waits for a member that has it.
//! Afterwards, `--wait` waits until the paths are copied to other members, or are durable.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_node_core::api::bucket::{AwaitUploadRequest, DURABLE_PATHS_MAX};
use attic_store::{StoreDir, StorePath, StorePathHash};
use tokio::time::sleep;

use crate::args::{PushArgs, PushWaitCondition};
use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::push::PlannedPush;
use crate::sending::empty_plan;
use crate::steps::copies;
use crate::ui::Ui;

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

#[derive(Default)]
pub(super) struct ReplicationWaitResult {
    /// Whether `--wait=copied` has seen that the paths are safe without this machine.
    pub(super) is_with_team: bool,
    /// The paths that did not reach the bucket in time.
    pub(super) not_durable: Vec<StorePath>,
}

/// Waits for the condition that `--wait` names, if any.
pub(super) async fn after_push(
    ui: &Ui,
    client: &Client,
    args: &PushArgs,
    paths: Vec<StorePath>,
) -> Result<ReplicationWaitResult> {
    let mut waited = ReplicationWaitResult::default();
    match args.wait {
        Some(PushWaitCondition::Copied) => {
            let hashes: Vec<StorePathHash> = paths.iter().map(|path| *path.hash()).collect();
            let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.seconds());
            waited.is_with_team =
                copies::wait(ui, client, &args.cache, Some(&hashes), deadline).await?;
        }
        Some(PushWaitCondition::Durable) => {
            waited.not_durable = wait_until_durable(ui, client, args, paths).await?
        }
        None => {}
    }
    Ok(waited)
}

/// Waits until a member with the cache's signing key is connected, if the push needs one to publish its paths.
pub(super) async fn await_signer(
    ui: &Ui,
    plan: &PlannedPush,
    args: &PushArgs,
    store_dir: &StoreDir,
) -> Result<()> {
    if !plan.reply.lacks_signer || !plan.needs_signer() {
        return Ok(());
    }
    let wait_max = match args.wait {
        Some(_) => Duration::from_secs(args.wait_timeout.seconds()),
        None => SIGNER_WAIT_MAX,
    };
    let deadline = Instant::now() + wait_max;
    let _waiting = ui.wait("Waiting for a signer");
    while Instant::now() < deadline {
        sleep(SIGNER_WAIT_MAX / 10).await;
        let now = empty_plan(&plan.client, &plan.cache, store_dir).await?;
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

/// Waits until the bucket has these paths. Returns the paths still missing at the timeout.
async fn wait_until_durable(
    ui: &Ui,
    client: &Client,
    args: &PushArgs,
    paths: Vec<StorePath>,
) -> Result<Vec<StorePath>> {
    let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.seconds());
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
