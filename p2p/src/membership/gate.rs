//! Decides whether a connecting node is admitted to the cluster, as a member or with a ticket.
//!
//! The checks are pure: [`check_hello`] and [`check_reply`] decide from a [`GateView`] of the node's state.
//! [`MemberGate`] connects them to the transport and does the I/O: it consults the issuer's on-disk invitation table
//! and passes on received revocations and certificates.
//!
//! **Expiry.** A certificate by the cluster key admits its node until that node leaves or is revoked, so a cluster
//! keeps working without an administrator. One from an open ticket expires, unless an issuer renews it within
//! [`RENEWAL_GRACE`].
//!
//! **Renewal.** A member that dials an issuer after two thirds of its certificate's lifetime, or with less than its
//! rights allow, gets a new certificate in the reply. [`check_renewal`] applies the same rules to a connected member.
//!
//! **No downgrades.** Anyone with an open ticket can issue certificates for other nodes, with fewer rights or a sealing
//! key of their choice. A node therefore adopts a certificate only if the cluster or an issuer signed it for exactly
//! this node's keys.
//!
//! **Old tickets.** A ticket from before 0.10.0 was safe to leak while no member could be reached from the internet. So
//! it admits no new node through a public URL. The nodes that have joined with it may connect there.
//!
//! **Outdated programs.** Programs before 0.9.0 are refused. Those from 0.3.0 on send the same messages as 0.9.0, so
//! only their heartbeats tell them apart, and such a newcomer is admitted until its first heartbeat has arrived.
//! A cluster with a team cache also refuses programs before 0.11.0, which would serve that cache to visitors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::de::DeserializeOwned;

use crate::ids::NodeId;
use crate::membership::VERSION;
use crate::membership::address::NodeAddress;
use crate::membership::certificate::{
    CertIssuer, Certificate, CertificateSubject, DelegatedKeyUsage,
};
use crate::membership::genesis::ClusterGenesis;
use crate::membership::hello::{
    AdmittedReply, Credential, Hello, HelloReply, JoinCredential, OldestRelease, has_marks,
    with_marks,
};
use crate::membership::invite::InviteKey;
use crate::membership::refusal::AdmissionRefusal;
use crate::membership::revocation::{Revocation, RevocationSet, RevocationSubject};
use crate::membership::rights::MemberRights;
use crate::membership::sealing::SealingKey;
use crate::membership::time::UnixTime;
use crate::signed::Signed;
use crate::transport::gate::{self, AdmissionGate, GateResponse};

/// How long after expiry an issuer still renews a certificate from an open ticket.
pub const RENEWAL_GRACE: Duration = Duration::from_hours(180 * 24);

/// A snapshot of the state that admission depends on.
#[derive(Clone, Debug)]
pub struct GateView {
    /// This node.
    pub node: NodeId,
    pub sealing_key: SealingKey,
    /// The cluster that this node belongs to or is joining.
    pub genesis: ClusterGenesis,
    pub membership: LocalMembership,
    pub revocations: RevocationSet,
    /// Whether this node redeems tickets and renews certificates.
    pub is_issuer: bool,
    /// Other issuers, to redirect joining nodes to.
    pub issuers: Vec<NodeAddress>,
    /// The newest known rights of the members that have any.
    pub rights: BTreeMap<NodeId, Signed<MemberRights>>,
    /// The nodes that have left. Unlike revoked ones, they are admitted until their certificates expire.
    pub departed: BTreeSet<NodeId>,
    /// The departed nodes whose logs were dropped. They are refused like revoked ones, which makes `join` take a new id.
    pub forgotten: BTreeSet<NodeId>,
    /// The members whose certificate is from an open ticket, each with the key of that ticket.
    pub tickets: BTreeMap<NodeId, NodeId>,
    /// The current members whose latest heartbeat is from a program before 0.9.0.
    pub outdated: BTreeSet<NodeId>,
    /// Whether a cache is or was marked as a team cache.
    pub has_team_marks: bool,
}

impl GateView {
    pub fn rights_of(&self, node: &NodeId) -> Option<&MemberRights> {
        self.rights.get(node).map(Signed::value)
    }

    /// Whether the rights of `node` make it an administrator. It may not have the cluster key yet.
    pub fn is_admin(&self, node: &NodeId) -> bool {
        self.rights_of(node).is_some_and(|rights| rights.admin)
    }

