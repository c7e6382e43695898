//! Local membership state: backs the transport's gate and issues credentials.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use attic_p2p::directory::Directory;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::membership::Role;
use attic_p2p::membership::address::Address;
use attic_p2p::membership::certificate::{Certificate, Delegation, DelegationUse, Holder, Issuer};
use attic_p2p::membership::gate::{
    GateState, GateView, Membership, RefusedBy, check_renewal, check_renewed,
};
use attic_p2p::membership::genesis::{ClusterKey, Genesis};
use attic_p2p::membership::hello::Refusal;
use attic_p2p::membership::invite::{Invite, InviteError, InviteKey, Invites, Terms};
use attic_p2p::membership::revocation::{Revocation, Revocations, Subject};
use attic_p2p::membership::sealing::{OpeningKey, SealingKey};
use attic_p2p::membership::ticket::{Ticket, TicketError, TicketKind};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::signed::{Signed, Signer};
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use thiserror::Error;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use crate::cluster::files::{ClusterFileError, ClusterFiles, Credentials};
use crate::sys::clock::unix_now;
use crate::sys::log::chain;
use crate::sys::random::random;

/// This node's view of the membership, and its authority to change it.
pub(crate) struct Members {
    pub(super) files: ClusterFiles,
    cluster_key: Option<ClusterKey>,
    view: RwLock<Arc<GateView>>,
    invites: Mutex<Invites>,
    /// Revocations received in handshakes and not yet logged.
    received: Mutex<Vec<Signed<Revocation>>>,
    /// Refusals of outgoing dials and the side that refused, newest last.
    refusals: Mutex<VecDeque<(NodeId, Refusal, RefusedBy)>>,
    /// Certificate details of the peers seen.
    met: Mutex<BTreeMap<NodeId, PresentedCertificate>>,
    /// Notified when this member's certificate is replaced.
    pub(crate) renewed: Notify,
    /// Notified when [`Members::take_new_revocations`] has revocations to return.
    pub(crate) revocation_received: Notify,
}

/// Details of the certificate that a peer presented.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PresentedCertificate {
    pub(crate) role: Role,
    pub(crate) not_after: UnixTime,
}

impl Members {
    pub(crate) fn of_member(
        identity: &Identity,
        files: ClusterFiles,
        credentials: Credentials,
    ) -> Result<Members, ClusterFileError> {
        let invites = Mutex::new(files.invites()?);
        let (membership, key) = (
            Membership::Member(credentials.certificate),
            credentials.cluster_key,
        );
        let members = Members::new(identity, files, credentials.genesis, membership, key);
        Ok(Members { invites, ..members })
    }

    /// Writes nothing until the node is a member.
    pub(super) fn new(
        identity: &Identity,
        files: ClusterFiles,
        genesis: Genesis,
        membership: Membership,
        cluster_key: Option<ClusterKey>,
    ) -> Members {
        Members {
            view: RwLock::new(Arc::new(GateView {
                node: identity.node_id(),
                sealing_key: OpeningKey::of(identity).sealing_key(),
                genesis,
                membership,
                revocations: Revocations::default(),
                issues: cluster_key.is_some(),
                issuers: Vec::new(),
            })),
            files,
            cluster_key,
            invites: Mutex::default(),
            received: Mutex::default(),
            refusals: Mutex::default(),
            met: Mutex::default(),
            renewed: Notify::new(),
            revocation_received: Notify::new(),
        }
    }

    /// The record that founded the cluster.
    pub(crate) fn genesis(&self) -> Genesis {
        self.view().genesis.clone()
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.view().genesis.cluster_id()
    }

    pub(crate) fn view(&self) -> Arc<GateView> {
        Arc::clone(&self.view.read())
    }

    /// The end of this node's certificate, in seconds since 1970.
    pub(crate) fn certificate_expires(&self) -> u64 {
        let certificate = self.certificate();
        certificate.map_or(0, |signed| signed.value().not_after.0)
    }

