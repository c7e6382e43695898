//! Renews this node's certificate before it expires. Only an administrator can issue one.
//!
//! A node that dials an administrator is renewed in the handshake, but one that stays connected has to send a request.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::membership::certificate::Certificate;
use attic_p2p::signed::Signed;
use bytes::Bytes;

use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::membership::members::{MembershipState, now};
use crate::cluster::network::request::RenewCertificate;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::sys::worker::Worker;

/// The worker that requests a renewal when one is due, and publishes each new certificate (`introduce`) to the members.
pub(super) struct CertificateRenewer {
    member: Arc<Member>,
    changes: EventSubscription,
    /// Whether there is a new certificate that is not in this node's log yet.
    is_renewed: bool,
}

impl CertificateRenewer {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            changes: member.context.events.subscribe(ClusterEvent::PeersChanged),
            is_renewed: false,
        }
    }
}

impl Worker for CertificateRenewer {
    type Error = !;

    fn name(&self) -> &'static str {
        "certificate renewer"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        if std::mem::take(&mut self.is_renewed) {
            let introduce = |member: &Member| member.records.introduce();
            self.member.blocking(introduce).await;
            // Some nodes may have refused the old certificate.
            self.member.context.network.redial_all().await;
        }
        let members = &self.member.context.members;
        if let Some(certificate) = members.certificate_to_renew()
            && !request_renewal(&self.member.context, certificate.encode().into()).await
        {
            return Ok(RETRY_AFTER);
        }
        Ok(time_until_check(members))
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = self.member.context.members.renewed.notified() => self.is_renewed = true,
            // A new peer may be an administrator.
            () = self.changes.next() => {}
        }
    }
}

/// Returns the time until the next check, which is capped because the clock may change. An administrator renews its own
/// certificate. A member that was granted more rights than its certificate shows needs a new one at once.
fn time_until_check(members: &MembershipState) -> Duration {
    let due = members.certificate().filter(|_| !members.is_admin());
    let view = members.view();
    let left = due.map(|certificate| match view.rights_of(&view.node) {
        Some(rights) if rights.exceeds(certificate.value()) => CHECK_PAUSE_MIN,
        _ => certificate.value().renew_after().since(now()),
    });
    left.map_or(CHECK_PAUSE_MAX, |left| {
        left.clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX)
    })
}

/// Requests a renewal from each administrator in turn. Returns whether one has granted it.
async fn request_renewal(context: &ClusterContext, certificate: Bytes) -> bool {
    for from in context.connected_first(context.view.admins()) {
        let renewal = RenewCertificate(certificate.clone());
        if let Ok(Some(bytes)) = context.call(from, renewal).await
            && let Ok(renewed) = Signed::<Certificate>::decode(&bytes)
        {
            let not_after = renewed.value().not_after;
            let installed =
                context.blocking(move |context| context.members.install_renewed(renewed));
            let Err(refusal) = installed.await else {
                tracing::info!(%from, %not_after, "certificate renewed");
                return true;
            };
            tracing::warn!(%from, %refusal, "received a certificate that is not valid for this node");
        }
    }
    false
}

const CHECK_PAUSE_MAX: Duration = Duration::from_hours(1);
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(1);
/// A failed renewal is retried after this time, or when a new peer connects.
const RETRY_AFTER: Duration = Duration::from_secs(60);