    /// Whether the certificate no longer admits its node.
    pub fn has_lapsed(&self, certificate: &Certificate, now: UnixTime) -> bool {
        let is_lasting =
            certificate.issuer == CertIssuer::Cluster && !self.departed.contains(&certificate.node);
        now > certificate.not_after && !is_lasting
    }

    /// Whether the certificate is from a withdrawn ticket with which its node had not already joined. The time of issue
    /// proves nothing, since anyone with the ticket can choose it.
    fn is_of_withdrawn_ticket(&self, certificate: &Certificate) -> bool {
        certificate.open_ticket().is_some_and(|ticket| {
            self.revocations.is_withdrawn(ticket.key)
                && self.tickets.get(&certificate.node) != Some(&ticket.key)
        })
    }

    /// The subject and rights of the next certificate, if a renewal is due.
    pub fn renewal(&self, certificate: &Certificate, now: UnixTime) -> Option<CertificateSubject> {
        let rights = self.rights_of(&certificate.node);
        // A certificate that allows less than the rights is renewed early, but only if the new one would be the newer.
        let is_narrow =
            rights.is_some_and(|rights| rights.exceeds(certificate)) && now > certificate.issued_at;
        // A lapsed certificate can still be renewed within the grace period, unless its node has left.
        let is_too_late = self.has_lapsed(certificate, now)
            && (now > certificate.not_after.plus(RENEWAL_GRACE)
                || self.departed.contains(&certificate.node));
        let is_due = (is_narrow || certificate.renew_after() <= now) && !is_too_late;
        is_due.then(|| {
            rights.map_or_else(|| certificate.subject(), |rights| rights.widen(certificate))
        })
    }
}

#[derive(Clone, Debug)]
pub enum LocalMembership {
    /// The node has a counted ticket with this key.
    Joining(InviteKey),
    /// The node has this certificate, which may have expired.
    Member(Signed<Certificate>),
}

/// The outcome of a hello that is not refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GateDecision {
    Admit,
    /// Renew the dialer's certificate. If that fails, the result for its old one applies.
    Renew(CertificateSubject, Result<(), AdmissionRefusal>),
    /// Admit the dialer, with this sealing key, if the ticket with this public key has a use left.
    Redeem(NodeId, SealingKey),
}

/// Checks the hello of `remote`, which the handshake has authenticated.
pub fn check_hello(
    view: &GateView,
    now: UnixTime,
    remote: NodeId,
    hello: &Hello,
) -> Result<GateDecision, AdmissionRefusal> {
    match &hello.credential {
        Credential::Member(certificate) => check_member(view, now, remote, certificate),
        Credential::Join(join) => check_join(view, remote, join),
    }
}

fn check_member(
    view: &GateView,
    now: UnixTime,
    remote: NodeId,
    certificate: &Signed<Certificate>,
) -> Result<GateDecision, AdmissionRefusal> {
    let certificate = certificate.verify_chain(&view.genesis)?;
    if certificate.node != remote {
        return Err(AdmissionRefusal::NotAMember);
    }
    if view.revocations.for_certificate(certificate).is_some() {
        return Err(AdmissionRefusal::Revoked);
    }
    if view.is_of_withdrawn_ticket(certificate) {
        return Err(AdmissionRefusal::TicketRevoked);
    }
    let not_after = certificate.not_after;
    let fallback = if view.has_lapsed(certificate, now) {
        Err(AdmissionRefusal::Expired { not_after })
    } else if view.forgotten.contains(&remote) {
        return Err(AdmissionRefusal::Revoked);
    } else {
        Ok(())
    };
    if view.is_issuer
        && let Some(subject) = view.renewal(certificate, now)
    {
        return Ok(GateDecision::Renew(subject, fallback));
    }
    fallback.map(|()| GateDecision::Admit)
}

/// Checks a renewal request from the connected member `remote`. `None` if it is not due or this node is no issuer.
pub fn check_renewal(
    view: &GateView,
    now: UnixTime,
    remote: NodeId,
    certificate: &Signed<Certificate>,
) -> Result<Option<CertificateSubject>, AdmissionRefusal> {
    match check_member(view, now, remote, certificate)? {
        GateDecision::Renew(subject, ..) => Ok(Some(subject)),
        GateDecision::Admit | GateDecision::Redeem(..) => Ok(None),
    }
}

