//! Keeps this node's certificate and its view of the members' rights. The transport's gate uses this state to admit or
//! refuse peers in the handshake. On an administrator, it also signs certificates, tickets, revocations and changes of
//! rights.
//!
//! A ticket is identified by its public key, typed as a `NodeId`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use attic_p2p::directory::Directory;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::membership::Role;
use attic_p2p::membership::address::NodeAddress;
use attic_p2p::membership::admin_note::{AdminFact, AdminNote};
use attic_p2p::membership::certificate::{
    CertIssuer, Certificate, CertificateSubject, DelegatedKeyUsage, Delegation,
};
use attic_p2p::membership::gate::{
    GateBackend, GateView, LocalMembership, RefusingSide, check_renewal, check_renewed,
};
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::invite::{Invite, InviteError, InviteKey, InviteTable, InviteTerms};
use attic_p2p::membership::revocation::{Revocation, RevocationSet, RevocationSubject};
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::{OpeningKey, SealingKey};
use attic_p2p::membership::ticket::{Ticket, TicketError, TicketKind};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_p2p::signed::{Signed, StatementSigner};
use attic_store::CacheName;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use thiserror::Error;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use crate::cluster::files::{ClusterFileError, ClusterFiles, Credentials};
use crate::cluster::membership::clones::CloneTracker;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;
use crate::sys::random::random;

/// This node's credentials, the revocations and rights that it knows, and the tickets that it has issued.
///
/// The gate reads it through [`HandshakeGateBackend`]. Background jobs and the membership commands change it. A
/// revocation or a change of rights takes effect here at once, even before a log has it. The node counts as an
/// administrator only while it has the cluster key and no signed rights say otherwise.
pub(crate) struct MembershipState {
    pub(crate) files: ClusterFiles,
    pub(crate) clones: Arc<CloneTracker>,
    cluster_key: RwLock<Option<ClusterKey>>,
    view: RwLock<Arc<GateView>>,
    invites: RwLock<InviteTable>,
    /// The keys of the `invites` that admit through a public URL.
    web_invites: RwLock<BTreeSet<NodeId>>,
    /// The records that arose in handshakes and are not in the log yet.
    unlogged: Mutex<Vec<Record>>,
    /// The refusals of outgoing dials, each with the side that refused, newest last.
    refusals: Mutex<VecDeque<(NodeId, AdmissionRefusal, RefusingSide)>>,
    presented: Mutex<BTreeMap<NodeId, Certificate>>,
    /// Wakes the renewal job when this member's certificate is replaced.
    pub(crate) renewed: Notify,
    /// Wakes the job that calls [`MembershipState::take_unlogged`] when there are records for it.
    pub(crate) unlogged_added: Notify,
}

impl MembershipState {
    pub(crate) fn of_member(
        identity: &Identity,
        files: ClusterFiles,
        credentials: Credentials,
    ) -> Result<Self, ClusterFileError> {
        let invites = RwLock::new(files.invites()?);
        let web_invites = RwLock::new(files.web_invites());
        let membership = LocalMembership::Member(credentials.certificate);
        let key = credentials.cluster_key;
        let members = Self::new(identity, files, credentials.genesis, membership, key);
        Ok(Self {
            invites,
            web_invites,
            ..members
        })
    }

    /// Creates the state in memory. Nothing is written to `files` until the node is a member.
    pub(crate) fn new(
        identity: &Identity,
        files: ClusterFiles,
        genesis: ClusterGenesis,
        membership: LocalMembership,
        cluster_key: Option<ClusterKey>,
    ) -> Self {
        Self {
            view: RwLock::new(Arc::new(GateView {
                node: identity.node_id(),
                sealing_key: OpeningKey::from_identity(identity).sealing_key(),
                genesis,
                membership,
                revocations: RevocationSet::default(),
                is_issuer: cluster_key.is_some(),
                issuers: Vec::new(),
                rights: BTreeMap::new(),
                departed: BTreeSet::new(),
                forgotten: BTreeSet::new(),
                tickets: BTreeMap::new(),
                outdated: BTreeSet::new(),
                has_team_marks: false,
            })),
            clones: Arc::new(CloneTracker::new(identity, files.clone())),
            files,
            cluster_key: RwLock::new(cluster_key),
            invites: RwLock::default(),
            web_invites: RwLock::default(),
            unlogged: Mutex::default(),
            refusals: Mutex::default(),
            presented: Mutex::default(),
            renewed: Notify::new(),
            unlogged_added: Notify::new(),
        }
    }

