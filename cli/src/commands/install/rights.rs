//! Predicts, before the node has started or joined, whether it may write the caches that `install` is to push to. The
//! rights come from the ticket, or from a node that is running already.

use attic_node_core::api::cluster::{is_ticket_keyless, ticket_may_write, ticket_write_patterns};
use attic_node_core::api::sharing::KEYLESS_BUILDS;
use attic_store::CacheName;

use crate::args::setup::InstallArgs;
use crate::context::Context;
use crate::exit::{CliError, Result};

/// Refuses the options that need write access which the node will not have.
pub(super) async fn check(
    service: &Context,
    args: &InstallArgs,
    ticket: Option<&str>,
) -> Result<()> {
    let mut written = Vec::new();
    written.extend(args.push.clone().map(|cache| ("--push", cache)));
    if args.share.share_builds == Some(true) {
        // Shared builds are signed on this machine, with the key of `local_builds_cache`.
        if is_keyless(service, ticket).await {
            let message = format!("nothing was changed, since {KEYLESS_BUILDS}");
            return Err(CliError::Incomplete(message));
        }
        let cache = service.config()?.nix_store.local_builds_cache;
        written.push(("--share-builds", cache));
    }
    for (option, cache) in written {
        if !may_write(service, ticket, &cache).await {
            // A mistyped name is more likely than a missing right.
            let writable = ticket.map(ticket_write_patterns).unwrap_or_default();
            if !writable.is_empty() {
                return Err(CliError::Incomplete(format!(
                    "nothing was changed, since {option} needs the right to write \"{cache}\", and the ticket may write only {}: check the name, or ask for another ticket",
                    writable.join(", ")
                )));
            }
            return Err(CliError::Incomplete(format!(
                "nothing was changed, since {option} needs the right to write \"{cache}\": leave the option out, or use a ticket from `sudo attic-node invite --write {cache}`"
            )));
        }
    }
    Ok(())
}

/// Whether the node will be able to write `cache`. Without a ticket it is assumed to, as a node owns its own caches.
pub(super) async fn may_write(service: &Context, ticket: Option<&str>, cache: &CacheName) -> bool {
    if ticket.is_some_and(|ticket| ticket_may_write(ticket, cache)) {
        return true;
    }
    let known = right_to_write(service, cache).await;
    known.unwrap_or(ticket.is_none())
}

/// Whether the node gets no signing keys (`invite --no-key`), so that other members must sign its pushes.
pub(super) async fn is_keyless(service: &Context, ticket: Option<&str>) -> bool {
    if ticket.is_some_and(is_ticket_keyless) {
        return true;
    }
    let Ok(client) = service.client() else {
        return false;
    };
    let cluster = client.cluster().await;
    cluster.is_ok_and(|cluster| cluster.caches.iter().any(|cache| cache.no_key))
}

/// Whether the running node may write the cache; `None` if that depends on a cluster yet to be joined.
async fn right_to_write(service: &Context, cache: &CacheName) -> Option<bool> {
    let client = service.client().ok()?;
    client.cache(cache).await.ok()?;
    let Ok(cluster) = client.cluster().await else {
        // Every node starts with a cache named `main`, which the cluster's cache replaces on joining.
        return (cache.as_str() != "main").then_some(true);
    };
    let shared = cluster.caches.iter().find(|shared| shared.name == *cache);
    Some(shared.is_none_or(|shared| shared.writable))
}
