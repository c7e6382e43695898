//! Admission and refusal between two nodes.

use std::sync::{Arc, Mutex, MutexGuard};

use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::address::NodeAddress;
use attic_p2p::membership::certificate::{
    CertIssuer, Certificate, CertificateSubject, DelegatedKeyUsage, Delegation,
};
use attic_p2p::membership::gate::{
    GateBackend, GateView, LocalMembership, MemberGate, RENEWAL_GRACE, RefusingSide, check_renewal,
    check_renewed,
};
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::hello::{
    AdmissionRefusal, AdmittedReply, Credential, Hello, HelloReply, JoinCredential,
};
use attic_p2p::membership::invite::{Invite, InviteKey, InviteTable, InviteTerms};
use attic_p2p::membership::newcomer::NewcomerGate;
use attic_p2p::membership::revocation::{Revocation, RevocationSet, RevocationSubject};
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::{OpeningKey, SealingKey};
use attic_p2p::membership::ticket::{Ticket, TicketKind};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::membership::{Role, VERSION};
use attic_p2p::signed::Signed;
use attic_p2p::transport::gate::{AdmissionGate, GateResponse};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};

const NOW: UnixTime = UnixTime(1_800_000_000);
const DAY: u64 = 86_400;

const ISSUER: u8 = 1;
const MEMBER: u8 = 2;
const NEWCOMER: u8 = 3;

/// An in-memory node whose operations complete immediately.
struct NodeState {
    now: UnixTime,
    view: GateView,
    invites: InviteTable,
    disk_full: bool,
    met: Vec<Certificate>,
    refusals: Vec<AdmissionRefusal>,
    refused_by: Vec<RefusingSide>,
}

#[derive(Clone)]
struct SharedNode(Arc<Mutex<NodeState>>);

impl GateBackend for SharedNode {
    fn now(&self) -> UnixTime {
        self.lock().now
    }

    fn view(&self) -> Arc<GateView> {
        Arc::new(self.lock().view.clone())
    }

    fn redeem(
        &self,
        invite: NodeId,
        joiner: NodeId,
        sealing_key: SealingKey,
    ) -> BoxFuture<'_, Result<Signed<Certificate>, AdmissionRefusal>> {
        if self.lock().disk_full {
            return ready(Err(AdmissionRefusal::Unavailable)).boxed();
        }
        let now = self.now();
        let terms = self.lock().invites.redeem(invite, joiner, now).cloned();
        let certificate = terms.map(|terms| {
            let holder = CertificateSubject {
                node: joiner,
                sealing_key,
                role: terms.role,
                scopes: terms.scopes,
            };
            by_cluster(holder, self.now())
        });
        ready(certificate).boxed()
    }

    fn renew(&self, holder: CertificateSubject) -> BoxFuture<'_, Option<Signed<Certificate>>> {
        let able = !self.lock().disk_full;
        ready(able.then(|| by_cluster(holder, self.now()))).boxed()
    }

    fn add_revocations(&self, revocations: Vec<Signed<Revocation>>) {
        let view = &mut self.lock().view;
        for revocation in revocations {
            view.revocations.insert(revocation, &genesis()).unwrap();
        }
    }

    fn adopt(&self, certificate: Signed<Certificate>) {
        self.lock().view.membership = LocalMembership::Member(certificate);
    }

    fn record_peer(&self, certificate: &Certificate) {
        self.lock().met.push(certificate.clone());
    }

    fn record_refusal(&self, _: NodeId, refusal: &AdmissionRefusal, by: RefusingSide) {
        self.lock().refusals.push(refusal.clone());
        self.lock().refused_by.push(by);
    }
}