    pub(crate) fn genesis(&self) -> ClusterGenesis {
        self.view().genesis.clone()
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.view().genesis.cluster_id()
    }

    pub(crate) fn view(&self) -> Arc<GateView> {
        Arc::clone(&self.view.read())
    }

    /// Returns when this node's certificate expires, in Unix seconds, or 0 while the node is joining.
    pub(crate) fn certificate_expires(&self) -> u64 {
        let certificate = self.certificate();
        certificate.map_or(0, |signed| signed.value().not_after.0)
    }

    /// Returns this node's certificate, or `None` while it is joining.
    pub(crate) fn certificate(&self) -> Option<Signed<Certificate>> {
        match &self.view().membership {
            LocalMembership::Member(certificate) => Some(certificate.clone()),
            LocalMembership::Joining(_) => None,
        }
    }

    /// Returns this node's certificate with the latest signed change of its rights applied.
    pub(crate) fn effective_certificate(&self) -> Option<Certificate> {
        let view = self.view();
        let certificate = self.certificate()?;
        let rights = view.rights_of(&view.node);
        Some(rights.map_or_else(
            || certificate.value().clone(),
            |rights| rights.apply(certificate.value()),
        ))
    }

    pub(crate) fn may_write(&self, name: &CacheName) -> bool {
        // Both must allow it: peers check the signed certificate, which may be older than the rights.
        self.certificate()
            .is_some_and(|own| own.value().scopes.may_write(name))
            && self
                .effective_certificate()
                .is_some_and(|own| own.scopes.may_write(name))
    }

    /// Returns whether `node` must not get the caches' signing keys, so that other members sign its pushes. Unlike
    /// [`Directory::is_keyless_member`], it also considers rights and certificates that are not in a log yet.
    pub(crate) fn is_keyless(&self, directory: &Directory, node: NodeId) -> bool {
        let view = self.view();
        if let Some(rights) = view.rights_of(&node) {
            return rights.scopes.is_keyless() || directory.is_keyless_member(node);
        }
        // Rights override certificates. Without any, this node's own certificate counts before its log has it.
        let has_keyless_certificate = self
            .certificate()
            .is_some_and(|own| own.value().scopes.is_keyless());
        (node == view.node && has_keyless_certificate) || directory.is_keyless_member(node)
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.view.read().is_issuer
    }

    /// Returns the cluster key. A demoted administrator keeps it until another administrator is known to have it.
    pub(crate) fn cluster_key(&self) -> Option<ClusterKey> {
        self.cluster_key.read().clone()
    }

    pub(crate) fn admin_key(&self) -> Result<ClusterKey, MemberAdminError> {
        let key = self.cluster_key().ok_or(MemberAdminError::NotAnIssuer)?;
        if !self.is_admin() {
            return Err(MemberAdminError::NotAnIssuer);
        }
        Ok(key)
    }

    /// Saves the cluster key, and recomputes whether this node is an administrator. Blocks on the disk.
    pub(crate) fn install_cluster_key(&self, key: ClusterKey) -> Result<(), MemberAdminError> {
        if key.public() != self.view().genesis.cluster_key {
            return Err(MemberAdminError::OtherKey);
        }
        self.files.write_cluster_key(&key)?;
        *self.cluster_key.write() = Some(key);
        self.change_view(|_| {});
        Ok(self.update_backup()?)
    }

