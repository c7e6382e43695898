//! Tests the encoding of the admission messages, and their handling of damaged input.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::super::fixture::{
    NOW, certificate, cluster_key, genesis, invite_key, longest_certificate, node, subject,
};
use super::super::revocation::RevocationSubject;
use super::super::scopes::Scopes;
use super::*;
use crate::membership::address::NodeAddress;
use crate::membership::time::UnixTime;

fn member_hello() -> Hello {
    let certificate = Signed::new(certificate(10), &cluster_key());
    Hello {
        credential: Credential::Member(certificate),
        revocations_digest: [3; 32],
    }
}

fn join_hello() -> Hello {
    let sealing_key = subject(10, Scopes::default()).sealing_key;
    let cluster = genesis().cluster_id();
    let join = JoinCredential::new(&invite_key(), cluster, node(10), node(20), sealing_key);
    Hello {
        credential: Credential::Join(join),
        revocations_digest: [3; 32],
    }
}

fn revocations(count: usize) -> Vec<Signed<Revocation>> {
    let cluster = genesis().cluster_id();
    let subject = RevocationSubject::Node(node(11));
    let mut revocation = Revocation::new(cluster, subject, UnixTime(u64::MAX));
    revocation.upto_seq = Some(u64::MAX);
    vec![Signed::new(revocation, &cluster_key()); count]
}

fn admission(revocation_count: usize) -> HelloReply {
    HelloReply::Admitted(Box::new(AdmittedReply {
        certificate: longest_certificate(20),
        granted: Some(longest_certificate(10)),
        revocations: revocations(revocation_count),
    }))
}

fn refusals() -> Vec<AdmissionRefusal> {
    let not_after = NOW;
    let address = NodeAddress::new("/ip4/192.0.2.1/tcp/4001", node(20)).unwrap();
    vec![
        AdmissionRefusal::NotAMember,
        AdmissionRefusal::OtherCluster,
        AdmissionRefusal::Expired { not_after },
        AdmissionRefusal::Revoked,
        AdmissionRefusal::TicketExpired { not_after },
        AdmissionRefusal::TicketUsedUp,
        AdmissionRefusal::TicketUnknown,
        AdmissionRefusal::TicketRevoked,
        AdmissionRefusal::BadProof,
        AdmissionRefusal::NotAnIssuer {
            issuers: Vec::new(),
        },
        AdmissionRefusal::NotAnIssuer {
            issuers: vec![address; 2],
        },
        AdmissionRefusal::NotJoined,
        AdmissionRefusal::Unavailable,
        AdmissionRefusal::VersionTooNew { known: 1 },
        AdmissionRefusal::Malformed,
    ]
}

#[test]
fn messages_read_back() {
    for hello in [member_hello(), join_hello()] {
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }
    for reply in refusals().into_iter().map(HelloReply::Refused) {
        assert_eq!(HelloReply::decode(&reply.encode()), Ok(reply));
    }
}

#[test]
fn the_longest_messages_fit() {
    let reply = admission(AdmittedReply::REVOCATIONS_MAX);
    let bytes = reply.encode();
    assert!(bytes.len() <= GATE_MESSAGE_LEN_MAX, "{} bytes", bytes.len());
    assert_eq!(HelloReply::decode(&bytes), Ok(reply));
    let too_many = admission(AdmittedReply::REVOCATIONS_MAX + 1).encode();
    assert_eq!(
        HelloReply::decode(&too_many),
        Err(AdmissionRefusal::Malformed)
    );
}

#[test]
fn version_is_checked_first() {
    let newer = [2, 0xff, 0xff];
    let expected = AdmissionRefusal::VersionTooNew { known: VERSION };
    assert_eq!(Hello::decode(&newer), Err(expected.clone()));
    assert_eq!(HelloReply::decode(&newer), Err(expected));
    assert_eq!(Hello::decode(&[0]), Err(AdmissionRefusal::Malformed));
    assert_eq!(Hello::decode(&[]), Err(AdmissionRefusal::Malformed));
}

#[test]
fn fields_of_a_newer_program_are_skipped() {
    let longer = [join_hello().encode(), vec![7; 40]].concat();
    assert_eq!(Hello::decode(&longer), Ok(join_hello()));
    let endless = [join_hello().encode(), vec![7; GATE_MESSAGE_LEN_MAX]].concat();
    assert_eq!(Hello::decode(&endless), Err(AdmissionRefusal::Malformed));
}

#[test]
fn every_refusal_has_one_line_of_its_own() {
    let texts: Vec<_> = refusals().iter().map(AdmissionRefusal::to_string).collect();
    let distinct: BTreeSet<_> = texts.iter().collect();
    assert_eq!(distinct.len(), texts.len(), "{texts:?}");
    for text in texts {
        assert!(!text.contains('\n') && !text.ends_with('.'), "{text}");
    }
}

#[test]
fn every_cut_of_a_hello_is_refused() {
    let bytes = join_hello().encode();
    for len in 0..bytes.len() {
        let read = Hello::decode(&bytes[..len]);
        assert_eq!(read, Err(AdmissionRefusal::Malformed), "{len}");
    }
}

#[test]
fn no_flipped_bit_makes_another_proof() {
    let bytes = join_hello().encode();
    for bit in 8..bytes.len() * 8 {
        let mut bent = bytes.clone();
        bent[bit / 8] ^= 1 << (bit % 8);
        let Ok(hello) = Hello::decode(&bent) else {
            continue;
        };
        let verifies = match &hello.credential {
            Credential::Join(join) => join.proof.verify(&join.invite).is_ok(),
            Credential::Member(certificate) => certificate.verify_chain(&genesis()).is_ok(),
        };
        // The only other field is the digest, which does not affect admission.
        let same = hello.credential == join_hello().credential;
        assert!(same || !verifies, "bit {bit}");
    }
}

proptest! {
    #[test]
    fn any_bytes_can_be_read(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        for bytes in [bytes.clone(), [&[VERSION], &bytes[..]].concat()] {
            let _ = Hello::decode(&bytes);
            let _ = HelloReply::decode(&bytes);
        }
    }

    #[test]
    fn any_damage_can_be_read(at in any::<prop::sample::Index>(), bits in 1u8..) {
        let mut bytes = admission(3).encode();
        let at = at.index(bytes.len());
        bytes[at] ^= bits;
        let _ = HelloReply::decode(&bytes);
    }
}