/// Checks a renewed certificate before this node adopts it.
pub fn check_renewed<'a>(
    view: &GateView,
    now: UnixTime,
    renewed: &'a Signed<Certificate>,
) -> Result<&'a Certificate, AdmissionRefusal> {
    let certificate = check_granted_certificate(view, now, renewed)?;
    match view.revocations.for_certificate(certificate) {
        Some(_) => Err(AdmissionRefusal::Revoked),
        None => Ok(certificate),
    }
}

fn check_join(
    view: &GateView,
    remote: NodeId,
    join: &JoinCredential,
) -> Result<GateDecision, AdmissionRefusal> {
    let proof = join.proof.verify(&join.invite);
    let proof = proof.map_err(|_| AdmissionRefusal::BadProof)?;
    if proof.cluster != view.genesis.cluster_id() {
        return Err(AdmissionRefusal::OtherCluster);
    }
    if proof.joiner != remote || proof.listener != view.node {
        return Err(AdmissionRefusal::BadProof);
    }
    if view
        .revocations
        .get(RevocationSubject::Node(remote))
        .is_some()
        || view.forgotten.contains(&remote)
    {
        return Err(AdmissionRefusal::Revoked);
    }
    if view.revocations.is_withdrawn(join.invite) {
        return Err(AdmissionRefusal::TicketRevoked);
    }
    if !view.is_issuer {
        let mut issuers = view.issuers.clone();
        issuers.truncate(AdmissionRefusal::ISSUERS_MAX);
        return Err(AdmissionRefusal::NotAnIssuer { issuers });
    }
    Ok(GateDecision::Redeem(join.invite, proof.sealing_key))
}

/// Verifies the reply of `remote`, which the handshake has authenticated. Fails if either side refuses the other.
pub fn check_reply(
    view: &GateView,
    now: UnixTime,
    remote: NodeId,
    reply: HelloReply,
) -> Result<AdmittedReply, AdmissionRefusal> {
    let admission = match reply {
        HelloReply::Admitted(admission) => *admission,
        HelloReply::Refused(refusal) => return Err(refusal),
    };
    let certificate = admission.certificate.verify_chain(&view.genesis)?;
    if certificate.node != remote {
        return Err(AdmissionRefusal::NotAMember);
    }
    let not_after = certificate.not_after;
    // An expired listener is accepted if this node can renew its certificate, which it requests once connected.
    let renewable = view.is_issuer && view.renewal(certificate, now).is_some();
    if view.has_lapsed(certificate, now) && !renewable {
        return Err(AdmissionRefusal::Expired { not_after });
    }
    let mut received = RevocationSet::default();
    for revocation in &admission.revocations {
        let inserted = received.insert(revocation.clone(), &view.genesis);
        inserted.map_err(|_| AdmissionRefusal::Malformed)?;
    }
    let revoked = |certificate: &Certificate| {
        let known = view.revocations.for_certificate(certificate);
        known.or(received.for_certificate(certificate)).is_some()
    };
    if revoked(certificate) {
        return Err(AdmissionRefusal::Revoked);
    }
    if view.is_of_withdrawn_ticket(certificate) {
        return Err(AdmissionRefusal::TicketRevoked);
    }
    // A joining node must have been granted a certificate. Any granted one must be valid for this node.
    match &admission.granted {
        Some(granted) if revoked(check_granted_certificate(view, now, granted)?) => {
            Err(AdmissionRefusal::Revoked)
        }
        None if matches!(view.membership, LocalMembership::Joining(_)) => {
            Err(AdmissionRefusal::Malformed)
        }
        _ => Ok(admission),
    }
}

/// Accepts a certificate only if it is valid, names this node's keys, and is signed by the cluster or an issuer.
fn check_granted_certificate<'a>(
    view: &GateView,
    now: UnixTime,
    granted: &'a Signed<Certificate>,
) -> Result<&'a Certificate, AdmissionRefusal> {
    let granted = granted.check(&view.genesis, now)?;
    let by_issuer = match &granted.issuer {
        CertIssuer::Cluster => true,
        CertIssuer::Delegate(delegation) => delegation.value().usage == DelegatedKeyUsage::Issuer,
    };
    if !by_issuer || granted.node != view.node || granted.sealing_key != view.sealing_key {
        return Err(AdmissionRefusal::Malformed);
    }
    Ok(granted)
}