    /// Updates the backup file next to the cluster key, if this node has the key. Blocks on the disk.
    pub(crate) fn update_backup(&self) -> Result<(), ClusterFileError> {
        let genesis = self.genesis();
        // The key stays locked until the file is written, so that the backup cannot outlive the key.
        match &*self.cluster_key.upgradable_read() {
            Some(key) => self.files.write_backup(key.clone(), genesis),
            None => Ok(()),
        }
    }

    /// Deletes the cluster key, unless this node is an administrator again. Blocks on the disk.
    pub(crate) fn release_cluster_key(&self) -> Result<(), ClusterFileError> {
        let key = self.cluster_key.upgradable_read();
        if !self.is_admin() {
            self.files.remove_cluster_key()?;
            *RwLockUpgradableReadGuard::upgrade(key) = None;
            // New rights may have arrived meanwhile.
            self.change_view(|_| {});
        }
        Ok(())
    }

    /// Signs new rights for `node`, which are an ordinary member's unless `change` adjusts them. They take effect here
    /// at once, and the caller must append them to the log.
    pub(crate) fn sign_rights(
        &self,
        key: &ClusterKey,
        node: NodeId,
        (role, scopes): (Role, Scopes),
        change: impl FnOnce(MemberRights) -> MemberRights,
    ) -> Signed<MemberRights> {
        self.change_view(|view| {
            let of = (view.genesis.cluster_id(), node);
            let rights = change(MemberRights::after(view.rights_of(&node), of, role, scopes));
            let signed = Signed::new(rights, key);
            view.rights.insert(node, signed.clone());
            signed
        })
    }

    /// Changes the gate's view, and then recomputes whether this node is an administrator.
    fn change_view<T>(&self, change: impl FnOnce(&mut GateView) -> T) -> T {
        let key = self.cluster_key.read();
        let mut view = self.view.write();
        let view = Arc::make_mut(&mut view);
        let outcome = change(view);
        view.is_issuer = key.is_some() && view.rights_of(&view.node).is_none_or(|own| own.admin);
        outcome
    }

    pub(crate) fn take_unlogged(&self) -> Vec<Record> {
        std::mem::take(&mut self.unlogged.lock())
    }

    fn queue_record(&self, record: Record) {
        self.unlogged.lock().push(record);
        self.unlogged_added.notify_one();
    }

    pub(crate) fn refusals(&self) -> Vec<(NodeId, AdmissionRefusal)> {
        let refusals = self.refusals.lock().clone().into_iter();
        refusals.map(|(node, why, _)| (node, why)).collect()
    }

