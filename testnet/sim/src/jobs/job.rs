//! Generates the log that the node of one simulated CI job writes.

use attic_p2p::identity::Identity;
use attic_p2p::membership::certificate::{
    CertIssuer, Certificate, CertificateSubject, DelegatedKeyUsage, Delegation,
};
use attic_p2p::membership::invite::InviteKey;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::membership::{Role, VERSION};
use attic_p2p::record::{MemberAbilities, MemberPresence, Record};
use attic_p2p::segment::{Segment, SegmentId, SegmentPosition};
use attic_p2p::signed::Signed;
use bytes::Bytes;

use crate::credentials::ClusterCredentials;

/// The segments of a job that joins with an open ticket and writes `records`.
pub(super) fn log_of(
    credentials: &ClusterCredentials,
    job: &Identity,
    now: UnixTime,
    records: &[Record],
) -> [Bytes; 2] {
    let cluster = credentials.genesis.cluster_id();
    let mut position = SegmentPosition {
        cluster,
        seq: 1,
        prev: SegmentId::before_first(&cluster),
        hlc: now.0 * 1000,
    };
    let first = [
        Record::Member(certificate(credentials, job, now)),
        presence(now, true),
    ];
    [&first[..], records].map(|records| {
        let body: Vec<u8> = records
            .iter()
            .flat_map(|record| record.encode().expect("it is short"))
            .collect();
        let segment = Segment::append(job, position, &body).expect("it is short");
        position.seq += 1;
        position.prev = segment.id();
        segment.bytes().clone()
    })
}

pub(super) fn presence(at: UnixTime, is_temporary: bool) -> Record {
    Record::Presence(MemberPresence {
        at,
        is_temporary,
        abilities: MemberAbilities::CURRENT,
        policy: Default::default(),
        is_paused: false,
        is_spared_as_relay: false,
        is_wireless: false,
    })
}

fn certificate(
    credentials: &ClusterCredentials,
    job: &Identity,
    now: UnixTime,
) -> Signed<Certificate> {
    let cluster = credentials.genesis.cluster_id();
    let key = InviteKey::from_seed([1; 32]);
    let ticket = Delegation {
        version: VERSION,
        cluster,
        key: key.id(),
        usage: DelegatedKeyUsage::Invite,
        role: Role::Member,
        scopes: Scopes::all(),
        serial: [0; 16],
        not_after: now.plus(Certificate::LIFETIME),
    };
    let holder = CertificateSubject {
        node: job.node_id(),
        sealing_key: OpeningKey::from_identity(job).sealing_key(),
        role: Role::Member,
        scopes: Scopes::all(),
    };
    let issuer = CertIssuer::Delegate(Box::new(Signed::new(ticket, &credentials.key)));
    Signed::new(
        Certificate::new(cluster, holder, issuer, now, [0; 16]),
        &key,
    )
}