    /// This node's certificate; `None` while it is joining.
    pub(crate) fn certificate(&self) -> Option<Signed<Certificate>> {
        match &self.view().membership {
            Membership::Member(certificate) => Some(certificate.clone()),
            Membership::Joining(_) => None,
        }
    }

    /// Whether this node can let others in by a counted ticket, and revoke.
    pub(crate) fn issues(&self) -> bool {
        self.cluster_key.is_some()
    }

    /// The recipient id and opening key of the cluster key, if this node holds it.
    pub(crate) fn cluster_opening_key(&self) -> Option<(NodeId, OpeningKey)> {
        let key = self.cluster_key.as_ref()?;
        Some((key.public(), OpeningKey::of_cluster(key)))
    }

    /// Drains the revocations received in handshakes.
    pub(crate) fn take_new_revocations(&self) -> Vec<Signed<Revocation>> {
        std::mem::take(&mut self.received.lock())
    }

    /// Refusals of outgoing dials, newest last.
    pub(crate) fn refusals(&self) -> Vec<(NodeId, Refusal)> {
        let refusals = self.refusals.lock().clone().into_iter();
        refusals.map(|(node, why, _)| (node, why)).collect()
    }

    /// Nodes whose latest refusal claimed that this node is revoked. Their membership is not
    /// checked.
    pub(crate) fn revocation_reporters(&self) -> Vec<NodeId> {
        let mut refusals = self.refusals.lock().clone();
        refusals.retain(|(_, why, by)| *by == RefusedBy::Listener && *why == Refusal::Revoked);
        let nodes = refusals.into_iter().map(|(node, ..)| node);
        nodes.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The revocation that this node's certificate falls under.
    pub(crate) fn own_revocation(&self) -> Option<Revocation> {
        let (view, certificate) = (self.view(), self.certificate()?);
        let found = view.revocations.concerning(certificate.value());
        found.map(|revocation| revocation.value().clone())
    }

    /// Details of the last certificate that `node` presented since startup.
    pub(crate) fn met(&self, node: &NodeId) -> Option<PresentedCertificate> {
        self.met.lock().get(node).copied()
    }

    /// This node's certificate, if it is due for renewal by another node.
    pub(crate) fn wants_renewal(&self) -> Option<Signed<Certificate>> {
        let certificate = self.certificate()?;
        let due = now() >= certificate.value().renew_after();
        (due && !self.issues()).then_some(certificate)
    }

    /// Renews a connected member's certificate. `None` if it is ineligible or not due, or if this
    /// node cannot issue.
    pub(crate) fn renew(
        &self,
        member: NodeId,
        certificate: &Signed<Certificate>,
    ) -> Option<Signed<Certificate>> {
        let holder = check_renewal(&self.view(), now(), member, certificate);
        self.certify(holder.ok().flatten()?)
    }

    /// Installs a requested renewal, if it is valid for this node, and tries to persist it.
    pub(crate) fn take_renewed(&self, renewed: Signed<Certificate>) -> Result<(), Refusal> {
        check_renewed(&self.view(), now(), &renewed)?;
        self.save_certificate(&renewed);
        self.set_certificate(renewed);
        Ok(())
    }

    fn save_certificate(&self, certificate: &Signed<Certificate>) {
        if let Err(error) = self.files.write_certificate(certificate) {
            tracing::warn!(cause = chain(&error), "cannot save the new certificate");
        }
    }

    /// Adds a revocation from the directory. Returns whether it is new.
    pub(crate) fn revoke_known(&self, revocation: &Signed<Revocation>) -> bool {
        let mut view = self.view.write();
        let view = Arc::make_mut(&mut view);
        let is_new = view.revocations.insert(revocation.clone(), &view.genesis);
        is_new.unwrap_or(false)
    }

    pub(crate) fn take_revocations(&self, directory: &Directory) {
        for revocation in directory.revocations() {
            self.revoke_known(revocation);
        }
    }

    pub(crate) fn sign_revocation(&self, of: Subject) -> Result<Signed<Revocation>, IssueError> {
        let key = self.cluster_key.as_ref().ok_or(IssueError::NotAnIssuer)?;
        Ok(Signed::new(Revocation::new(self.cluster(), of, now()), key))
    }

    /// Changes the invitations on disk and in memory, or not at all if `change` or the disk fails.
    fn change_invites<T, E>(
        &self,
        change: impl FnOnce(&mut Invites) -> Result<T, E>,
    ) -> Result<Result<T, E>, ClusterFileError> {
        let mut invites = self.invites.lock();
        let mut next = invites.clone();
        let outcome = change(&mut next);
        if outcome.is_ok() && next != *invites {
            self.files.write_invites(&next)?;
            *invites = next;
        }
        Ok(outcome)
    }

    /// Withdraws the counted tickets that `node` redeemed and that have uses left, so that it
    /// cannot rejoin under another key. Returns their number. Blocks on the disk.
    pub(crate) fn withdraw_tickets_of(&self, node: NodeId) -> Result<u64, ClusterFileError> {
        self.change_invites(|invites| {
            let of_node = invites.list().filter(|invite| {
                let is_open = invite.uses_left() > 0 && now() <= invite.terms().not_after;
                is_open && invite.redeemed().contains(&node)
            });
            let keys: Vec<NodeId> = of_node.map(Invite::key).collect();
            Ok(keys.into_iter().filter(|key| invites.revoke(*key)).count() as u64)
        })?
    }

    /// Issues a ticket for `uses` nodes, redeemable at this node. Without `uses`, any holder can
    /// redeem it at any member. Blocks on the disk.
    pub(crate) fn invite(
        &self,
        terms: Terms,
        uses: Option<u32>,
        addresses: Vec<Address>,
    ) -> Result<Ticket, IssueError> {
        let cluster_key = self.cluster_key.as_ref().ok_or(IssueError::NotAnIssuer)?;
        let key = InviteKey::from_seed(random());
        let kind = match uses {
            None => {
                let delegation = Delegation {
                    version: attic_p2p::membership::VERSION,
                    cluster: self.cluster(),
                    key: key.id(),
                    usage: DelegationUse::Invite,
                    role: terms.role,
                    scopes: terms.scopes,
                    serial: random(),
                    not_after: terms.not_after,
                };
                TicketKind::Open(Box::new(Signed::new(delegation, cluster_key)))
            }
            Some(uses) => {
                let invite = Invite::new(key.id(), terms.clone(), uses)?;
                self.change_invites(|invites| invites.add(invite, now()))??;
                TicketKind::Counted(terms)
            }
        };
        Ok(Ticket::new(self.genesis(), addresses, key, kind)?)
    }

    fn redeem_now(
        &self,
        invite: NodeId,
        joiner: NodeId,
        sealing_key: SealingKey,
    ) -> Result<Signed<Certificate>, Refusal> {
        let terms = self.change_invites(|invites| invites.redeem(invite, joiner, now()).cloned());
        let terms = terms.map_err(|error| {
            tracing::error!(cause = chain(&error), "an invitation cannot be redeemed");
            Refusal::Unavailable
        })??;
        let holder = Holder {
            node: joiner,
            sealing_key,
            role: terms.role,
            scopes: terms.scopes,
        };
        self.certify(holder).ok_or(Refusal::TicketUnknown)
    }

    fn certify(&self, holder: Holder) -> Option<Signed<Certificate>> {
        Some(certify(holder, self.cluster(), self.cluster_key.as_ref()?))
    }

    /// Renews this node's own certificate when it is due and the cluster's key is here.
    pub(crate) fn renew_own(&self) -> Result<(), ClusterFileError> {
        if let Some(certificate) = self.certificate()
            && now() >= certificate.value().renew_after()
            && let Some(next) = self.certify(certificate.value().holder())
        {
            self.files.write_certificate(&next)?;
            self.set_certificate(next);
        }
        Ok(())
    }

    fn set_certificate(&self, certificate: Signed<Certificate>) {
        let mut view = self.view.write();
        let was_member = matches!(view.membership, Membership::Member(_));
        Arc::make_mut(&mut view).membership = Membership::Member(certificate);
        if was_member {
            self.renewed.notify_one();
        }
    }
}

/// Exposes the membership state to the transport's gate.
pub(crate) struct Admission(pub(crate) Arc<Members>);

impl GateState for Admission {
    fn now(&self) -> UnixTime {
        now()
    }