    /// Returns the nodes whose latest refusal claimed that this node is revoked. They are not checked to be members.
    pub(crate) fn revocation_reporters(&self) -> Vec<NodeId> {
        let mut refusals = self.refusals.lock().clone();
        refusals.retain(|(_, why, by)| {
            *by == RefusingSide::Listener && *why == AdmissionRefusal::Revoked
        });
        let nodes = refusals.into_iter().map(|(node, ..)| node);
        nodes.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns whether a node is revoked, even if no log has that yet.
    pub(crate) fn is_revoked(&self, node: NodeId) -> bool {
        let subject = RevocationSubject::Node(node);
        self.view().revocations.get(subject).is_some()
    }

    pub(crate) fn own_revocation(&self) -> Option<Revocation> {
        let view = self.view();
        let certificate = self.certificate()?;
        let found = view.revocations.for_certificate(certificate.value());
        found.map(|revocation| revocation.value().clone())
    }

    /// Returns the last certificate that `node` has presented since startup.
    pub(crate) fn presented_certificate(&self, node: &NodeId) -> Option<Certificate> {
        self.presented.lock().get(node).cloned()
    }

    /// Returns this node's certificate if it is due for renewal and another node has to renew it.
    pub(crate) fn certificate_to_renew(&self) -> Option<Signed<Certificate>> {
        let certificate = self.certificate()?;
        let due = self.view().renewal(certificate.value(), now()).is_some();
        (due && !self.is_admin()).then_some(certificate)
    }

    /// Renews a connected member's certificate. Returns `None` if it is ineligible or not due, or if this node is not
    /// an administrator.
    pub(crate) fn renew(
        &self,
        member: NodeId,
        certificate: &Signed<Certificate>,
    ) -> Option<Signed<Certificate>> {
        let subject = check_renewal(&self.view(), now(), member, certificate);
        self.certify(subject.ok().flatten()?)
    }

    /// Installs a requested renewal, if it is valid for this node, and tries to persist it.
    pub(crate) fn install_renewed(
        &self,
        renewed: Signed<Certificate>,
    ) -> Result<(), AdmissionRefusal> {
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
    pub(crate) fn add_revocation(&self, revocation: &Signed<Revocation>) -> bool {
        let mut view = self.view.write();
        let view = Arc::make_mut(&mut view);
        let is_new = view.revocations.insert(revocation.clone(), &view.genesis);
        is_new.unwrap_or(false)
    }

    /// Copies the revocations, rights, departures (also of CI jobs whose logs were dropped), outdated members and used
    /// open tickets from the directory into the gate's view.
    pub(crate) fn apply_directory(&self, directory: &Directory) {
        for revocation in directory.revocations() {
            self.add_revocation(revocation);
        }
        self.change_view(|view| {
            for rights in directory.all_rights() {
                let node = rights.value().node;
                let known = view.rights.entry(node).or_insert_with(|| rights.clone());
                // Rights that were just signed here may be newer than those in the logs.
                if known.rank() < rights.rank() {
                    *known = rights.clone();
                }
            }
            let members = directory.members().map(|member| member.node);
            view.departed = members
                .filter(|node| directory.left_at(*node).is_some())
                .chain(directory.forgotten_jobs())
                .collect();
            view.forgotten = directory.forgotten_jobs().collect();
            view.outdated = directory
                .current_members()
                .map(|member| member.node)
                .filter(|node| {
                    directory
                        .presence(*node)
                        .is_some_and(|presence| presence.is_outdated())
                })
                .collect();
            view.has_team_marks = directory.has_team_marks();
            view.tickets = directory
                .members()
                .filter(|member| !view.departed.contains(&member.node))
                .filter_map(|member| Some((member.node, member.open_ticket()?.key)))
                .collect();
        });
    }

    pub(crate) fn sign_revocation(
        &self,
        subject: RevocationSubject,
    ) -> Result<Signed<Revocation>, MemberAdminError> {
        let revocation = Revocation::new(self.cluster(), subject, now());
        Ok(Signed::new(revocation, &self.admin_key()?))
    }

    /// Signs a note, and returns the record that the caller must append to the log.
    pub(crate) fn sign_note(&self, fact: AdminFact) -> Result<Record, MemberAdminError> {
        let cluster = self.cluster();
        let note = Signed::new(AdminNote { cluster, fact }, &self.admin_key()?);
        Ok(Record::AdminNote(note))
    }

    /// Changes the invitations on disk and in memory, or not at all if `change` or the disk fails.
    fn change_invites<T, E>(
        &self,
        change: impl FnOnce(&mut InviteTable) -> Result<T, E>,
    ) -> Result<Result<T, E>, ClusterFileError> {
        let invites = self.invites.upgradable_read();
        let mut next = invites.clone();
        let outcome = change(&mut next);
        if outcome.is_ok() && next != *invites {
            self.files.write_invites(&next)?;
            *RwLockUpgradableReadGuard::upgrade(invites) = next;
        }
        Ok(outcome)
    }

    /// Withdraws the counted tickets that a revoked node redeemed and that have uses left, so that
    /// it cannot rejoin under another key. Returns their number. Blocks on the disk.
    pub(crate) fn withdraw_tickets_of_revoked(&self) -> Result<u64, ClusterFileError> {
        let is_revoked = |node: &NodeId| self.is_revoked(*node);
        self.change_invites(|invites| {
            let compromised = invites.list().filter(|invite| {
                let is_usable = invite.uses_left() > 0 && now() <= invite.terms().not_after;
                is_usable && invite.redeemed().iter().any(is_revoked)
            });
            let keys: Vec<NodeId> = compromised.map(Invite::key).collect();
            Ok(keys.into_iter().filter(|key| invites.revoke(*key)).count() as u64)
        })?
    }

    pub(crate) fn counted_tickets(&self) -> Vec<Invite> {
        self.invites.read().list().cloned().collect()
    }

    /// Withdraws a counted ticket. Returns false if this node has none with this key. Blocks on the disk.
    pub(crate) fn withdraw_counted_ticket(&self, key: NodeId) -> Result<bool, ClusterFileError> {
        self.change_invites(|invites| Ok(invites.revoke(key)))?
    }

    /// Issues a counted ticket, which `uses` nodes can redeem at this node. Without `uses` it issues an open ticket,
    /// which any number of nodes can redeem at any member. Blocks on the disk.
    pub(crate) fn issue_ticket(
        &self,
        terms: InviteTerms,
        uses: Option<u32>,
        addresses: Vec<NodeAddress>,
    ) -> Result<Ticket, MemberAdminError> {
        let cluster_key = &self.admin_key()?;
        let Some(uses) = uses else {
            let ticket = open_ticket(cluster_key, self.genesis(), terms.clone(), addresses)?;
            // The lock serializes the changes of the file that lists the printed open tickets.
            let _invites = self.invites.upgradable_read();
            let mut printed = self.files.open_tickets()?;
            printed.retain(|_, terms| now() <= terms.not_after);
            printed.insert(ticket.key().id(), terms);
            self.files.write_open_tickets(&printed)?;
            return Ok(ticket);
        };
        let key = InviteKey::from_seed(random());
        let invite = Invite::new(key.id(), terms.clone(), uses)?;
        self.change_invites(|invites| invites.add(invite, now()))??;
        self.add_web_invite(key.id())?;
        let kind = TicketKind::Counted(terms);
        Ok(Ticket::new(self.genesis(), addresses, key, kind)?)
    }

    /// Lets a counted ticket admit through a public URL, and forgets the tickets that are gone. Blocks on the disk.
    fn add_web_invite(&self, key: NodeId) -> Result<(), ClusterFileError> {
        // This lock also serializes the changes of the file.
        let invites = self.invites.upgradable_read();
        let mut keys: BTreeSet<NodeId> = invites.list().map(Invite::key).collect();
        keys.retain(|known| *known == key || self.web_invites.read().contains(known));
        self.files.write_web_invites(&keys)?;
        *self.web_invites.write() = keys;
        Ok(())
    }

    /// Counts a ticket's use by `node`. Returns its terms, and whether it is the node's first use. Blocks on the disk.
    pub(crate) fn count_ticket_use(
        &self,
        invite: NodeId,
        node: NodeId,
    ) -> Result<(InviteTerms, bool), AdmissionRefusal> {
        let counted = self.change_invites(|invites| {
            let is_first_use = !invites
                .list()
                .any(|known| known.key() == invite && known.redeemed().contains(&node));
            Ok((invites.redeem(invite, node, now())?.clone(), is_first_use))
        });
        counted.map_err(|error| {
            tracing::error!(cause = chain(&error), "an invitation cannot be redeemed");
            AdmissionRefusal::Unavailable
        })?
    }

    /// Certifies a node that joins with a counted ticket. Secrets for it will be encrypted to its `sealing_key`.
    fn redeem_ticket(
        &self,
        invite: NodeId,
        joiner: NodeId,
        sealing_key: SealingKey,
    ) -> Result<Signed<Certificate>, AdmissionRefusal> {
        let (mut terms, is_first_use) = self.count_ticket_use(invite, joiner)?;
        let view = self.view();
        let earlier = view.rights_of(&joiner);
        // A node that was denied signing keys cannot get them by joining again.
        if earlier.is_some_and(|rights| rights.scopes.is_keyless()) {
            let keyless = terms.scopes.keyless();
            terms.scopes = keyless.map_err(|_| AdmissionRefusal::Malformed)?;
        }
        // A node that comes back must not keep the rights of its earlier membership.
        if is_first_use
            && self.view().rights_of(&joiner).is_some()
            && let Ok(key) = self.admin_key()
        {
            let granted = (terms.role, terms.scopes.clone());
            let rights = self.sign_rights(&key, joiner, granted, std::convert::identity);
            self.queue_record(Record::Rights(rights));
        }
        let subject = CertificateSubject {
            node: joiner,
            sealing_key,
            role: terms.role,
            scopes: terms.scopes,
        };
        self.certify(subject).ok_or(AdmissionRefusal::TicketUnknown)
    }

    fn certify(&self, subject: CertificateSubject) -> Option<Signed<Certificate>> {
        let key = self.admin_key().ok()?;
        Some(certify(subject, self.cluster(), &key, now()))
    }

    /// Renews this node's own certificate when it is due and the cluster's key is here.
    pub(crate) fn renew_own_if_due(&self) -> Result<(), ClusterFileError> {
        self.certify_self(now())
    }

    /// Renews this node's certificate at once, after it has become an administrator, by treating it as due. The new one
    /// has the wider rights, so the node installs the keys of all caches as soon as the log has it.
    pub(crate) fn force_own_renewal(&self) -> Result<(), ClusterFileError> {
        self.certify_self(UnixTime(u64::MAX))
    }

    /// Replaces this node's certificate if it is due for renewal at `due_at`, or allows less than the node's rights.
    /// The new one never allows less than the old: only signed rights take anything away.
    fn certify_self(&self, due_at: UnixTime) -> Result<(), ClusterFileError> {
        let (Some(old), Ok(key)) = (self.certificate(), self.admin_key()) else {
            return Ok(());
        };
        let old = old.value();
        let view = self.view();
        let rights = view.rights_of(&view.node);
        if due_at >= old.renew_after() || rights.is_some_and(|rights| rights.exceeds(old)) {
            let subject = rights.map_or_else(|| old.subject(), |rights| rights.widen(old));
            // The directory prefers the certificate that was issued last, so the time must increase.
            let issued_at = now().max(UnixTime(old.issued_at.0.saturating_add(1)));
            let next = certify(subject, self.cluster(), &key, issued_at);
            self.files.write_certificate(&next)?;
            self.set_certificate(next);
        }
        Ok(())
    }

    fn set_certificate(&self, certificate: Signed<Certificate>) {
        let mut view = self.view.write();
        let was_member = matches!(view.membership, LocalMembership::Member(_));
        Arc::make_mut(&mut view).membership = LocalMembership::Member(certificate);
        if was_member {
            self.renewed.notify_one();
        }
    }
}

/// Exposes the membership state to the transport's gate, which calls these methods during handshakes.
pub(crate) struct HandshakeGateBackend(pub(crate) Arc<MembershipState>);

impl GateBackend for HandshakeGateBackend {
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
    ) -> BoxFuture<'_, Result<Signed<Certificate>, AdmissionRefusal>> {
        let members = Arc::clone(&self.0);
        let redeemed = spawn_blocking(move || members.redeem_ticket(invite, joiner, sealing_key));
        Box::pin(async move { redeemed.await.unwrap_or(Err(AdmissionRefusal::Unavailable)) })
    }

