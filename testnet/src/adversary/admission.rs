//! The state behind the adversary's membership gate. The adversary joins by the normal admission protocol.

use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::certificate::{Certificate, CertificateSubject};
use attic_p2p::membership::gate::{GateBackend, GateView, LocalMembership, RefusingSide};
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::revocation::{Revocation, RevocationSet};
use attic_p2p::membership::sealing::{OpeningKey, SealingKey};
use attic_p2p::membership::ticket::Ticket;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::signed::Signed;
use futures::future::{BoxFuture, ready};
use tokio::sync::watch;

use crate::sys::unix_time;

/// Gate state that tracks only the adversary's certificate.
#[derive(Clone)]
pub(super) struct AdversaryGateState(watch::Sender<Arc<GateView>>);

impl AdversaryGateState {
    pub(super) fn new(identity: &Identity, ticket: &Ticket) -> AdversaryGateState {
        let view = GateView {
            node: identity.node_id(),
            sealing_key: OpeningKey::from_identity(identity).sealing_key(),
            genesis: ticket.genesis().clone(),
            membership: LocalMembership::Joining(ticket.key().clone()),
            revocations: RevocationSet::default(),
            is_issuer: false,
            issuers: Vec::new(),
            rights: Default::default(),
            departed: Default::default(),
            forgotten: Default::default(),
            tickets: Default::default(),
            outdated: Default::default(),
            has_team_marks: false,
        };
        AdversaryGateState(watch::Sender::new(Arc::new(view)))
    }

    /// Its certificate, once it has one.
    pub(super) async fn certificate(&self) -> Signed<Certificate> {
        let mut views = self.0.subscribe();
        loop {
            if let LocalMembership::Member(certificate) = &self.view().membership {
                return certificate.clone();
            }
            views.changed().await.expect("`self` is a sender");
        }
    }
}

impl GateBackend for AdversaryGateState {
    fn now(&self) -> UnixTime {
        UnixTime(unix_time().as_secs())
    }

    fn view(&self) -> Arc<GateView> {
        Arc::clone(&self.0.borrow())
    }

    fn redeem(
        &self,
        _: NodeId,
        _: NodeId,
        _: SealingKey,
    ) -> BoxFuture<'_, Result<Signed<Certificate>, AdmissionRefusal>> {
        Box::pin(ready(Err(AdmissionRefusal::TicketUnknown)))
    }

    fn renew(&self, _: CertificateSubject) -> BoxFuture<'_, Option<Signed<Certificate>>> {
        Box::pin(ready(None))
    }

    fn add_revocations(&self, _: Vec<Signed<Revocation>>) {}

    fn adopt(&self, certificate: Signed<Certificate>) {
        let membership = LocalMembership::Member(certificate);
        self.0
            .send_modify(|view| Arc::make_mut(view).membership = membership);
    }

    fn record_peer(&self, _: &Certificate) {}

    fn record_refusal(&self, remote: NodeId, refusal: &AdmissionRefusal, _: RefusingSide) {
        eprintln!("{remote}: {refusal}");
    }
}
