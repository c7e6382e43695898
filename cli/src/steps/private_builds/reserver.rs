//! Reserves the builds that `exec` or `push` makes for a private cache, so that the machine's service and its shared Nix
//! store, which may give every package to the readers of a public cache, leave them out.
//!
//! If Nix builds in the command's own process, the service's post-build-hook sees the reservation in its environment.
//! Under a Nix daemon it cannot, so the service's node is told of each build as it begins.

use std::mem;
use std::path::PathBuf;

use attic_node_core::api::sharing::PrivateBuildReservation;
use attic_node_core::auto_push::queue::reservations::RENEW_EVERY;
use attic_store::CacheName;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::context::Context;
use crate::format::chain;
use crate::machine::service;
use crate::nix::settings::NixSettings;
use crate::nix::store_path_in;
use crate::steps::private_builds::{AutoPushToOtherCache, sharing_queue};

/// A task that tells the service's node which builds are reserved, so that the service does not push them.
pub(crate) struct BuildReserver {
    /// Receives the derivation of each build that begins.
    pub(crate) begun: UnboundedSender<String>,
    /// See [`sharing_queue`].
    pub(crate) sharing_queue: Option<PathBuf>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl BuildReserver {
    /// Warns if the builds would still become public. Returns `None` if nothing else would publish them.
    pub(crate) async fn start(context: &Context, cache: &CacheName) -> Option<Self> {
        let sharing_queue = sharing_queue(context).await;
        let other = AutoPushToOtherCache::find(&NixSettings::of_user().unwrap_or_default(), cache);
        if other.is_none() && sharing_queue.is_none() {
            return None;
        }
        let mut reservations = PrivateBuildReservation {
            exec: std::process::id().into(),
            ..PrivateBuildReservation::default()
        };
        if let Err(cause) = send(context, &mut reservations).await {
            let other = other.unwrap_or_default();
            let reason = format!("its node cannot be told to leave them out: {cause}");
            other.warn(&context.ui, &reason);
            context.ui.hint(if service::is_from_module() {
                "start or upgrade the service, or unset `services.attic-node.push` and rebuild"
            } else {
                "start or upgrade the service with `sudo attic-node install`, or end its pushes with `sudo attic-node install --no-push`"
            });
        }
        let (begun, derivations) = unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        let sending = send_all(context.clone(), reservations, derivations, stopped);
        let task = tokio::spawn(sending);
        Some(Self {
            begun,
            sharing_queue,
            stop,
            task,
        })
    }

    pub(crate) async fn stop(self) {
        drop(self.stop);
        // The task only sends, and warns by itself.
        let _ = self.task.await;
    }
}

/// Sends new derivations as they come, renews the reservation in between, and finally tells the node that it is over.
async fn send_all(
    context: Context,
    mut reservations: PrivateBuildReservation,
    mut derivations: UnboundedReceiver<String>,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut begun = Vec::new();
    while !reservations.is_over {
        // Retry sooner while some are unsent: a restarted node must learn of them before its pusher reaches them.
        let pause = if reservations.derivations.is_empty() {
            RENEW_EVERY
        } else {
            RENEW_EVERY / 10
        };
        tokio::select! {
            biased;
            1.. = derivations.recv_many(&mut begun, RESERVATIONS_MAX) => {}
            _ = &mut stopped => reservations.is_over = true,
            () = sleep(pause) => {}
        }
        let parsed = begun.iter().filter_map(|path| store_path_in(path));
        reservations.derivations.extend(parsed);
        begun.clear();
        if let Err(cause) = send(&context, &mut reservations).await
            && reservations.is_over
            && !reservations.derivations.is_empty()
        {
            context.ui.warn(format_args!(
                "this machine's service was not told to leave some builds out: {cause}"
            ));
        }
    }
}

/// Sends the reservations to the node. Derivations that it has not accepted stay in `reservations`.
async fn send(context: &Context, reservations: &mut PrivateBuildReservation) -> Result<(), String> {
    // The client is made anew each time, since the node may have restarted with another address or token.
    let node = context.own_node_client().map_err(|error| chain(&error))?;
    loop {
        let batch_len = reservations.derivations.len().min(RESERVATIONS_MAX);
        let later = reservations.derivations.split_off(batch_len);
        let sent = node.reserve(reservations).await;
        let tried = mem::replace(&mut reservations.derivations, later);
        if let Err(error) = sent {
            reservations.derivations.extend(tried);
            return Err(chain(&error));
        }
        if reservations.derivations.is_empty() {
            return Ok(());
        }
    }
}

/// The most derivations that fit the body of one request.
const RESERVATIONS_MAX: usize = 256;
