//! The questions of `install`: whether to share the Nix store, and its builds, with the cluster's members. They come
//! before the first change, so Ctrl-C leaves nothing behind.

use attic_node_core::api::sharing::StoreOfferStatus;
use attic_node_core::config::data_dir::DataDir;
use attic_node_core::nix_store::saved_sharing_status;

use crate::args::share::ShareConsentArgs;
use crate::commands::install::rights::{is_keyless, may_write};
use crate::context::Context;
use crate::exit::Result;
use crate::machine::service::data_dir;
use crate::steps::sharing;

/// The options, with the operator's answers in place of those that were left out.
pub(super) async fn ask(
    service: &Context,
    share: ShareConsentArgs,
    ticket: Option<&str>,
) -> Result<ShareConsentArgs> {
    let ui = &service.ui;
    if !ui.is_interactive() || share.dry_run {
        return Ok(share);
    }
    let offer = expected_offer(service, ticket).await?;
    Ok(sharing::ask(ui, share, &offer))
}

/// Predicts the sharing status that the node will have once it runs and has joined, which decides what is asked. Local
/// builds can be shared only if the node may write their cache and gets its signing key.
async fn expected_offer(service: &Context, ticket: Option<&str>) -> Result<StoreOfferStatus> {
    let config = service.config()?.nix_store;
    let mut offer = if let Ok(client) = service.client()
        && let Ok(status) = client.sharing().await
    {
        status.offer
    } else {
        saved_sharing_status(&DataDir::new(data_dir()), &config)
    };
    let cache = &config.local_builds_cache;
    let can_sign = may_write(service, ticket, cache).await && !is_keyless(service, ticket).await;
    offer.cannot_sign = (!can_sign).then(|| format!("this node may not sign for {cache}"));
    Ok(offer)
}