    fn is_old_invite(&self, invite: NodeId) -> bool {
        let invites = self.0.invites.read();
        let is_known = invites.list().any(|known| known.key() == invite);
        is_known && !self.0.web_invites.read().contains(&invite)
    }

    fn renew(&self, subject: CertificateSubject) -> BoxFuture<'_, Option<Signed<Certificate>>> {
        Box::pin(std::future::ready(self.0.certify(subject)))
    }

    fn add_revocations(&self, revocations: Vec<Signed<Revocation>>) {
        for revocation in revocations {
            if self.0.add_revocation(&revocation) {
                self.0.queue_record(Record::Revoke(revocation));
            }
        }
    }

    fn adopt(&self, certificate: Signed<Certificate>) {
        let is_member = self.0.certificate().is_some();
        self.0.set_certificate(certificate.clone());
        // A joining node must not save it yet, since that file marks the membership as complete.
        if is_member {
            let members = Arc::clone(&self.0);
            spawn_blocking(move || members.save_certificate(&certificate));
        }
    }

    fn record_peer(&self, certificate: &Certificate) {
        let mut presented = self.0.presented.lock();
        if presented.len() >= PRESENTED_MAX && !presented.contains_key(&certificate.node) {
            presented.pop_first();
        }
        presented.insert(certificate.node, certificate.clone());
        drop(presented);
        let mut refusals = self.0.refusals.lock();
        refusals.retain(|(node, ..)| *node != certificate.node);
    }

    fn record_refusal(&self, remote: NodeId, refusal: &AdmissionRefusal, by: RefusingSide) {
        let mut refusals = self.0.refusals.lock();
        refusals.retain(|(node, ..)| *node != remote);
        if refusals.len() == REFUSALS_MAX {
            refusals.pop_front();
        }
        refusals.push_back((remote, refusal.clone(), by));
    }
}

