//! A host's membership gate: the node's admission logic with in-memory state.

use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use attic_p2p::directory::Directory;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::certificate::{Certificate, CertificateSubject};
use attic_p2p::membership::gate::{
    GateBackend, GateView, LocalMembership, MemberGate, RefusingSide,
};
use attic_p2p::membership::genesis::ClusterGenesis;
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::revocation::{Revocation, RevocationSet, RevocationSubject};
use attic_p2p::membership::sealing::{OpeningKey, SealingKey};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::signed::Signed;
use attic_p2p::transport::gate::AdmissionGate;
use futures::FutureExt;
use futures::future::BoxFuture;

pub(crate) struct HostGate {
    data: Arc<GateStorage>,
    gate: MemberGate<SharedGateState>,
}

struct GateStorage {
    now: AtomicU64,
    view: Mutex<Arc<GateView>>,
}

/// Implements `GateBackend`.
struct SharedGateState(Arc<GateStorage>);

impl HostGate {
    pub(crate) fn new(
        identity: &Identity,
        genesis: &ClusterGenesis,
        certificate: &Signed<Certificate>,
    ) -> HostGate {
        let view = GateView {
            node: identity.node_id(),
            sealing_key: OpeningKey::from_identity(identity).sealing_key(),
            genesis: genesis.clone(),
            membership: LocalMembership::Member(certificate.clone()),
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
        let data = Arc::new(GateStorage {
            now: AtomicU64::new(0),
            view: Mutex::new(Arc::new(view)),
        });
        let gate = MemberGate::new(SharedGateState(Arc::clone(&data)));
        HostGate { data, gate }
    }

    /// Sets the host's clock, in seconds since 1970.
    pub(crate) fn set_now(&self, now: u64) {
        self.data.now.store(now, Ordering::Relaxed);
    }

    /// Copies the directory's revocations into the gate.
    pub(crate) fn take_revocations(&self, directory: &Directory) {
        self.data.revoke(directory.revocations().cloned());
    }

    pub(crate) fn is_revoked(&self, node: NodeId) -> bool {
        let view = self.data.view();
        view.revocations
            .get(RevocationSubject::Node(node))
            .is_some()
    }

    /// Whether this gate, dialing, and `listener` admit each other.
    pub(crate) fn admits(&self, listener: &HostGate) -> bool {
        let [from, to] = [self, listener].map(|gate| gate.data.view().node);
        let hello = self.gate.hello(to);
        let response = listener
            .gate
            .respond(from, &hello)
            .now_or_never()
            .expect("nothing in a simulated gate waits");
        let accepted = self.gate.accept(to, &response.reply);
        response.admit && accepted.is_ok()
    }
}

impl GateStorage {
    fn view(&self) -> MutexGuard<'_, Arc<GateView>> {
        self.view.lock().expect("no panic under this lock")
    }

    fn revoke(&self, revocations: impl Iterator<Item = Signed<Revocation>>) {
        let mut guard = self.view();
        let mut view = GateView::clone(&guard);
        for revocation in revocations {
            let inserted = view.revocations.insert(revocation, &view.genesis);
            inserted.expect("only checked ones are handed in");
        }
        *guard = Arc::new(view);
    }
}

impl GateBackend for SharedGateState {
    fn now(&self) -> UnixTime {
        UnixTime(self.0.now.load(Ordering::Relaxed))
    }

    fn view(&self) -> Arc<GateView> {
        Arc::clone(&self.0.view())
    }

    fn redeem(
        &self,
        _invite: NodeId,
        _joiner: NodeId,
        _sealing_key: SealingKey,
    ) -> BoxFuture<'_, Result<Signed<Certificate>, AdmissionRefusal>> {
        Box::pin(ready(Err(AdmissionRefusal::TicketUnknown)))
    }

    fn renew(&self, _holder: CertificateSubject) -> BoxFuture<'_, Option<Signed<Certificate>>> {
        Box::pin(ready(None))
    }

    fn add_revocations(&self, revocations: Vec<Signed<Revocation>>) {
        self.0.revoke(revocations.into_iter());
    }

    fn adopt(&self, _certificate: Signed<Certificate>) {}

    fn record_peer(&self, _remote: &Certificate) {}

    fn record_refusal(&self, _remote: NodeId, _refusal: &AdmissionRefusal, _by: RefusingSide) {}
}