/// The node state that a [`MemberGate`] uses. Called from many connections at once.
pub trait GateBackend: Send + Sync + 'static {
    /// The time. May be wrong; never waits.
    fn now(&self) -> UnixTime;

    /// The current snapshot. Never waits for disk or network.
    fn view(&self) -> Arc<GateView>;

    /// Redeems the ticket whose public key is `invite` for `joiner`, and issues its certificate.
    ///
    /// **Order**: the use is durable before the future completes. **Cancellation**: dropped when
    /// the joiner disconnects. The use may then be counted, and a retry succeeds.
    ///
    /// **Errors**: the ticket is unknown, expired or used up, or the use cannot be saved.
    fn redeem(
        &self,
        invite: NodeId,
        joiner: NodeId,
        sealing_key: SealingKey,
    ) -> BoxFuture<'_, Result<Signed<Certificate>, AdmissionRefusal>>;

    /// Whether this node counts the uses of the ticket `invite`, and printed it before 0.10.0. Never waits.
    fn is_old_invite(&self, _invite: NodeId) -> bool {
        false
    }

    /// Issues a renewed certificate, or `None` on failure. Counts no ticket use.
    fn renew(&self, subject: CertificateSubject) -> BoxFuture<'_, Option<Signed<Certificate>>>;

    /// Stores verified revocations. Never waits: if they are lost, gossip delivers them again.
    fn add_revocations(&self, revocations: Vec<Signed<Revocation>>);

    /// Adopts a verified certificate for this node. Never waits: if it is lost, the issuer sends another.
    fn adopt(&self, certificate: Signed<Certificate>);

    /// Reports the latest verified certificate of a peer that is about to connect. Never waits.
    fn record_peer(&self, certificate: &Certificate);

    /// Reports why a dial to `remote` was refused, for `join` and `peers` to display.
    fn record_refusal(&self, remote: NodeId, refusal: &AdmissionRefusal, by: RefusingSide);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusingSide {
    /// The listener, whose reason is not trusted.
    Listener,
    /// This node.
    Us,
}

pub struct MemberGate<S> {
    pub(super) state: S,
}

impl<S: GateBackend> MemberGate<S> {
    pub fn new(state: S) -> MemberGate<S> {
        MemberGate { state }
    }

    /// Refuses the sender of a message of type `T` if its program is outdated.
    fn check_program<T: DeserializeOwned>(
        &self,
        remote: NodeId,
        message: &[u8],
    ) -> Result<(), AdmissionRefusal> {
        let view = self.state.view();
        let oldest = if view.has_team_marks {
            OldestRelease::V0_11
        } else if view.outdated.contains(&remote) {
            // A member that was upgraded must get in to deliver its new heartbeat.
            OldestRelease::V0_10
        } else {
            OldestRelease::V0_3
        };
        if !has_marks::<T>(message, oldest) {
            return Err(AdmissionRefusal::Outdated);
        }
        Ok(())
    }

    /// The listener's side: checks `hello`, issues a certificate if one is due, and adds revocations that may be new.
    async fn admit(
        &self,
        remote: NodeId,
        hello: &Hello,
    ) -> Result<AdmittedReply, AdmissionRefusal> {
        let view = self.state.view();
        let LocalMembership::Member(certificate) = &view.membership else {
            return Err(AdmissionRefusal::NotJoined);
        };
        let shown = match &hello.credential {
            Credential::Member(shown) => Some(shown),
            Credential::Join(_) => None,
        };
        let granted = match check_hello(&view, self.state.now(), remote, hello)? {
            GateDecision::Admit => None,
            GateDecision::Renew(subject, fallback) => match self.state.renew(subject).await {
                None => fallback.map(|()| None)?,
                renewed => renewed,
            },
            GateDecision::Redeem(invite, key) => {
                Some(self.state.redeem(invite, remote, key).await?)
            }
        };
        if let Some(latest) = granted.as_ref().or(shown) {
            self.state.record_peer(latest.value());
        }
        let revocations = if hello.revocations_digest == view.revocations.digest() {
            Vec::new()
        } else {
            view.revocations.latest(AdmittedReply::REVOCATIONS_MAX)
        };
        Ok(AdmittedReply {
            certificate: certificate.clone(),
            granted,
            revocations,
        })
    }

    /// The revocation for which `remote` is refused. It is sent along, as the dialer trusts no unsigned refusal.
    fn revocation_of(&self, remote: NodeId, shown: &Credential) -> Option<Signed<Revocation>> {
        let revocations = &self.state.view().revocations;
        let found = match shown {
            Credential::Member(certificate) => revocations.for_certificate(certificate.value()),
            Credential::Join(_) => revocations.signed(RevocationSubject::Node(remote)),
        };
        found.cloned()
    }

