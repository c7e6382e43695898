//! Tests who may revoke, and that sets of revocations converge in any order.

use proptest::prelude::*;

use super::super::fixture::{
    NOW, certificate, cluster_key, delegated, delegation, genesis, identity, invite_key, node,
    revocation,
};
use super::super::genesis::ClusterKey;
use super::*;

fn cutting(subject: RevocationSubject, upto_seq: Option<u64>, at: u64) -> Signed<Revocation> {
    let revocation = Revocation {
        upto_seq,
        ..Revocation::new(genesis().cluster_id(), subject, UnixTime(at))
    };
    Signed::new(revocation, &cluster_key())
}

fn all(revocations: &[Signed<Revocation>]) -> RevocationSet {
    let mut set = RevocationSet::default();
    for revocation in revocations {
        set.insert(revocation.clone(), &genesis()).unwrap();
    }
    set
}

#[test]
fn the_cluster_alone_revokes() {
    let subject = RevocationSubject::Node(node(10));
    let stranger = ClusterKey::from_seed([66; 32]);
    let foreign = stranger
        .create_genesis("office".parse().unwrap(), [2; 16])
        .cluster_id();
    let good = revocation(subject).value().clone();
    let mut other = good.clone();
    let mut newer = good.clone();
    other.cluster = foreign;
    newer.version = 2;
    for (wrong, key, expected) in [
        (good, stranger, RevocationError::Signature),
        (other, cluster_key(), RevocationError::Cluster(foreign)),
        (newer, cluster_key(), RevocationError::Version(2)),
    ] {
        let wrong = Signed::new(wrong, &key);
        let mut set = RevocationSet::default();
        assert_eq!(set.insert(wrong, &genesis()), Err(expected));
        assert!(set.by_subject.is_empty());
    }
}

#[test]
fn insert_is_idempotent() {
    let mut set = RevocationSet::default();
    let revocation = revocation(RevocationSubject::Node(node(10)));
    assert_eq!(set.insert(revocation.clone(), &genesis()), Ok(true));
    let digest = set.digest();
    assert_eq!(set.insert(revocation, &genesis()), Ok(false));
    assert_eq!((set.by_subject.len(), set.digest()), (1, digest));
}

#[test]
fn the_strictest_cut_stays() {
    let subject = RevocationSubject::Node(node(10));
    let cuts = [None, Some(300), Some(7), Some(128)].map(|upto| cutting(subject, upto, NOW.0));
    for start in 0..cuts.len() {
        let mut turned = cuts.clone();
        turned.rotate_left(start);
        let kept = all(&turned).get(subject).unwrap().upto_seq;
        assert_eq!(kept, Some(7));
    }
}

#[test]
fn revoking_a_delegate_revokes_its_certificates() {
    let delegated_by = |key, usage| {
        let delegation = delegation(key, usage);
        delegated(10, Signed::new(delegation, &cluster_key()))
    };
    let ticket = invite_key().id();
    let issuer = identity(20).node_id();
    let by_ticket = delegated_by(ticket, DelegatedKeyUsage::Invite);
    let by_issuer = delegated_by(issuer, DelegatedKeyUsage::Issuer);
    for (subject, certificate, concerned) in [
        (RevocationSubject::Node(node(10)), &certificate(10), true),
        (RevocationSubject::Node(node(10)), &by_ticket, true),
        (RevocationSubject::Node(node(11)), &certificate(10), false),
        (RevocationSubject::Invite(ticket), &by_ticket, true),
        (RevocationSubject::Node(ticket), &by_ticket, false),
        (RevocationSubject::Node(issuer), &by_issuer, true),
        (RevocationSubject::Invite(issuer), &by_issuer, false),
        (RevocationSubject::Invite(node(10)), &certificate(10), false),
    ] {
        let set = all(&[revocation(subject)]);
        let found = set.for_certificate(certificate);
        assert_eq!(found.is_some(), concerned, "{subject:?}");
    }
}

#[test]
fn the_latest_come_first() {
    let on = |number, at| cutting(RevocationSubject::Node(node(number)), None, at);
    let set = all(&[on(10, 5), on(11, 9), on(12, 7)]);
    let latest: Vec<_> = set.latest(2).iter().map(|r| r.value().at.0).collect();
    assert_eq!(latest, [9, 7]);
}

#[test]
fn a_full_set_keeps_the_lowest_subjects() {
    let key = cluster_key();
    let genesis = genesis();
    let cluster = genesis.cluster_id();
    let numbered = |number: usize| {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
        let subject = RevocationSubject::Node(NodeId::from_bytes(bytes));
        Signed::new(Revocation::new(cluster, subject, NOW), &key)
    };
    let mut set = RevocationSet::default();
    for number in 1..=RevocationSet::COUNT_MAX {
        assert_eq!(set.insert(numbered(number), &genesis), Ok(true));
    }
    let beyond = numbered(RevocationSet::COUNT_MAX + 1);
    assert_eq!(set.insert(beyond, &genesis), Ok(false));
    assert_eq!(set.insert(numbered(0), &genesis), Ok(true));
    assert_eq!(set.by_subject.len(), RevocationSet::COUNT_MAX);
    let last = numbered(RevocationSet::COUNT_MAX).value().subject;
    assert_eq!(set.get(last), None);
}

#[test]
fn the_longest_revocation_can_be_read() {
    let longest = cutting(
        RevocationSubject::Invite(node(10)),
        Some(u64::MAX),
        u64::MAX,
    );
    assert_eq!(Signed::decode(&longest.encode()), Ok(longest));
}

/// The peer may run a version that cannot read cache revocations.
#[test]
fn handshake_omits_cache_revocations() {
    let ended = cutting(
        RevocationSubject::Cache(CacheId::from_bytes([7; 16])),
        None,
        1,
    );
    assert_eq!(Signed::decode(&ended.encode()), Ok(ended.clone()));
    assert!(all(&[ended]).by_subject.is_empty());
}

/// A few subjects and a few ways to revoke them, so that they collide.
fn some_revocation() -> impl Strategy<Value = Signed<Revocation>> {
    let upto = prop::option::of(0u64..300);
    (0u8..4, any::<bool>(), upto, 0u64..3).prop_map(|(number, invite, upto, at)| {
        let key = NodeId::from_bytes([number; 32]);
        let subject = if invite {
            RevocationSubject::Invite(key)
        } else {
            RevocationSubject::Node(key)
        };
        cutting(subject, upto, at)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn order_and_repetition_mean_nothing(
        (list, shuffled) in prop::collection::vec(some_revocation(), 0..12)
            .prop_flat_map(|list| (Just(list.clone()), Just(list).prop_shuffle())),
    ) {
        let repeated = [&shuffled[..], &list].concat();
        prop_assert_eq!(all(&list).digest(), all(&repeated).digest());
        prop_assert_eq!(all(&list), all(&repeated));
    }

    #[test]
    fn digests_differ_where_sets_do(
        one in prop::collection::vec(some_revocation(), 0..6),
        two in prop::collection::vec(some_revocation(), 0..6),
    ) {
        let one = all(&one);
        let two = all(&two);
        prop_assert_eq!(one == two, one.digest() == two.digest());
    }

    #[test]
    fn any_bytes_can_be_read(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(revocation) = Signed::<Revocation>::decode(&bytes) {
            prop_assert!(revocation.check(&genesis()).is_err());
        }
    }
}
