//! One member: its logs, its certificate, and whether it has the cluster key.

use std::sync::Arc;

use attic_p2p::directory::{Directory, NoKeys};
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::log::{Log, MemoryLog};
use attic_p2p::membership::certificate::{Certificate, Holder, Issuer};
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_p2p::segment::{Place, Segment};
use attic_p2p::signed::Signed;

use crate::credentials::Credentials;

pub(super) struct Member {
    pub(super) id: NodeId,
    identity: Identity,
    pub(super) certificate: Signed<Certificate>,
    pub(super) directory: Directory,
    log: MemoryLog,
    pub(super) has_key: bool,
}

impl Member {
    /// Members with even numbers may write.
    pub(super) fn new(credentials: &Credentials, number: usize) -> Member {
        let identity = credentials.identity(number);
        let scopes = if number.is_multiple_of(2) {
            Scopes::all()
        } else {
            Scopes::read_all()
        };
        let mut member = Member {
            id: identity.node_id(),
            certificate: credentials.certificate(&identity, scopes),
            directory: Directory::new(credentials.genesis.clone(), Arc::new(NoKeys)),
            log: MemoryLog::default(),
            has_key: false,
            identity,
        };
        member.append(Record::Member(member.certificate.clone()));
        member
    }

    pub(super) fn rights(&self, node: NodeId) -> Option<&MemberRights> {
        self.directory.rights(node).map(Signed::value)
    }

    pub(super) fn admins(&self) -> Vec<NodeId> {
        let admins = self
            .directory
            .all_rights()
            .map(Signed::value)
            .filter(|it| it.admin);
        admins.map(|it| it.node).collect()
    }

    pub(super) fn issues(&self) -> bool {
        self.has_key && self.rights(self.id).is_none_or(|own| own.admin)
    }

    pub(super) fn is_admin(&self) -> bool {
        self.issues() && self.may_write()
    }

    pub(super) fn may_write(&self) -> bool {
        let is_allowed = self
            .rights(self.id)
            .is_none_or(|own| own.scopes == Scopes::all());
        is_allowed && self.certificate.value().scopes == Scopes::all()
    }

    pub(super) fn renew(&mut self, holder: Holder, credentials: &Credentials) {
        let old = self.certificate.value();
        let at = UnixTime(old.issued_at.0 + 1);
        let next = Certificate::new(old.cluster, holder, Issuer::Cluster, at, old.serial);
        self.certificate = Signed::new(next, &credentials.key);
        self.append(Record::Member(self.certificate.clone()));
    }

    pub(super) fn append(&mut self, record: Record) {
        let body = record.encode().expect("records are short");
        self.write(&Segment::append(&self.identity, self.next_place(), &body).expect("it fits"));
    }

    pub(super) fn checkpoint(&mut self) {
        let live = self
            .directory
            .live_records(self.id, &self.log)
            .expect("logs are in memory");
        let own = [Record::Member(self.certificate.clone())]
            .into_iter()
            .chain(live.context());
        let own = (0..)
            .zip(own)
            .map(|(index, it)| Segment::restate(0, index, &it.encode().expect("short")));
        let restated = live
            .records
            .iter()
            .map(|it| Segment::restate(it.seq, it.index, &it.encoded));
        let body = Vec::from_iter(own.chain(restated).flatten());
        self.write(
            &Segment::checkpoint(&self.identity, self.next_place(), (0, 1), &body)
                .expect("it fits"),
        );
    }

    /// The segments that `other` lacks.
    pub(super) fn segments_for(&self, other: &Member) -> Vec<Segment> {
        let lacking = |node| {
            (other.directory.next_wanted(node)..=self.log.last_seq(node))
                .map(move |seq| (node, seq))
        };
        let places = self.log.nodes().into_iter().flat_map(lacking);
        places
            .filter_map(|(node, seq)| self.log.segment(node, seq).ok()?)
            .collect()
    }

    pub(super) fn take(&mut self, segments: &[Segment]) {
        // A segment may have to wait for one of another log.
        let mut left = Vec::from_iter(segments);
        loop {
            let before = left.len();
            left.retain(|segment| self.directory.take(segment, &mut self.log).is_err());
            if left.len() == before {
                return;
            }
        }
    }

    fn write(&mut self, segment: &Segment) {
        self.directory
            .take(segment, &mut self.log)
            .expect("a member takes its own segments");
    }

    fn next_place(&self) -> Place {
        let tip = self.directory.tip(self.id);
        Place {
            cluster: self.directory.cluster(),
            seq: tip.seq + 1,
            prev: tip.id,
            hlc: tip.seq + 1,
        }
    }
}