    fn accept_reply(&self, remote: NodeId, reply: HelloReply) -> Result<(), AdmissionRefusal> {
        let accepted = check_reply(&self.state.view(), self.state.now(), remote, reply)?;
        self.state.record_peer(accepted.certificate.value());
        if !accepted.revocations.is_empty() {
            self.state.add_revocations(accepted.revocations);
        }
        if let Some(granted) = accepted.granted {
            self.state.adopt(granted);
        }
        Ok(())
    }
}

impl<S: GateBackend> AdmissionGate for MemberGate<S> {
    fn hello(&self, remote: NodeId) -> Vec<u8> {
        let view = self.state.view();
        let credential = match &view.membership {
            LocalMembership::Member(certificate) => Credential::Member(certificate.clone()),
            LocalMembership::Joining(key) => {
                let cluster = view.genesis.cluster_id();
                let join = JoinCredential::new(key, cluster, view.node, remote, view.sealing_key);
                Credential::Join(join)
            }
        };
        let hello = Hello {
            credential,
            revocations_digest: view.revocations.digest(),
        };
        with_marks(hello.encode())
    }

    fn respond(&self, remote: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse> {
        let hello = Hello::decode(hello).and_then(|decoded| {
            self.check_program::<Hello>(remote, hello)?;
            Ok(decoded)
        });
        Box::pin(async move {
            let admitted = match &hello {
                Ok(hello) => self.admit(remote, hello).await,
                Err(refusal) => Err(refusal.clone()),
            };
            let proof = match (&admitted, &hello) {
                (Err(AdmissionRefusal::Revoked), Ok(hello)) => {
                    self.revocation_of(remote, &hello.credential)
                }
                _ => None,
            };
            let admit = admitted.is_ok();
            let reply = match (admitted, proof) {
                (Ok(admission), _) => {
                    with_marks(HelloReply::Admitted(Box::new(admission)).encode())
                }
                (Err(_), Some(revocation)) => HelloReply::encode_revoked(&revocation),
                // Of the refusals that an outdated program can decode, only this one speaks of an update.
                (Err(AdmissionRefusal::Outdated), None) => {
                    HelloReply::Refused(AdmissionRefusal::VersionTooNew { known: VERSION }).encode()
                }
                (Err(refusal), None) => HelloReply::Refused(refusal).encode(),
            };
            GateResponse { reply, admit }
        })
    }

    /// Verifies nothing, since `respond` does so for every hello that passes.
    fn refusal_on_web(&self, remote: NodeId, hello: &[u8]) -> Option<Vec<u8>> {
        let is_refused = match Hello::decode(hello).ok()?.credential {
            Credential::Join(join) => self.state.is_old_invite(join.invite),
            Credential::Member(certificate) => {
                let ticket = certificate.value().open_ticket()?;
                !ticket.is_for_web() && self.state.view().tickets.get(&remote) != Some(&ticket.key)
            }
        };
        is_refused.then(|| HelloReply::Refused(AdmissionRefusal::TicketNotForWeb).encode())
    }

    fn accept(&self, remote: NodeId, reply: &[u8]) -> Result<(), gate::RefusalReason> {
        let decoded = HelloReply::decode(reply);
        let by = match &decoded {
            Ok(HelloReply::Refused(_)) => RefusingSide::Listener,
            Ok(HelloReply::Admitted(_)) | Err(_) => RefusingSide::Us,
        };
        let accepted = decoded.and_then(|decoded| {
            if matches!(decoded, HelloReply::Admitted(_)) {
                self.check_program::<HelloReply>(remote, reply)?;
            }
            self.accept_reply(remote, decoded)
        });
        accepted.map_err(|refusal| {
            // A valid revocation attached to a refusal counts, regardless of the sender.
            if let Some(revocation) = HelloReply::appended_revocation(reply)
                && revocation.check(&self.state.view().genesis).is_ok()
            {
                self.state.add_revocations(vec![revocation]);
            }
            self.state.record_refusal(remote, &refusal, by);
            gate::RefusalReason::new(refusal)
        })
    }

    /// Whether the listener is still joining. The two then swap roles, so that this node can admit it.
    fn is_from_newcomer(&self, reply: &[u8]) -> bool {
        HelloReply::decode(reply) == Ok(HelloReply::Refused(AdmissionRefusal::NotJoined))
    }
}