fn certify(
    subject: CertificateSubject,
    cluster: ClusterId,
    key: &ClusterKey,
    at: UnixTime,
) -> Signed<Certificate> {
    let certificate = Certificate::new(cluster, subject, CertIssuer::Cluster, at, random());
    Signed::new(certificate, key)
}

/// Creates an open ticket, which any number of nodes can redeem at any member.
pub(crate) fn open_ticket(
    cluster_key: &ClusterKey,
    genesis: ClusterGenesis,
    terms: InviteTerms,
    addresses: Vec<NodeAddress>,
) -> Result<Ticket, TicketError> {
    let key = InviteKey::from_seed(random());
    let delegation = Delegation {
        version: attic_p2p::membership::VERSION,
        cluster: genesis.cluster_id(),
        key: key.id(),
        usage: DelegatedKeyUsage::Invite,
        role: terms.role,
        scopes: terms.scopes,
        serial: Delegation::serial_for_web(random()),
        not_after: terms.not_after,
    };
    let kind = TicketKind::Open(Box::new(Signed::new(delegation, cluster_key)));
    Ticket::new(genesis, addresses, key, kind)
}

/// Creates the credentials of a cluster's founder, which has all scopes and is a keeper.
pub(crate) fn founder(
    identity: &Identity,
    genesis: ClusterGenesis,
    key: ClusterKey,
) -> Credentials {
    let subject = CertificateSubject {
        node: identity.node_id(),
        sealing_key: OpeningKey::from_identity(identity).sealing_key(),
        role: Role::Keeper,
        scopes: Scopes::all(),
    };
    Credentials {
        certificate: certify(subject, genesis.cluster_id(), &key, now()),
        genesis,
        cluster_key: Some(key),
    }
}

