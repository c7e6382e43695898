//! Tickets, certificates and handshake messages either round-trip or fail to decode. No input makes
//! the gate admit a node that the cluster has not certified.
//!
//! In `p2p/`: `cargo +nightly fuzz run membership`.

#![no_main]

use std::str;

use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::{CertIssuer, Certificate, CertificateSubject, Delegation};
use attic_p2p::membership::gate::{
    GateDecision, GateView, LocalMembership, check_hello, check_reply,
};
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::hello::{Hello, HelloReply};
use attic_p2p::membership::revocation::{Revocation, RevocationSet};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::ticket::Ticket;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::signed::{Signed, Statement};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    signed::<Certificate>(bytes);
    signed::<Delegation>(bytes);
    signed::<Revocation>(bytes);
    if let Ok(genesis) = ClusterGenesis::decode(bytes) {
        assert_eq!(
            ClusterGenesis::decode(&genesis.encode()).as_ref(),
            Ok(&genesis)
        );
    }
    if let Ok(text) = str::from_utf8(bytes)
        && let Ok(ticket) = text.parse::<Ticket>()
    {
        let printed = ticket.to_text();
        let again: Ticket = printed.parse().expect("a printed ticket parses");
        assert_eq!(again.to_text(), printed);
    }
    let view = view();
    let stranger = Identity::from_seed([9; 32]).node_id();
    if let Ok(hello) = Hello::decode(bytes) {
        assert_eq!(Hello::decode(&hello.encode()).as_ref(), Ok(&hello));
        admits_nobody(&view, stranger, &hello);
    }
    if let Ok(reply) = HelloReply::decode(bytes) {
        assert_eq!(HelloReply::decode(&reply.encode()).as_ref(), Ok(&reply));
        assert!(check_reply(&view, NOW, stranger, reply).is_err());
    }
});

fn admits_nobody(view: &GateView, stranger: NodeId, hello: &Hello) {
    // `Redeem` is decided by the ticket table, which is empty here.
    let decision = check_hello(view, NOW, stranger, hello);
    assert!(
        matches!(decision, Err(_) | Ok(GateDecision::Redeem(..))),
        "{decision:?}"
    );
}

fn signed<T: Statement + PartialEq + std::fmt::Debug>(bytes: &[u8]) {
    if let Ok(statement) = Signed::<T>::decode(bytes) {
        assert_eq!(statement.encode(), bytes);
    }
}

/// The view of an issuer whose key the fuzzer does not have.
fn view() -> GateView {
    let identity = Identity::from_seed([1; 32]);
    let key = ClusterKey::from_seed([2; 32]);
    let genesis = key.create_genesis("office".parse().expect("the name is valid"), [3; 16]);
    let holder = CertificateSubject {
        node: identity.node_id(),
        sealing_key: OpeningKey::from_identity(&identity).sealing_key(),
        role: Role::Keeper,
        scopes: Scopes::all(),
    };
    let cluster = genesis.cluster_id();
    let certificate = Certificate::new(cluster, holder, CertIssuer::Cluster, NOW, [4; 16]);
    GateView {
        node: identity.node_id(),
        sealing_key: OpeningKey::from_identity(&identity).sealing_key(),
        genesis,
        membership: LocalMembership::Member(Signed::new(certificate, &key)),
        revocations: RevocationSet::default(),
        is_issuer: true,
        issuers: Vec::new(),
        rights: Default::default(),
        departed: Default::default(),
        forgotten: Default::default(),
        tickets: Default::default(),
        outdated: Default::default(),
        has_team_marks: false,
    }
}

const NOW: UnixTime = UnixTime(1_800_000_000);