    fn view(&self) -> Arc<GateView> {
        self.0.view()
    }

    fn redeem(
        &self,
        invite: NodeId,
        joiner: NodeId,
        sealing_key: SealingKey,
    ) -> BoxFuture<'_, Result<Signed<Certificate>, Refusal>> {
        let members = Arc::clone(&self.0);
        let redeemed = spawn_blocking(move || members.redeem_now(invite, joiner, sealing_key));
        Box::pin(async move { redeemed.await.unwrap_or(Err(Refusal::Unavailable)) })
    }

    fn renew(&self, holder: Holder) -> BoxFuture<'_, Option<Signed<Certificate>>> {
        Box::pin(std::future::ready(self.0.certify(holder)))
    }

    fn add_revocations(&self, revocations: Vec<Signed<Revocation>>) {
        for revocation in revocations {
            if self.0.revoke_known(&revocation) {
                let mut received = self.0.received.lock();
                if received.len() < RECEIVED_MAX {
                    received.push(revocation);
                }
                self.0.revocation_received.notify_one();
            }
        }
    }

    fn adopt(&self, certificate: Signed<Certificate>) {
        let is_member = self.0.certificate().is_some();
        self.0.set_certificate(certificate.clone());
        if is_member {
            let members = Arc::clone(&self.0);
            spawn_blocking(move || members.save_certificate(&certificate));
        }
    }

    fn met(&self, certificate: &Certificate) {
        let mut met = self.0.met.lock();
        if met.len() >= MET_MAX && !met.contains_key(&certificate.node) {
            met.pop_first();
        }
        let (role, not_after) = (certificate.role, certificate.not_after);
        met.insert(certificate.node, PresentedCertificate { role, not_after });
        drop(met);
        let mut refusals = self.0.refusals.lock();
        refusals.retain(|(node, ..)| *node != certificate.node);
    }

    fn refused(&self, remote: NodeId, refusal: &Refusal, by: RefusedBy) {
        let mut refusals = self.0.refusals.lock();
        refusals.retain(|(node, ..)| *node != remote);
        if refusals.len() == REFUSALS_MAX {
            refusals.pop_front();
        }
        refusals.push_back((remote, refusal.clone(), by));
    }
}