pub(crate) fn now() -> UnixTime {
    UnixTime(unix_now())
}

/// The reason why a ticket or a revocation was not issued, or a cluster key was not accepted.
#[derive(Debug, Error)]
pub(crate) enum MemberAdminError {
    #[error("only an administrator of the cluster can do this")]
    NotAnIssuer,
    #[error("this is the key of another cluster")]
    OtherKey,
    #[error(transparent)]
    Invite(#[from] InviteError),
    #[error(transparent)]
    Ticket(#[from] TicketError),
    #[error(transparent)]
    File(#[from] ClusterFileError),
}

const PRESENTED_MAX: usize = 1024;
const REFUSALS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::data_dir::DataDir;

    fn node(seed: u8) -> NodeId {
        Identity::from_seed([seed; 32]).node_id()
    }

    /// The gate state of a member that holds the cluster key.
    fn founded() -> (tempfile::TempDir, HandshakeGateBackend, ClusterKey) {
        let dir = tempfile::tempdir().unwrap();
        let key = ClusterKey::from_seed([1; 32]);
        let genesis = key.create_genesis("office".parse().unwrap(), [2; 16]);
        let identity = Identity::from_seed([3; 32]);
        let credentials = founder(&identity, genesis, key.clone());
        let files = ClusterFiles::new(&DataDir::new(dir.path()));
        files.save_as_founder(&credentials).unwrap();
        let members = MembershipState::of_member(&identity, files, credentials).unwrap();
        (dir, HandshakeGateBackend(Arc::new(members)), key)
    }

    #[test]
    fn a_refusal_does_not_prove_revocation_and_clears_on_admission() {
        let (_dir, door, key) = founded();
        let members = &door.0;
        door.record_refusal(node(7), &AdmissionRefusal::Revoked, RefusingSide::Listener);
        door.record_refusal(node(8), &AdmissionRefusal::Revoked, RefusingSide::Listener);
        // Here the remote node is the revoked one.
        door.record_refusal(node(9), &AdmissionRefusal::Revoked, RefusingSide::Us);
        let mut wanted = [node(7), node(8)];
        wanted.sort();
        assert_eq!(members.revocation_reporters(), wanted);
        assert_eq!(members.own_revocation(), None);

        door.record_refusal(
            node(7),
            &AdmissionRefusal::NotJoined,
            RefusingSide::Listener,
        );
        let identity = Identity::from_seed([8; 32]);
        let other = founder(&identity, members.genesis(), key.clone());
        door.record_peer(other.certificate.value());
        assert_eq!(members.revocation_reporters(), []);

        let own = Revocation::new(
            members.cluster(),
            RevocationSubject::Node(node(3)),
            UnixTime(5),
        );
        door.add_revocations(vec![Signed::new(own.clone(), &key)]);
        assert_eq!(members.own_revocation(), Some(own));
    }

    #[test]
    fn stored_refusals_are_bounded() {
        let (_dir, door, _) = founded();
        for seed in 10..200 {
            door.record_refusal(
                node(seed),
                &AdmissionRefusal::Revoked,
                RefusingSide::Listener,
            );
        }
        assert_eq!(door.0.revocation_reporters().len(), REFUSALS_MAX);
    }

    #[test]
    fn tickets_redeemed_by_a_revoked_node_are_withdrawn() {
        let (_dir, door, _) = founded();
        let members = &door.0;
        let ticket = |uses| {
            let terms = InviteTerms {
                role: Role::Member,
                scopes: attic_p2p::membership::scopes::Scopes::read_all(),
                not_after: now().plus(Duration::from_hours(1)),
            };
            let ticket = members.issue_ticket(terms, Some(uses), Vec::new()).unwrap();
            ticket.key().id()
        };
        let shared = ticket(3);
        let other = ticket(3);
        let used = ticket(1);
        let key = OpeningKey::from_identity(&Identity::from_seed([8; 32])).sealing_key();
        for (invite, joiner) in [(shared, 7), (shared, 8), (other, 8), (used, 7)] {
            members.redeem_ticket(invite, node(joiner), key).unwrap();
        }
        members.add_revocation(
            &members
                .sign_revocation(RevocationSubject::Node(node(7)))
                .unwrap(),
        );
        assert_eq!(members.withdraw_tickets_of_revoked().unwrap(), 1);
        assert_eq!(members.withdraw_tickets_of_revoked().unwrap(), 0);
        let refused = members.redeem_ticket(shared, node(9), key);
        assert_eq!(refused.unwrap_err(), AdmissionRefusal::TicketUnknown);
        members.redeem_ticket(other, node(9), key).unwrap();
        assert_eq!(members.files.invites().unwrap().list().count(), 2);
    }
}