impl SharedNode {
    fn new(number: u8, membership: LocalMembership) -> SharedNode {
        let view = GateView {
            node: node(number),
            sealing_key: sealing_key(number),
            genesis: genesis(),
            membership,
            revocations: RevocationSet::default(),
            is_issuer: number == ISSUER,
            issuers: Vec::new(),
            rights: Default::default(),
            departed: Default::default(),
            forgotten: Default::default(),
            tickets: Default::default(),
            outdated: Default::default(),
            has_team_marks: false,
        };
        SharedNode(Arc::new(Mutex::new(NodeState {
            now: NOW,
            view,
            invites: InviteTable::default(),
            disk_full: false,
            met: Vec::new(),
            refusals: Vec::new(),
            refused_by: Vec::new(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, NodeState> {
        self.0.lock().unwrap()
    }

    fn member(number: u8) -> SharedNode {
        let certificate = by_cluster(certificate_subject(number), NOW);
        SharedNode::new(number, LocalMembership::Member(certificate))
    }

    fn newcomer(number: u8) -> SharedNode {
        SharedNode::new(number, LocalMembership::Joining(invite_key()))
    }

    /// An issuer that handed out a ticket with [`invite_key`].
    fn issuer(uses: u32) -> SharedNode {
        let issuer = SharedNode::member(ISSUER);
        let terms = InviteTerms {
            role: Role::Member,
            scopes: Scopes::read_all(),
            not_after: UnixTime(NOW.0 + DAY),
        };
        let invite = Invite::new(invite_key().id(), terms, uses).unwrap();
        issuer.lock().invites.add(invite, NOW).unwrap();
        issuer
    }

    fn certificate(&self) -> Option<Certificate> {
        match &self.lock().view.membership {
            LocalMembership::Member(certificate) => Some(certificate.value().clone()),
            LocalMembership::Joining(_) => None,
        }
    }

    fn knows(&self, subject: RevocationSubject) -> bool {
        self.view().revocations.get(subject).is_some()
    }

    fn at(self, now: UnixTime) -> SharedNode {
        self.lock().now = now;
        self
    }
}

fn cluster_key() -> ClusterKey {
    ClusterKey::from_seed([100; 32])
}

fn genesis() -> ClusterGenesis {
    cluster_key().create_genesis("office".parse().unwrap(), [0; 16])
}

fn invite_key() -> InviteKey {
    InviteKey::from_seed([101; 32])
}

fn node(number: u8) -> NodeId {
    Identity::from_seed([number; 32]).node_id()
}

fn sealing_key(number: u8) -> SealingKey {
    OpeningKey::from_identity(&Identity::from_seed([number; 32])).sealing_key()
}

fn certificate_subject(number: u8) -> CertificateSubject {
    CertificateSubject {
        node: node(number),
        sealing_key: sealing_key(number),
        role: Role::Member,
        scopes: Scopes::all(),
    }
}

fn by_cluster(holder: CertificateSubject, now: UnixTime) -> Signed<Certificate> {
    let cluster = genesis().cluster_id();
    let certificate = Certificate::new(cluster, holder, CertIssuer::Cluster, now, [0; 16]);
    Signed::new(certificate, &cluster_key())
}

fn revocation(subject: RevocationSubject) -> Signed<Revocation> {
    let revocation = Revocation::new(genesis().cluster_id(), subject, NOW);
    Signed::new(revocation, &cluster_key())
}

/// The certificate that a node issues to itself with an open ticket.
fn by_ticket(number: u8) -> Signed<Certificate> {
    let delegation = Delegation {
        version: VERSION,
        cluster: genesis().cluster_id(),
        key: invite_key().id(),
        usage: DelegatedKeyUsage::Invite,
        role: Role::Member,
        scopes: Scopes::read_all(),
        serial: [0; 16],
        not_after: UnixTime(NOW.0 + DAY),
    };
    let kind = TicketKind::Open(Box::new(Signed::new(delegation, &cluster_key())));
    let ticket = Ticket::new(genesis(), Vec::new(), invite_key(), kind).unwrap();
    let certificate = ticket.certify(node(number), sealing_key(number), NOW, [0; 16]);
    certificate.unwrap()
}

fn with_open_ticket(number: u8) -> SharedNode {
    SharedNode::new(number, LocalMembership::Member(by_ticket(number)))
}

fn gate_response(listener: &SharedNode, remote: NodeId, hello: &[u8]) -> GateResponse {
    let gate = MemberGate::new(listener.clone());
    gate.respond(remote, hello)
        .now_or_never()
        .expect("nodes in memory never wait")
}

/// Runs the upgrade on both sides. Returns the dialer's error.
fn handshake(dialer: &SharedNode, listener: &SharedNode) -> Result<(), AdmissionRefusal> {
    let from = dialer.view().node;
    let to = listener.view().node;
    let gate = MemberGate::new(dialer.clone());
    let response = gate_response(listener, from, &gate.hello(to));
    let Err(refusal) = gate.accept(to, &response.reply) else {
        assert!(response.admit, "both sides agree");
        return Ok(());
    };
    let reported = dialer.lock().refusals.pop().unwrap();
    assert_eq!(refusal.to_string(), reported.to_string());
    Err(reported)
}

/// The message as 0.3.0 to 0.9.0 send it.
fn marked(mut message: Vec<u8>) -> Vec<u8> {
    message.extend(b"jobs/1");
    message
}

/// The response of `listener` to this hello from `remote`.
fn reply_of(listener: &SharedNode, remote: u8, hello: &Hello) -> Result<(), AdmissionRefusal> {
    let response = gate_response(listener, node(remote), &marked(hello.encode()));
    let reply = HelloReply::decode(&response.reply).unwrap();
    assert_eq!(response.admit, matches!(reply, HelloReply::Admitted(_)));
    match reply {
        HelloReply::Admitted(_) => Ok(()),
        HelloReply::Refused(refusal) => Err(refusal),
    }
}

fn hello_with_certificate(certificate: Signed<Certificate>) -> Hello {
    Hello {
        credential: Credential::Member(certificate),
        revocations_digest: [0; 32],
    }
}

fn hello_with_proof(key: &InviteKey, joiner: u8, listener: u8) -> Hello {
    let cluster = genesis().cluster_id();
    let from = node(joiner);
    let to = node(listener);
    let join = JoinCredential::new(key, cluster, from, to, sealing_key(joiner));
    Hello {
        credential: Credential::Join(join),
        revocations_digest: [0; 32],
    }
}

#[test]
fn members_let_each_other_in() {
    let outcome = handshake(&SharedNode::member(MEMBER), &SharedNode::member(NEWCOMER));
    assert_eq!(outcome, Ok(()));
}

#[test]
fn a_counted_ticket_makes_a_member_who_then_is_let_in_everywhere() {
    let issuer = SharedNode::issuer(1);
    let newcomer = SharedNode::newcomer(NEWCOMER);
    assert_eq!(handshake(&newcomer, &issuer), Ok(()));
    let certificate = newcomer.certificate().unwrap();
    assert_eq!(certificate.node, node(NEWCOMER));
    assert_eq!(certificate.scopes, Scopes::read_all());
    assert_eq!(handshake(&newcomer, &SharedNode::member(MEMBER)), Ok(()));
}

#[test]
fn a_newcomer_swaps_roles_only_with_a_member() {
    let own = by_cluster(certificate_subject(MEMBER), NOW);
    let by_other_key = Signed::new(own.value().clone(), &ClusterKey::from_seed([7; 32]));
    let hellos = [
        (hello_with_certificate(own), true),
        (hello_with_certificate(by_other_key), false),
        (
            hello_with_certificate(by_cluster(certificate_subject(ISSUER), NOW)),
            false,
        ),
        (hello_with_proof(&invite_key(), MEMBER, NEWCOMER), false),
    ];
    let member = MemberGate::new(SharedNode::member(MEMBER));
    for newcomer in [SharedNode::newcomer(NEWCOMER), with_open_ticket(NEWCOMER)] {
        let gate = NewcomerGate::new(newcomer);
        for (hello, swaps) in &hellos {
            let response = gate
                .respond(node(MEMBER), &hello.encode())
                .now_or_never()
                .unwrap();
            assert_eq!(response.admit, *swaps, "{hello:?}");
            assert_eq!(member.is_from_newcomer(&response.reply), *swaps);
            assert!(!gate.is_from_newcomer(&response.reply));
        }
    }
}

#[test]
fn used_up_ticket_is_refused() {
    let issuer = SharedNode::issuer(1);
    assert_eq!(handshake(&SharedNode::newcomer(NEWCOMER), &issuer), Ok(()));
    let second = handshake(&SharedNode::newcomer(NEWCOMER + 1), &issuer);
    assert_eq!(second, Err(AdmissionRefusal::TicketUsedUp));
}

#[test]
fn a_lost_reply_is_sent_again() {
    let issuer = SharedNode::issuer(1);
    let newcomer = SharedNode::newcomer(NEWCOMER);
    let hello = MemberGate::new(newcomer.clone()).hello(node(ISSUER));
    assert!(gate_response(&issuer, node(NEWCOMER), &hello).admit);
    assert_eq!(handshake(&newcomer, &issuer), Ok(()));
}

#[test]
fn an_expired_ticket_is_named() {
    let late = UnixTime(NOW.0 + DAY + 1);
    let not_after = UnixTime(NOW.0 + DAY);
    let outcome = handshake(
        &SharedNode::newcomer(NEWCOMER),
        &SharedNode::issuer(1).at(late),
    );
    assert_eq!(outcome, Err(AdmissionRefusal::TicketExpired { not_after }));
}

#[test]
fn an_unknown_ticket_is_named() {
    let outcome = handshake(&SharedNode::newcomer(NEWCOMER), &SharedNode::member(ISSUER));
    assert_eq!(outcome, Err(AdmissionRefusal::TicketUnknown));
}

#[test]
fn an_issuer_that_cannot_write_promises_nothing() {
    let issuer = SharedNode::issuer(1);
    issuer.lock().disk_full = true;
    let newcomer = SharedNode::newcomer(NEWCOMER);
    assert_eq!(
        handshake(&newcomer, &issuer),
        Err(AdmissionRefusal::Unavailable)
    );
    assert_eq!(newcomer.certificate(), None);
}

#[test]
fn a_member_sends_a_counted_ticket_to_the_issuers() {
    let member = SharedNode::member(MEMBER);
    let issuer = NodeAddress::new("/ip4/192.0.2.1/tcp/4001", node(ISSUER)).unwrap();
    member.lock().view.issuers = vec![issuer.clone(); 9];
    let outcome = handshake(&SharedNode::newcomer(NEWCOMER), &member);
    let issuers = vec![issuer; AdmissionRefusal::ISSUERS_MAX];
    assert_eq!(outcome, Err(AdmissionRefusal::NotAnIssuer { issuers }));
}

#[test]
fn an_open_ticket_is_valid_at_every_member() {
    let newcomer = with_open_ticket(NEWCOMER);
    assert_eq!(handshake(&newcomer, &SharedNode::member(MEMBER)), Ok(()));
    assert_eq!(handshake(&SharedNode::member(MEMBER), &newcomer), Ok(()));
}

#[test]
fn joining_node_admits_no_peers() {
    let outcome = handshake(&SharedNode::member(MEMBER), &SharedNode::newcomer(NEWCOMER));
    assert_eq!(outcome, Err(AdmissionRefusal::NotJoined));
}

#[test]
fn borrowed_and_self_signed_certificates_are_refused() {
    let member = SharedNode::member(MEMBER);
    let own_word = by_cluster(certificate_subject(NEWCOMER), NOW)
        .value()
        .clone();
    let own_word = Signed::new(own_word, &Identity::from_seed([NEWCOMER; 32]));
    for wrong in [by_cluster(certificate_subject(ISSUER), NOW), own_word] {
        let outcome = reply_of(&member, NEWCOMER, &hello_with_certificate(wrong));
        assert_eq!(outcome, Err(AdmissionRefusal::NotAMember));
    }
}

#[test]
fn members_of_another_cluster_are_named() {
    let key = ClusterKey::from_seed([99; 32]);
    let foreign = key.create_genesis("office".parse().unwrap(), [0; 16]);
    let id = foreign.cluster_id();
    let certificate = Certificate::new(
        id,
        certificate_subject(NEWCOMER),
        CertIssuer::Cluster,
        NOW,
        [0; 16],
    );
    let certificate = Signed::new(certificate, &key);
    let member = SharedNode::member(MEMBER);
    let outcome = reply_of(
        &member,
        NEWCOMER,
        &hello_with_certificate(certificate.clone()),
    );
    assert_eq!(outcome, Err(AdmissionRefusal::OtherCluster));
    // The refusal applies in both directions.
    let stranger = SharedNode::new(NEWCOMER, LocalMembership::Member(certificate));
    stranger.lock().view.genesis = foreign;
    assert_eq!(
        handshake(&stranger, &member),
        Err(AdmissionRefusal::OtherCluster)
    );
    assert_eq!(
        handshake(&member, &stranger),
        Err(AdmissionRefusal::OtherCluster)
    );
}

#[test]
fn a_ticket_of_another_cluster_is_named() {
    let newcomer = SharedNode::newcomer(NEWCOMER);
    let foreign =
        ClusterKey::from_seed([99; 32]).create_genesis("office".parse().unwrap(), [0; 16]);
    newcomer.lock().view.genesis = foreign;
    let outcome = handshake(&newcomer, &SharedNode::issuer(1));
    assert_eq!(outcome, Err(AdmissionRefusal::OtherCluster));
}

#[test]
fn a_proof_is_valid_only_for_its_two_ends() {
    let issuer = SharedNode::issuer(5);
    let good = hello_with_proof(&invite_key(), NEWCOMER, ISSUER);
    assert_eq!(reply_of(&issuer, NEWCOMER, &good), Ok(()));
    // Replayed by an eavesdropper, or forwarded by its recipient.
    let replayed = reply_of(&issuer, MEMBER, &good);
    assert_eq!(replayed, Err(AdmissionRefusal::BadProof));
    let sent_on = reply_of(
        &issuer,
        NEWCOMER,
        &hello_with_proof(&invite_key(), NEWCOMER, MEMBER),
    );
    assert_eq!(sent_on, Err(AdmissionRefusal::BadProof));
    // Under the name of a ticket whose key is not known.
    let mut forged = hello_with_proof(&InviteKey::from_seed([98; 32]), NEWCOMER, ISSUER);
    if let Credential::Join(join) = &mut forged.credential {
        join.invite = invite_key().id();
    }
    assert_eq!(
        reply_of(&issuer, NEWCOMER, &forged),
        Err(AdmissionRefusal::BadProof)
    );
}

#[test]
fn the_revoked_stay_out_on_both_sides() {
    let member = SharedNode::member(MEMBER);
    let revoked = SharedNode::member(NEWCOMER);
    member.add_revocations(vec![revocation(RevocationSubject::Node(node(NEWCOMER)))]);
    assert_eq!(handshake(&revoked, &member), Err(AdmissionRefusal::Revoked));
    assert_eq!(handshake(&member, &revoked), Err(AdmissionRefusal::Revoked));
    assert_eq!(revoked.lock().refused_by, [RefusingSide::Listener]);
    assert_eq!(member.lock().refused_by, [RefusingSide::Us]);
}

/// A refused node accepts its revocation only with a valid proof.
#[test]
fn revoked_node_receives_the_proof() {
    let subject = RevocationSubject::Node(node(NEWCOMER));
    let member = SharedNode::member(MEMBER);
    member.add_revocations(vec![revocation(subject)]);
    let revoked = SharedNode::member(NEWCOMER);
    assert_eq!(handshake(&revoked, &member), Err(AdmissionRefusal::Revoked));
    assert!(revoked.knows(subject));
    let joining = SharedNode::newcomer(NEWCOMER);
    assert_eq!(handshake(&joining, &member), Err(AdmissionRefusal::Revoked));
    assert!(joining.knows(subject));

    let lied_to = SharedNode::member(NEWCOMER);
    let gate = MemberGate::new(lied_to.clone());
    let of_cluster = Revocation::new(genesis().cluster_id(), subject, NOW);
    let forged = Signed::new(of_cluster, &InviteKey::from_seed([98; 32]));
    for reply in [
        HelloReply::Refused(AdmissionRefusal::Revoked).encode(),
        HelloReply::encode_revoked(&forged),
    ] {
        assert!(gate.accept(node(MEMBER), &reply).is_err());
        assert!(!lied_to.knows(subject));
    }
    assert_eq!(lied_to.lock().refused_by, [RefusingSide::Listener; 2]);
}

#[test]
fn a_revoked_node_does_not_come_back_with_a_ticket() {
    let issuer = SharedNode::issuer(5);
    issuer.add_revocations(vec![revocation(RevocationSubject::Node(node(NEWCOMER)))]);
    let outcome = handshake(&SharedNode::newcomer(NEWCOMER), &issuer);
    assert_eq!(outcome, Err(AdmissionRefusal::Revoked));
}

#[test]
fn revoked_ticket_blocks_joiners_and_its_members() {
    let revoked = vec![revocation(RevocationSubject::Invite(invite_key().id()))];
    let issuer = SharedNode::issuer(5);
    issuer.add_revocations(revoked.clone());
    let outcome = handshake(&SharedNode::newcomer(NEWCOMER), &issuer);
    assert_eq!(outcome, Err(AdmissionRefusal::TicketRevoked));
    let outcome = handshake(&with_open_ticket(NEWCOMER), &issuer);
    assert_eq!(outcome, Err(AdmissionRefusal::Revoked));
}

#[test]
fn revocations_travel_with_the_reply() {
    let member = SharedNode::member(MEMBER);
    let subject = RevocationSubject::Node(node(9));
    member.add_revocations(vec![revocation(subject)]);
    let dialer = SharedNode::member(NEWCOMER);
    assert_eq!(handshake(&dialer, &member), Ok(()));
    assert!(dialer.knows(subject));
    // A dialer that has all revocations is sent no more.
    let hello = MemberGate::new(dialer).hello(node(MEMBER));
    let reply = gate_response(&member, node(NEWCOMER), &hello).reply;
    let HelloReply::Admitted(admission) = HelloReply::decode(&reply).unwrap() else {
        panic!("members are admitted");
    };
    assert_eq!(admission.revocations, []);
}

#[test]
fn members_go_on_without_an_issuer_unless_they_have_left() {
    let not_after = UnixTime(NOW.0 + 30 * DAY);
    let late = UnixTime(NOW.0 + 400 * DAY);
    let [laptop, member] = [NEWCOMER, MEMBER].map(|number| SharedNode::member(number).at(late));
    assert_eq!(handshake(&laptop, &member), Ok(()));
    member.lock().view.departed.insert(node(NEWCOMER));
    assert_eq!(
        handshake(&laptop, &member),
        Err(AdmissionRefusal::Expired { not_after })
    );
    assert_eq!(
        handshake(&member, &laptop),
        Err(AdmissionRefusal::Expired { not_after })
    );
    assert_eq!(handshake(&laptop, &SharedNode::issuer(1).at(late)), Ok(()));
    assert_eq!(laptop.certificate().unwrap().issued_at, late);
}

#[test]
fn wider_rights_widen_the_certificate_and_narrower_ones_leave_it() {
    let member = SharedNode::member(MEMBER);
    let issuer = SharedNode::issuer(1).at(UnixTime(NOW.0 + 1));
    for (role, scopes) in [
        (Role::Keeper, Scopes::all()),
        (Role::Member, Scopes::default()),
    ] {
        let rights =
            MemberRights::after(None, (genesis().cluster_id(), node(MEMBER)), role, scopes);
        issuer
            .lock()
            .view
            .rights
            .insert(node(MEMBER), Signed::new(rights, &cluster_key()));
        assert_eq!(handshake(&member, &issuer), Ok(()));
        let certificate = member.certificate().unwrap();
        assert_eq!(
            (certificate.role, certificate.scopes),
            (Role::Keeper, Scopes::all())
        );
    }
}

#[test]
fn an_expired_open_ticket_is_refused_by_members_and_renewed_by_issuers() {
    let not_after = UnixTime(NOW.0 + DAY);
    let late = UnixTime(not_after.0 + 60 * DAY);
    let laptop = with_open_ticket(NEWCOMER).at(late);
    let fresh = |number| {
        let certificate = by_cluster(certificate_subject(number), late);
        SharedNode::new(number, LocalMembership::Member(certificate)).at(late)
    };
    let member = fresh(MEMBER);
    let issuer = fresh(ISSUER);
    assert_eq!(
        handshake(&laptop, &member),
        Err(AdmissionRefusal::Expired { not_after })
    );
    assert_eq!(
        handshake(&member, &laptop),
        Err(AdmissionRefusal::Expired { not_after })
    );
    // An issuer that cannot make one refuses too.
    issuer.lock().disk_full = true;
    assert_eq!(
        handshake(&laptop, &issuer),
        Err(AdmissionRefusal::Expired { not_after })
    );
    issuer.lock().disk_full = false;
    // The issuer that dials connects, so that it can be asked.
    assert_eq!(handshake(&issuer, &laptop), Ok(()));
    assert_eq!(laptop.certificate().unwrap().issued_at, NOW);
    assert_eq!(handshake(&laptop, &issuer), Ok(()));
    assert_eq!(laptop.certificate().unwrap().issued_at, late);
    assert_eq!(
        laptop.certificate().unwrap().subject(),
        by_ticket(NEWCOMER).value().subject()
    );
    assert_eq!(handshake(&laptop, &member), Ok(()));
}

#[test]
fn renewal_is_refused_after_the_grace_period() {
    let not_after = UnixTime(NOW.0 + DAY);
    let late = UnixTime(not_after.plus(RENEWAL_GRACE).0 + 1);
    let issuer = SharedNode::issuer(1).at(late);
    let laptop = with_open_ticket(NEWCOMER).at(late);
    assert_eq!(
        handshake(&laptop, &issuer),
        Err(AdmissionRefusal::Expired { not_after })
    );
    issuer.adopt(by_cluster(certificate_subject(ISSUER), late));
    assert_eq!(
        handshake(&issuer, &laptop),
        Err(AdmissionRefusal::Expired { not_after })
    );
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_and_not_before() {
    for (day, renewed) in [(19, false), (20, true), (30, true)] {
        let now = UnixTime(NOW.0 + day * DAY);
        let member = SharedNode::member(MEMBER).at(now);
        assert_eq!(handshake(&member, &SharedNode::issuer(1).at(now)), Ok(()));
        let issued_at = member.certificate().unwrap().issued_at;
        assert_eq!(issued_at == now, renewed, "day {day}");
    }
}

#[test]
fn an_issuer_that_cannot_renew_still_lets_a_valid_member_in() {
    let now = UnixTime(NOW.0 + 25 * DAY);
    let issuer = SharedNode::issuer(1).at(now);
    issuer.lock().disk_full = true;
    let member = SharedNode::member(MEMBER).at(now);
    assert_eq!(handshake(&member, &issuer), Ok(()));
    assert_eq!(member.certificate().unwrap().issued_at, NOW);
}

/// A member that is connected for so long that it never dials asks for its next certificate.
#[test]
fn a_connected_member_is_renewed_by_the_rules_of_the_gate() {
    let due = UnixTime(NOW.0 + 20 * DAY);
    let view = |handle: &SharedNode| handle.lock().view.clone();
    let issuer = view(&SharedNode::issuer(1));
    let certificate = by_cluster(certificate_subject(MEMBER), NOW);
    let renew_with = |view, now, remote| check_renewal(view, now, node(remote), &certificate);
    let renewed = Ok(Some(certificate_subject(MEMBER)));
    let expired = UnixTime(NOW.0 + 31 * DAY);
    assert_eq!(renew_with(&issuer, due, MEMBER), renewed);
    assert_eq!(renew_with(&issuer, expired, MEMBER), renewed);
    assert_eq!(renew_with(&issuer, NOW, MEMBER), Ok(None));
    let member = view(&SharedNode::member(NEWCOMER));
    assert_eq!(renew_with(&member, due, MEMBER), Ok(None));
    assert_eq!(
        renew_with(&issuer, due, NEWCOMER),
        Err(AdmissionRefusal::NotAMember)
    );
    let mut revoking = issuer.clone();
    let revocation = revocation(RevocationSubject::Node(node(MEMBER)));
    revoking.revocations.insert(revocation, &genesis()).unwrap();
    assert_eq!(
        renew_with(&revoking, due, MEMBER),
        Err(AdmissionRefusal::Revoked)
    );
}

#[test]
fn a_member_adopts_only_a_renewal_of_an_issuer_for_its_own_keys() {
    let view = SharedNode::member(NEWCOMER).view();
    let good = by_cluster(certificate_subject(NEWCOMER), NOW);
    assert_eq!(check_renewed(&view, NOW, &good), Ok(good.value()));
    for (what, offered) in [
        ("made with an open ticket", by_ticket(NEWCOMER)),
        (
            "of another node",
            by_cluster(certificate_subject(MEMBER), NOW),
        ),
        (
            "expired",
            by_cluster(certificate_subject(NEWCOMER), UnixTime(0)),
        ),
    ] {
        assert!(check_renewed(&view, NOW, &offered).is_err(), "{what}");
    }
}

/// Peers can see when each other's certificates expire.
#[test]
fn both_ends_receive_the_latest_certificates() {
    let due = UnixTime(NOW.0 + 20 * DAY);
    let member = SharedNode::member(MEMBER).at(due);
    let issuer = SharedNode::issuer(1).at(due);
    handshake(&member, &issuer).unwrap();
    let met = |handle: &SharedNode| handle.lock().met.clone();
    assert_eq!(met(&issuer), [member.certificate().unwrap()]);
    assert_eq!(met(&member), [issuer.certificate().unwrap()]);
}

/// Whether a dialer accepts an admission from [`MEMBER`].
fn accepts(
    dialer: &SharedNode,
    granted: Option<Signed<Certificate>>,
    revocations: Vec<Signed<Revocation>>,
) -> bool {
    let admission = AdmittedReply {
        certificate: by_cluster(certificate_subject(MEMBER), NOW),
        granted,
        revocations,
    };
    let reply = marked(HelloReply::Admitted(Box::new(admission)).encode());
    let gate = MemberGate::new(dialer.clone());
    gate.accept(node(MEMBER), &reply).is_ok()
}

#[test]
fn invalid_granted_certificates_are_refused() {
    let other_keys = CertificateSubject {
        sealing_key: sealing_key(MEMBER),
        ..certificate_subject(NEWCOMER)
    };
    for (what, granted) in [
        ("made with a stranger's open ticket", by_ticket(NEWCOMER)),
        ("with another's sealing key", by_cluster(other_keys, NOW)),
        (
            "of another node",
            by_cluster(certificate_subject(MEMBER), NOW),
        ),
        (
            "expired",
            by_cluster(certificate_subject(NEWCOMER), UnixTime(0)),
        ),
    ] {
        let dialer = SharedNode::member(NEWCOMER);
        assert!(!accepts(&dialer, Some(granted), Vec::new()), "{what}");
        assert_eq!(
            dialer.certificate().unwrap().subject(),
            certificate_subject(NEWCOMER)
        );
    }
    let good = by_cluster(certificate_subject(NEWCOMER), NOW);
    assert!(accepts(
        &SharedNode::member(NEWCOMER),
        Some(good),
        Vec::new()
    ));
}

#[test]
fn a_newcomer_wants_a_certificate_for_its_ticket() {
    assert!(!accepts(&SharedNode::newcomer(NEWCOMER), None, Vec::new()));
}

#[test]
fn forged_revocations_end_the_connection_and_are_not_stored() {
    let subject = RevocationSubject::Node(node(9));
    let forged = revocation(subject).value().clone();
    let forged = Signed::new(forged, &Identity::from_seed([MEMBER; 32]));
    let dialer = SharedNode::member(NEWCOMER);
    assert!(!accepts(&dialer, None, vec![forged]));
    assert!(!dialer.knows(subject));
}

#[test]
fn a_peer_is_refused_if_its_marks_or_its_heartbeat_show_an_outdated_program() {
    let certificate = by_cluster(certificate_subject(NEWCOMER), NOW);
    let hello = hello_with_certificate(certificate.clone()).encode();
    let reply = HelloReply::Admitted(Box::new(AdmittedReply {
        certificate,
        granted: None,
        revocations: Vec::new(),
    }));
    for (marks, has_outdated_heartbeat, is_admitted) in [
        ("", false, false),
        ("", true, false),
        ("jobs/1", false, true),
        ("jobs/1", true, false),
        ("jobs/1 and notes", true, false),
        ("jobs/1base/1", false, true),
        ("jobs/1base/1", true, true),
    ] {
        let member = SharedNode::member(MEMBER);
        if has_outdated_heartbeat {
            member.lock().view.outdated.insert(node(NEWCOMER));
        }
        let row = format!("{marks:?}, {has_outdated_heartbeat}");
        let hello = [&hello[..], marks.as_bytes()].concat();
        let response = gate_response(&member, node(NEWCOMER), &hello);
        assert_eq!(response.admit, is_admitted, "{row}");

        let reply = [&reply.encode()[..], marks.as_bytes()].concat();
        let accepted = MemberGate::new(member.clone()).accept(node(NEWCOMER), &reply);
        assert_eq!(accepted.is_ok(), is_admitted, "{row}");
        let expected = (!is_admitted).then_some(AdmissionRefusal::Outdated);
        assert_eq!(member.lock().refusals.pop(), expected, "{row}");
    }
}

#[test]
fn a_cluster_with_a_team_cache_admits_no_program_before_0_11() {
    let member = SharedNode::member(MEMBER);
    member.lock().view.has_team_marks = true;
    let hello = hello_with_certificate(by_cluster(certificate_subject(NEWCOMER), NOW)).encode();
    let of_0_10 = [&hello[..], b"jobs/1base/1"].concat();
    assert!(!gate_response(&member, node(NEWCOMER), &of_0_10).admit);
    assert_eq!(handshake(&SharedNode::member(NEWCOMER), &member), Ok(()));
}

#[test]
fn an_upgraded_member_is_admitted_despite_its_last_heartbeat() {
    let member = SharedNode::member(MEMBER);
    member.lock().view.outdated.insert(node(NEWCOMER));
    let upgraded = SharedNode::member(NEWCOMER);
    assert_eq!(handshake(&upgraded, &member), Ok(()));
    assert_eq!(handshake(&member, &upgraded), Ok(()));
}

#[test]
fn an_outdated_newcomer_gets_a_refusal_that_it_can_decode_and_uses_up_no_ticket() {
    let issuer = SharedNode::issuer(1);
    let hello = hello_with_proof(&invite_key(), NEWCOMER, ISSUER).encode();
    let response = gate_response(&issuer, node(NEWCOMER), &hello);
    let too_new = AdmissionRefusal::VersionTooNew { known: VERSION };
    assert_eq!(
        HelloReply::decode(&response.reply),
        Ok(HelloReply::Refused(too_new))
    );
    assert_eq!(handshake(&SharedNode::newcomer(MEMBER), &issuer), Ok(()));
}

#[test]
fn garbage_and_newer_versions_get_a_reply() {
    let member = SharedNode::member(MEMBER);
    let too_new = AdmissionRefusal::VersionTooNew { known: VERSION };
    let mut longest = vec![0; 64 * 1024];
    longest[0] = VERSION;
    for (hello, expected) in [
        (&b""[..], AdmissionRefusal::Malformed),
        (b"\x01", AdmissionRefusal::Malformed),
        (b"GET / HTTP/1.1", too_new.clone()),
        (b"\x02", too_new),
        (&longest, AdmissionRefusal::Malformed),
    ] {
        let response = gate_response(&member, node(NEWCOMER), hello);
        assert_eq!(
            HelloReply::decode(&response.reply),
            Ok(HelloReply::Refused(expected))
        );
        assert!(!response.admit);
    }
}

#[test]
fn through_a_public_url_an_old_open_ticket_admits_only_those_that_have_joined_with_it() {
    let member = SharedNode::member(MEMBER);
    let gate = MemberGate::new(member.clone());
    let hello = MemberGate::new(with_open_ticket(NEWCOMER)).hello(node(MEMBER));
    let reply = gate.refusal_on_web(node(NEWCOMER), &hello).unwrap();
    let refused = HelloReply::Refused(AdmissionRefusal::TicketNotForWeb);
    assert_eq!(HelloReply::decode(&reply), Ok(refused));

    let ticket = invite_key().id();
    member.lock().view.tickets.insert(node(NEWCOMER), ticket);
    assert_eq!(gate.refusal_on_web(node(NEWCOMER), &hello), None);
}