fn certify(holder: Holder, cluster: ClusterId, key: &ClusterKey) -> Signed<Certificate> {
    let certificate = Certificate::new(cluster, holder, Issuer::Cluster, now(), random());
    Signed::new(certificate, key)
}

/// The credentials of a cluster's founder: a keeper with all scopes.
pub(crate) fn founder(identity: &Identity, genesis: Genesis, key: ClusterKey) -> Credentials {
    let holder = Holder {
        node: identity.node_id(),
        sealing_key: OpeningKey::of(identity).sealing_key(),
        role: Role::Keeper,
        scopes: attic_p2p::membership::scopes::Scopes::all(),
    };
    Credentials {
        certificate: certify(holder, genesis.cluster_id(), &key),
        genesis,
        cluster_key: Some(key),
    }
}

pub(crate) fn now() -> UnixTime {
    UnixTime(unix_now())
}

/// Why no ticket or revocation was made.
#[derive(Debug, Error)]
pub(crate) enum IssueError {
    #[error("this node does not hold the cluster's key: ask the node that founded the cluster")]
    NotAnIssuer,
    #[error(transparent)]
    Invite(#[from] InviteError),
    #[error(transparent)]
    Ticket(#[from] TicketError),
    #[error(transparent)]
    File(#[from] ClusterFileError),
}

/// Maximum revocations waiting for the log. Gossip delivers the rest.
const RECEIVED_MAX: usize = 256;
/// Most nodes whose certificate is remembered.
const MET_MAX: usize = 1024;
/// Most nodes whose refusal is remembered.
const REFUSALS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::sys::data_dir::DataDir;

    fn node(seed: u8) -> NodeId {
        Identity::from_seed([seed; 32]).node_id()
    }

    /// The gate state of a member that holds the cluster key.
    fn founded() -> (tempfile::TempDir, Admission, ClusterKey) {
        let dir = tempfile::tempdir().unwrap();
        let key = ClusterKey::from_seed([1; 32]);
        let genesis = key.found("office".parse().unwrap(), [2; 16]);
        let identity = Identity::from_seed([3; 32]);
        let credentials = founder(&identity, genesis, key.clone());
        let files = ClusterFiles::new(&DataDir::new(dir.path()));
        files.found(&credentials).unwrap();
        let members = Members::of_member(&identity, files, credentials).unwrap();
        (dir, Admission(Arc::new(members)), key)
    }

    #[test]
    fn a_refusal_does_not_prove_revocation_and_clears_on_admission() {
        let (_dir, door, key) = founded();
        let members = &door.0;
        door.refused(node(7), &Refusal::Revoked, RefusedBy::Listener);
        door.refused(node(8), &Refusal::Revoked, RefusedBy::Listener);
        // Here the remote node is the revoked one.
        door.refused(node(9), &Refusal::Revoked, RefusedBy::Us);
        let mut wanted = [node(7), node(8)];
        wanted.sort();
        assert_eq!(members.revocation_reporters(), wanted);
        assert_eq!(members.own_revocation(), None);

        door.refused(node(7), &Refusal::NotJoined, RefusedBy::Listener);
        let identity = Identity::from_seed([8; 32]);
        let other = founder(&identity, members.genesis(), key.clone());
        door.met(other.certificate.value());
        assert_eq!(members.revocation_reporters(), []);

        let own = Revocation::new(members.cluster(), Subject::Node(node(3)), UnixTime(5));
        door.add_revocations(vec![Signed::new(own.clone(), &key)]);
        assert_eq!(members.own_revocation(), Some(own));
    }

    #[test]
    fn stored_refusals_are_bounded() {
        let (_dir, door, _) = founded();
        for seed in 10..200 {
            door.refused(node(seed), &Refusal::Revoked, RefusedBy::Listener);
        }
        assert_eq!(door.0.revocation_reporters().len(), REFUSALS_MAX);
    }

    #[test]
    fn tickets_redeemed_by_a_revoked_node_are_withdrawn() {
        let (_dir, door, _) = founded();
        let members = &door.0;
        let ticket = |uses| {
            let terms = Terms {
                role: Role::Member,
                scopes: attic_p2p::membership::scopes::Scopes::read_all(),
                not_after: now().plus(Duration::from_secs(3600)),
            };
            let ticket = members.invite(terms, Some(uses), Vec::new()).unwrap();
            ticket.key().id()
        };
        let (shared, other, used) = (ticket(3), ticket(3), ticket(1));
        let key = OpeningKey::of(&Identity::from_seed([8; 32])).sealing_key();
        for (invite, joiner) in [(shared, 7), (shared, 8), (other, 8), (used, 7)] {
            members.redeem_now(invite, node(joiner), key).unwrap();
        }
        assert_eq!(members.withdraw_tickets_of(node(7)).unwrap(), 1);
        assert_eq!(members.withdraw_tickets_of(node(7)).unwrap(), 0);
        let refused = members.redeem_now(shared, node(9), key);
        assert_eq!(refused.unwrap_err(), Refusal::TicketUnknown);
        members.redeem_now(other, node(9), key).unwrap();
        assert_eq!(members.files.invites().unwrap().list().count(), 2);
    }
}
