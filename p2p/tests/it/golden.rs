//! Wire and disk formats are stable: every versioned encoding must match its bytes in
//! `tests/golden/wire`, in both directions.
//!
//! A failure here means that this version is incompatible with an earlier version. A deliberately
//! new encoding needs a new version and a new name in the file. `ATTIC_NODE_WRITE_GOLDEN=1 cargo
//! test -p attic-p2p golden` adds missing entries and never changes existing entries.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use attic_p2p::directory::FOLD_VERSION;
use attic_p2p::ids::{CacheId, ClusterId, ManifestId, NodeId, RecordId};
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::Role;
use attic_p2p::membership::address::NodeAddress;
use attic_p2p::membership::admin_note::{AdminFact, AdminNote};
use attic_p2p::membership::certificate::{
    CertIssuer, Certificate, CertificateSubject, DelegatedKeyUsage, Delegation,
};
use attic_p2p::membership::ended_jobs::EndedJobs;
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::hello::{
    AdmissionRefusal, AdmittedReply, Credential, Hello, HelloReply, JoinCredential,
};
use attic_p2p::membership::invite::{Invite, InviteKey, InviteTable, InviteTerms};
use attic_p2p::membership::revocation::{Revocation, RevocationSubject};
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::{OpeningKey, RecordContext, ScopeKey, SecretContext};
use attic_p2p::membership::ticket::{Ticket, TicketKind};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::private::{open_escrow, put_into_escrow};
use attic_p2p::reconcile::{
    AbbreviatedTip, GROUPS, SHARDS_PER_REQUEST, SegmentRange, SyncRequest, SyncResponse,
};
use attic_p2p::record::{
    AddedPathSignatures, Attachment, CacheConfig, CacheGenesis, CacheRight, CopyPolicy,
    DepartureRecord, KeyGrant, LogPosition, MemberAbilities, MemberContact, MemberPresence, NarTag,
    OriginalPush, PathRecord, PathTag, Pin, PromiseRecord, Record, RelayHubReason, RemovalMarks,
    RemovalReason, SealedRecord, SignatureNotes, TombstoneRecord, TouchRecord, VersionTag,
};
use attic_p2p::segment::{ForkProof, Segment, SegmentId, SegmentPosition};
use attic_p2p::signed::Signed;
use attic_p2p::wire::{
    ChunkRange, ChunkedNarId, Frame, HEADER_LEN, HeldSections, RequestErrorCode, RequestPriority,
    SectionSet, StreamHello, WireDecoder,
};
use attic_store::{NarHash, SecretKey, StoreDir};
use bytes::Bytes;

use crate::cluster::{ClusterFixture, del_for, node, path_hash};

const NOW: UnixTime = UnixTime(1_800_000_000);

/// The stored bytes, by name.
struct GoldenFile {
    stored: BTreeMap<String, Vec<u8>>,
    made: BTreeMap<String, Vec<u8>>,
}

impl GoldenFile {
    fn read() -> GoldenFile {
        let text = std::fs::read_to_string(file()).unwrap_or_default();
        let mut stored: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        let mut name = String::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match line.strip_prefix("  ") {
                None => name = line.to_owned(),
                Some(hex) => {
                    let bytes = data_encoding::HEXLOWER.decode(hex.as_bytes()).expect("hex");
                    stored.entry(name.clone()).or_default().extend(bytes);
                }
            }
        }
        let made = BTreeMap::new();
        GoldenFile { stored, made }
    }

    /// Checks that a value encodes to the stored bytes and decodes from them.
    #[track_caller]
    fn check<T: PartialEq + Debug, E: Debug>(
        &mut self,
        name: &str,
        value: T,
        encode: impl Fn(&T) -> Vec<u8>,
        decode: impl Fn(&[u8]) -> Result<T, E>,
    ) {
        let earlier = self.made.insert(name.to_owned(), encode(&value));
        assert!(earlier.is_none(), "{name} twice");
        if let Some(stored) = self.stored.get(name) {
            let read = decode(stored);
            assert_eq!(read.as_ref().ok(), Some(&value), "{name}: {read:?}");
        }
    }

    /// Compares everything at once, so that one run shows all that changed.
    fn finish(self, of: &str) {
        let writes = std::env::var_os("ATTIC_NODE_WRITE_GOLDEN").is_some();
        let mut wrong = Vec::new();
        let mut missing = BTreeMap::new();
        for (name, made) in self.made {
            match self.stored.get(&name) {
                Some(stored) if *stored == made => {}
                Some(_) => wrong.push(format!("{name} is written otherwise")),
                None if writes => drop(missing.insert(name, made)),
                None => wrong.push(format!("{name} is not in the file")),
            }
        }
        if !missing.is_empty() {
            let _one_at_a_time = WRITING.lock().expect("no panic under this lock");
            let mut all = GoldenFile::read().stored;
            all.extend(missing);
            std::fs::write(file(), text(&all)).expect("write the file");
        }
        assert!(wrong.is_empty(), "{of}: {wrong:#?}");
    }
}

static WRITING: Mutex<()> = Mutex::new(());

fn file() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/wire")
}

fn text(all: &BTreeMap<String, Vec<u8>>) -> String {
    let mut text = "# Encodings that must stay: see tests/it/golden.rs.\n".to_owned();
    for (name, bytes) in all {
        writeln!(text, "{name}").expect("a string");
        for line in bytes.chunks(48) {
            writeln!(text, "  {}", data_encoding::HEXLOWER.encode(line)).expect("a string");
        }
    }
    text
}

fn cluster_key() -> ClusterKey {
    ClusterKey::from_seed([1; 32])
}

fn genesis() -> ClusterGenesis {
    cluster_key().create_genesis("office".parse().unwrap(), [2; 16])
}

fn cluster_id() -> ClusterId {
    genesis().cluster_id()
}

fn invite_key() -> InviteKey {
    InviteKey::from_seed([77; 32])
}

fn certificate_subject(number: u8) -> CertificateSubject {
    CertificateSubject {
        node: node(number),
        sealing_key: OpeningKey::from_identity(&ClusterFixture::identity(number)).sealing_key(),
        role: Role::Keeper,
        scopes: Scopes::new(vec!["*".parse().unwrap()], vec!["team-*".parse().unwrap()]).unwrap(),
    }
}

fn certificate(number: u8) -> Signed<Certificate> {
    let certificate = Certificate::new(
        cluster_id(),
        certificate_subject(number),
        CertIssuer::Cluster,
        NOW,
        [4; 16],
    );
    Signed::new(certificate, &cluster_key())
}

fn delegation(usage: DelegatedKeyUsage) -> Signed<Delegation> {
    let delegation = Delegation {
        version: attic_p2p::membership::VERSION,
        cluster: cluster_id(),
        key: invite_key().id(),
        usage,
        role: Role::Keeper,
        scopes: certificate_subject(1).scopes,
        serial: [6; 16],
        not_after: UnixTime(NOW.0 + 864_000),
    };
    Signed::new(delegation, &cluster_key())
}

fn delegated(number: u8) -> Signed<Certificate> {
    let issuer = CertIssuer::Delegate(Box::new(delegation(DelegatedKeyUsage::Invite)));
    let certificate = Certificate::new(
        cluster_id(),
        certificate_subject(number),
        issuer,
        NOW,
        [8; 16],
    );
    Signed::new(certificate, &invite_key())
}

fn revocation(subject: RevocationSubject) -> Signed<Revocation> {
    Signed::new(Revocation::new(cluster_id(), subject, NOW), &cluster_key())
}

fn terms() -> InviteTerms {
    InviteTerms {
        role: Role::Member,
        scopes: Scopes::read_all(),
        not_after: UnixTime(NOW.0 + 86_400),
    }
}

fn address() -> NodeAddress {
    NodeAddress::new("/ip4/192.0.2.7/tcp/7746", node(1)).unwrap()
}

#[test]
fn golden_membership() {
    let mut golden = GoldenFile::read();
    golden.check(
        "genesis",
        genesis(),
        ClusterGenesis::encode,
        ClusterGenesis::decode,
    );
    let signed = [
        ("certificate", certificate(3)),
        ("certificate-delegated", delegated(3)),
    ];
    for (name, certificate) in signed {
        assert!(certificate.verify_chain(&genesis()).is_ok());
        golden.check(name, certificate, Signed::encode, Signed::decode);
    }
    for (name, usage) in [
        ("invite", DelegatedKeyUsage::Invite),
        ("issuer", DelegatedKeyUsage::Issuer),
    ] {
        let name = format!("delegation-{name}");
        golden.check(&name, delegation(usage), Signed::encode, Signed::decode);
    }
    let mut cut = Revocation::new(cluster_id(), RevocationSubject::Node(node(5)), NOW);
    cut.upto_seq = Some(300);
    let invite = invite_key().id();
    let cache = CacheId::from_bytes([6; 16]);
    for (name, revocation) in [
        (
            "revocation-node",
            revocation(RevocationSubject::Node(node(3))),
        ),
        (
            "revocation-invite",
            revocation(RevocationSubject::Invite(invite)),
        ),
        (
            "revocation-cache",
            revocation(RevocationSubject::Cache(cache)),
        ),
        ("revocation-node-cut", Signed::new(cut, &cluster_key())),
    ] {
        assert!(revocation.check(&genesis()).is_ok());
        golden.check(name, revocation, Signed::encode, Signed::decode);
    }
    let open = TicketKind::Open(Box::new(delegation(DelegatedKeyUsage::Invite)));
    for (name, kind) in [
        ("ticket-counted", TicketKind::Counted(terms())),
        ("ticket-open", open),
    ] {
        let ticket = Ticket::new(genesis(), vec![address()], invite_key(), kind).unwrap();
        let read = |bytes: &[u8]| String::from_utf8_lossy(bytes).parse::<Ticket>();
        // Compare the text, since a ticket's key has no equality.
        golden.check(
            name,
            ticket.to_text(),
            |text| text.clone().into_bytes(),
            |bytes| read(bytes).map(|ticket| ticket.to_text()),
        );
    }
    let mut invites = InviteTable::default();
    let invite = Invite::new(invite_key().id(), terms(), 3).unwrap();
    invites.add(invite, NOW).unwrap();
    invites.redeem(invite_key().id(), node(9), NOW).unwrap();
    let encode = |invites: &InviteTable| postcard::to_vec(invites).unwrap();
    golden.check("invites", invites, encode, |bytes| {
        postcard::from_bytes(bytes)
    });
    golden.finish("membership");
}

#[test]
fn golden_handshake() {
    let mut golden = GoldenFile::read();
    let sealing_key = certificate_subject(3).sealing_key;
    let join = JoinCredential::new(&invite_key(), cluster_id(), node(3), node(1), sealing_key);
    for (name, credential) in [
        ("hello-member", Credential::Member(certificate(3))),
        ("hello-join", Credential::Join(join)),
    ] {
        let hello = Hello {
            credential,
            revocations_digest: [9; 32],
        };
        golden.check(name, hello, Hello::encode, Hello::decode);
    }
    let admission = |granted, revocations| {
        HelloReply::Admitted(Box::new(AdmittedReply {
            certificate: certificate(1),
            granted,
            revocations,
        }))
    };
    let revoked = vec![revocation(RevocationSubject::Node(node(7)))];
    let not_after = NOW;
    let issuers = vec![address()];
    let mut check = |name: &str, reply| {
        let name = format!("reply-{name}");
        golden.check(&name, reply, HelloReply::encode, HelloReply::decode);
    };
    check("admitted", admission(None, Vec::new()));
    check("admitted-granted", admission(Some(certificate(3)), revoked));
    for (name, refusal) in [
        ("not-a-member", AdmissionRefusal::NotAMember),
        ("other-cluster", AdmissionRefusal::OtherCluster),
        ("expired", AdmissionRefusal::Expired { not_after }),
        ("revoked", AdmissionRefusal::Revoked),
        (
            "ticket-expired",
            AdmissionRefusal::TicketExpired { not_after },
        ),
        ("ticket-used-up", AdmissionRefusal::TicketUsedUp),
        ("ticket-unknown", AdmissionRefusal::TicketUnknown),
        ("ticket-revoked", AdmissionRefusal::TicketRevoked),
        ("bad-proof", AdmissionRefusal::BadProof),
        ("not-an-issuer", AdmissionRefusal::NotAnIssuer { issuers }),
        ("not-joined", AdmissionRefusal::NotJoined),
        ("unavailable", AdmissionRefusal::Unavailable),
        (
            "version-too-new",
            AdmissionRefusal::VersionTooNew { known: 1 },
        ),
        ("malformed", AdmissionRefusal::Malformed),
    ] {
        check(name, HelloReply::Refused(refusal));
    }
    let proven = revocation(RevocationSubject::Node(node(3)));
    let bytes = HelloReply::encode_revoked(&proven);
    let read = |bytes: &[u8]| HelloReply::appended_revocation(bytes).ok_or("no revocation");
    golden.check(
        "reply-revoked-proven",
        proven,
        HelloReply::encode_revoked,
        read,
    );
    // A decoder that ignores the trailing revocation sees a plain refusal.
    assert_eq!(
        HelloReply::decode(&bytes),
        Ok(HelloReply::Refused(AdmissionRefusal::Revoked))
    );
    golden.finish("handshake");
}

#[test]
fn golden_records() {
    let mut golden = GoldenFile::read();
    let test = ClusterFixture::new();
    let tags = vec![NarTag::from_bytes([1; 8]), NarTag::from_bytes([2; 8])];
    let dot = |number, seq, index| RecordId {
        node: node(number),
        seq,
        index,
    };
    let dots = vec![dot(1, 2, 3), dot(1, 900, 0), dot(2, 1, 1)];
    let owner = ClusterFixture::identity(50);
    let config = CacheConfig {
        version: 7,
        public_keys: vec![SecretKey::generate("main-1", [5; 32]).unwrap().public()],
        priority: 40,
        public: false,
        store_dir: StoreDir::default(),
        retention: Some(86_400),
        ..CacheConfig::new(cache_genesis())
    };
    let cache = CacheId::from_bytes([4; 16]);
    let grant = |right| {
        let grant = KeyGrant {
            cache,
            node: node(3),
            right,
            epoch: 2,
            sealed: vec![6; 40],
        };
        Record::Grant(Signed::new(grant, &owner))
    };
    let [mut used, mut renewed, mut addressed] = [1; 3].map(|number| test.path(number));
    used.used_at = NOW;
    renewed.renews = vec![dot(1, 2, 3)];
    let address = format!("fixed:r:sha256:{}", "0".repeat(52));
    addressed.info.ca = Some(address.parse().unwrap());
    let paths = vec![PathTag::of(&path_hash(1)), PathTag::of(&path_hash(2))];
    let hour = 480_000;
    let pin = Pin {
        cache,
        name: "release".to_owned(),
        path: test.path(1).info.path,
        keep: 3,
        created_at: NOW,
        published: false,
    };
    let sealed = SealedRecord {
        cache,
        epoch: 1,
        nonce: [5; 24],
        ciphertext: vec![6; 30],
    };
    let after = |node, seq| Record::DependsOn(vec![LogPosition { node, seq }]);
    let body = [1, 2, 3].into();
    let mut rotated = config.clone();
    rotated.begin_history();
    rotated.rotate_key(
        SecretKey::generate("main-2", [6; 32]).unwrap().public(),
        Some(NOW),
    );
    let rights = MemberRights::after(
        None,
        (cluster_id(), node(3)),
        Role::Member,
        Scopes::read_all(),
    );
    let cluster = rights.cluster;
    let note = |fact| Record::AdminNote(Signed::new(AdminNote { cluster, fact }, &owner));
    let fork = ForkProof::between(&segment(2, 1), &segment(2, 2)).unwrap();
    for (name, record) in [
        ("member", Record::Member(certificate(3))),
        (
            "revoke",
            Record::Revoke(revocation(RevocationSubject::Node(node(3)))),
        ),
        ("cache", Record::Cache(Signed::new(config, &owner))),
        (
            "cache-with-history",
            Record::Cache(Signed::new(rotated, &owner)),
        ),
        ("rights", Record::Rights(Signed::new(rights, &owner))),
        (
            "note-team-cache",
            note(AdminFact::TeamCache {
                cache: CacheId::from_bytes([4; 16]),
                version: 2,
                is_set: true,
            }),
        ),
        (
            "note-ticket-for",
            note(AdminFact::TicketFor {
                ticket: node(5),
                person: "Zoë".to_owned(),
                not_after: UnixTime(9),
            }),
        ),
        (
            "note-used-by",
            note(AdminFact::UsedBy {
                ticket: node(5),
                node: node(3),
            }),
        ),
        (
            "note-used-by-jobs",
            note(AdminFact::UsedByJobs { ticket: node(5) }),
        ),
        ("grant-read", grant(CacheRight::Read)),
        ("grant-sign", grant(CacheRight::Sign)),
        ("grant-own", grant(CacheRight::Own)),
        ("path", Record::Path(test.path(1))),
        ("path-used", Record::Path(used)),
        ("path-renewed", Record::Path(renewed)),
        ("path-content-addressed", Record::Path(addressed)),
        ("hold", Record::Have(tags.clone())),
        ("release", Record::Release(tags)),
        ("touch", Record::Touch(TouchRecord { cache, hour, paths })),
        ("pin", Record::Pin(pin.clone())),
        (
            "pin-published",
            Record::Pin(Pin {
                published: true,
                ..pin
            }),
        ),
        ("unpin", Record::Unpin(dots.clone())),
        ("del-expired", del_for(&dots, RemovalReason::Expired)),
        ("del-removed", del_for(&dots, RemovalReason::Removed)),
        ("del-quarantine", del_for(&dots, RemovalReason::Quarantine)),
        ("sealed", Record::Sealed(sealed)),
        ("fork", Record::Fork(fork)),
        ("left", Record::Left(DepartureRecord { at: NOW })),
        ("durable", Record::Durable(dots.clone())),
        ("after", after(node(3), 77)),
        ("unknown", Record::Unknown { kind: 200, body }),
    ] {
        let encode = |record: &Record| record.encode().unwrap();
        golden.check(&format!("record-{name}"), record, encode, Record::decode);
    }
    golden.finish("records");
}

#[test]
fn golden_records_of_copies_and_removals() {
    let mut golden = GoldenFile::read();
    let test = ClusterFixture::new();
    let cache = test.cache();
    let hash = path_hash(1);
    let with_origin = |origin| {
        Record::Path(PathRecord {
            origin,
            ..test.path(1)
        })
    };
    let tombstones = TombstoneRecord {
        marks: Default::default(),
        cache,
        reason: RemovalReason::Quarantine,
        at: NOW,
        paths: vec![hash, path_hash(2)],
        versions: Vec::new(),
    };
    let signatures = test.path(1).info.signatures;
    let notes = SignatureNotes {
        cache,
        ended_keys: vec!["cache-0".to_owned()],
        paths: vec![AddedPathSignatures { hash, signatures }],
    };
    let versions = vec![VersionTag::new(&hash, NarTag::from_bytes([1; 8]))];
    let promises = PromiseRecord { cache, versions };
    let presence = MemberPresence {
        at: NOW,
        is_temporary: true,
        abilities: Default::default(),
        policy: Default::default(),
        is_paused: false,
        is_spared_as_relay: false,
        is_wireless: false,
    };
    for (name, record) in [
        ("path-pushed", with_origin(OriginalPush::Push(NOW))),
        ("path-repeated", with_origin(OriginalPush::Repeat(NOW))),
        ("tombstones", Record::Tombstones(tombstones)),
        ("notes", Record::Notes(notes)),
        ("promise", Record::Promise(promises.clone())),
        ("withdraw", Record::Withdraw(promises)),
        ("presence", Record::Presence(presence)),
        (
            "presence-wireless",
            Record::Presence(MemberPresence {
                is_wireless: true,
                ..presence
            }),
        ),
        (
            "presence-paused",
            Record::Presence(MemberPresence {
                is_paused: true,
                ..presence
            }),
        ),
    ] {
        let encode = |record: &Record| record.encode().unwrap();
        golden.check(&format!("record-{name}"), record, encode, Record::decode);
    }
    golden.finish("records of copies and removals");
}

#[test]
fn golden_records_of_policies_quarantines_and_attachments() {
    let mut golden = GoldenFile::read();
    let test = ClusterFixture::new();
    let path = |origin, seen| {
        Record::Path(PathRecord {
            origin,
            seen_quarantine: Some(UnixTime(seen)),
            ..test.path(1)
        })
    };
    let presence = |policy| {
        Record::Presence(MemberPresence {
            at: NOW,
            is_temporary: false,
            abilities: abilities(1),
            policy,
            is_paused: false,
            is_spared_as_relay: false,
            is_wireless: false,
        })
    };
    let attachment = Attachment {
        cache: test.cache(),
        path: path_hash(1),
        key: test.path(1).info.log_key().unwrap(),
        len: 70_000,
        digest: [7; 32],
    };
    for (name, record) in [
        ("path-seen-no-quarantine", path(OriginalPush::Push(NOW), 0)),
        ("path-seen-quarantine", path(OriginalPush::Repeat(NOW), 900)),
        (
            "path-seen-without-origin",
            path(OriginalPush::Unstated, 900),
        ),
        ("presence-some", presence(CopyPolicy::Some)),
        ("presence-all", presence(CopyPolicy::All)),
        ("presence-own", presence(CopyPolicy::Own)),
        ("attachment", Record::Attachment(attachment)),
    ] {
        let encode = |record: &Record| record.encode().unwrap();
        golden.check(&format!("record-{name}"), record, encode, Record::decode);
    }
    golden.finish("records of policies, quarantines and attachments");
}

#[test]
fn golden_record_of_ended_jobs() {
    let mut golden = GoldenFile::read();
    let jobs = EndedJobs {
        cluster: cluster_id(),
        nodes: vec![node(1), node(2)],
    };
    let record = Record::Forget(Signed::new(jobs, &cluster_key()));
    let encode = |record: &Record| record.encode().unwrap();
    golden.check("record-forget", record, encode, Record::decode);
    golden.finish("ended jobs");
}

#[test]
fn golden_record_of_a_contact() {
    let mut golden = GoldenFile::read();
    let address = "/ip4/10.0.0.1/tcp/7746".parse().unwrap();
    let record = Record::Contact(MemberContact::new(
        "desk",
        [address],
        Some(RelayHubReason::Public),
    ));
    golden.check(
        "record-contact",
        record,
        |record| record.encode().unwrap(),
        Record::decode,
    );
    golden.finish("a contact");
}

#[test]
fn a_presence_with_unknown_abilities_and_policy_is_read() {
    let mut bytes = GoldenFile::read().stored["record-presence-all"].clone();
    *bytes.last_chunk_mut().unwrap() = [0x7f, 9];
    let Ok(Record::Presence(presence)) = Record::decode(&bytes) else {
        panic!("no presence");
    };
    assert!(presence.abilities.contains(abilities(1)));
    assert_eq!(presence.policy, CopyPolicy::Some);
}

#[test]
fn a_heartbeat_has_the_abilities_that_0_9_0_requires() {
    let bits = [0, 1, 4, 5, 6, 8, 10].map(|bit: u32| 1_u64 << bit);
    assert_eq!(MemberAbilities::CURRENT, abilities(bits.iter().sum()));
}

#[test]
fn the_marks_of_a_removal_follow_the_fields_that_older_members_read() {
    let unmarked = TombstoneRecord {
        cache: CacheId::from_bytes([1; 16]),
        reason: RemovalReason::Removed,
        at: NOW,
        paths: vec![path_hash(1)],
        versions: Vec::new(),
        marks: RemovalMarks::default(),
    };
    let marked = Record::Tombstones(TombstoneRecord {
        marks: RemovalMarks {
            is_unneeded: true,
            is_sole_source: false,
        },
        ..unmarked.clone()
    });
    let encoded = marked.encode().unwrap();
    let older = postcard::to_vec(&unmarked).unwrap();
    assert!(encoded.ends_with(&[&older[..], &[0, 1, 0]].concat()));
    assert_eq!(Record::decode(&encoded).unwrap(), marked);
}

fn abilities(bits: u64) -> MemberAbilities {
    postcard::from_bytes(&postcard::to_vec(&bits).unwrap()).unwrap()
}

fn position(seq: u64) -> SegmentPosition {
    let cluster = cluster_id();
    SegmentPosition {
        cluster,
        seq,
        prev: SegmentId::before_first(&cluster),
        hlc: 1_700_000_000_000,
    }
}

fn have_body(byte: u8) -> Vec<u8> {
    Record::Have(vec![NarTag::from_bytes([byte; 8])])
        .encode()
        .unwrap()
}

fn segment(seq: u64, byte: u8) -> Segment {
    Segment::append(
        &ClusterFixture::identity(3),
        position(seq),
        &have_body(byte),
    )
    .unwrap()
}

#[test]
fn golden_logs() {
    let mut golden = GoldenFile::read();
    let body = [
        Segment::checkpoint_entry(3, 7, &have_body(1)),
        Segment::checkpoint_entry(900, 0, &have_body(2)),
    ]
    .concat();
    let checkpoint =
        Segment::checkpoint(&ClusterFixture::identity(3), position(1000), (0, 2), &body);
    for (name, segment) in [
        ("append", segment(300, 1)),
        ("checkpoint", checkpoint.unwrap()),
    ] {
        assert_eq!(segment.verify(), Ok(()));
        let decode = |bytes: &[u8]| Segment::decode(Bytes::copy_from_slice(bytes));
        let encode = |segment: &Segment| segment.bytes().to_vec();
        golden.check(&format!("segment-{name}"), segment, encode, decode);
    }
    let ranges = vec![SegmentRange {
        node: node(3),
        from: 1,
        to: 300,
    }];
    let summary = 7;
    let sync_back = true;
    let shards = SyncRequest::Shards {
        summary: 0x0102_0304_0506_0708,
        fold_version: 1,
        first: 248,
    };
    for (name, request) in [
        ("hello", SyncRequest::Hello { summary, sync_back }),
        ("tips", SyncRequest::Tips { groups: 5 }),
        ("pull", SyncRequest::Pull { ranges }),
        ("shards", shards),
    ] {
        let encode = |request: &SyncRequest| request.encode().to_vec();
        golden.check(&format!("ask-{name}"), request, encode, SyncRequest::decode);
    }
    let tips = vec![AbbreviatedTip {
        node: node(3),
        seq: 300,
        id: [8; 8],
    }];
    let hello = |groups| SyncResponse::Hello {
        yours: 3,
        groups,
        is_joining: false,
    };
    let segments = vec![segment(1, 1).bytes().clone(), Bytes::from_static(b"abc")];
    let digests = (0..u64::from(SHARDS_PER_REQUEST))
        .map(|shard| u64::MAX >> (8 * shard))
        .collect();
    for (name, response) in [
        ("equal", hello(None)),
        ("differs", hello(Some((0..GROUPS as u64).collect()))),
        ("tips", SyncResponse::Tips { tips, left: 9 }),
        ("segments", SyncResponse::Segments(segments)),
        ("shards", SyncResponse::Shards(Some(digests))),
        ("shards-incomparable", SyncResponse::Shards(None)),
    ] {
        let encode = |response: &SyncResponse| response.encode().to_vec();
        let decode = |bytes: &[u8]| SyncResponse::decode(&Bytes::copy_from_slice(bytes));
        golden.check(&format!("answer-{name}"), response, encode, decode);
    }
    golden.finish("logs");
}

#[test]
fn golden_frames() {
    let mut golden = GoldenFile::read();
    let object = ChunkedNarId {
        nar: NarHash::from_bytes([1; 32]),
        manifest: ManifestId::from_bytes([2; 32]),
        cache: CacheId::from_bytes([3; 16]),
    };
    let req = 0x0102_0304;
    let mut some = SectionSet::empty(11);
    for section in [0, 3, 10] {
        some.insert(section);
    }
    let bytes = Bytes::from_static(b"chunk");
    let hello = StreamHello {
        protocol: 1,
        capabilities: 0x8000_0001,
        window: 1 << 25,
        cluster: cluster_id(),
    };
    let get = |object, base| Frame::Get {
        req,
        object,
        base,
        ranges: vec![ChunkRange { first: 3, count: 9 }],
        priority: RequestPriority::Background,
        deadline: Duration::from_millis(1500),
    };
    let base = attic_p2p::wire::DeltaBaseOffer {
        name: attic_p2p::wire::DeltaBaseName {
            path: attic_store::StorePathHash::from_bytes([3; 20]),
            nar: NarHash::from_bytes([4; 32]),
        },
        regions: vec![attic_store::delta::BaseRegion {
            offset: 1 << 33,
            len: 70_000,
        }],
    };
    let delta = Frame::Delta {
        req,
        chunk: 9,
        last: true,
        bytes: bytes.clone(),
    };
    let data = |last| Frame::Data {
        req,
        chunk: 9,
        last,
        bytes: bytes.clone(),
    };
    let manifest = Frame::Manifest {
        req,
        offset: 10,
        total: 100,
        bytes: bytes.clone(),
    };
    let query = |object| Frame::HaveQuery { req, object };
    let have = |have| Frame::Have { req, have };
    let not_found = |chunk| Frame::NotFound { req, chunk };
    let error = |code| Frame::Error { req, code };
    let sections = vec![1, 700];
    let objects = vec![object, object];
    let retry = Duration::from_millis(250);
    let nodes = vec![NodeId::from_bytes([1; 32]), NodeId::from_bytes([2; 32])];
    let decode = |bytes: &[u8]| {
        let mut decoder = WireDecoder::default();
        decoder.feed(bytes);
        decoder.next().transpose().ok_or(None)?.map_err(Some)
    };
    let encode = |frame: &Frame| frame.encode().to_vec();
    for (name, frame) in [
        ("hello", Frame::Hello(hello)),
        ("have-query-of-cache", query(object)),
        ("have-nothing", have(HeldSections::Nothing)),
        ("have-complete", have(HeldSections::Complete)),
        ("have-partial", have(HeldSections::Partial(some))),
        (
            "claim",
            Frame::Intent {
                req,
                sections: sections.clone(),
            },
        ),
        ("have-delta", Frame::HaveDelta { req, sections }),
        ("get-with-base", get(object, Some(Box::new(base)))),
        ("delta", delta),
        ("data", data(false)),
        ("data-last", data(true)),
        ("busy", Frame::Busy { req, retry }),
        ("not-found", not_found(None)),
        ("not-found-chunk", not_found(Some(9))),
        ("cancel", Frame::Cancel { req }),
        ("error-expired", error(RequestErrorCode::Expired)),
        ("error-forbidden", error(RequestErrorCode::Forbidden)),
        ("error-malformed", error(RequestErrorCode::Malformed)),
        ("error-internal", error(RequestErrorCode::Internal)),
        ("error-other", error(RequestErrorCode::Other(700))),
        ("credit", Frame::Credit { bytes: 1 << 20 }),
        ("manifest", manifest),
        ("others", Frame::Others { req, nodes }),
    ] {
        golden.check(&format!("frame-{name}"), frame, encode, decode);
    }
    // These requests are stored without the frame of their cache, which precedes each.
    let cache_frame = encode(&query(object))[..HEADER_LEN + 16].to_vec();
    for (name, frame) in [
        ("have-query", query(object)),
        ("get", get(object, None)),
        ("get-many", Frame::GetMany { req, objects }),
        ("manifest-query", Frame::ManifestQuery { req, object }),
    ] {
        golden.check(
            &format!("frame-{name}"),
            frame,
            |frame| {
                encode(frame)
                    .strip_prefix(&cache_frame[..])
                    .unwrap()
                    .to_vec()
            },
            |bytes| decode(&[&cache_frame[..], bytes].concat()),
        );
    }
    golden.finish("frames");
}

#[test]
fn golden_secrets() {
    let mut golden = GoldenFile::read();
    let cache = CacheId::from_bytes([4; 16]);
    let context = SecretContext {
        cluster: cluster_id(),
        cache,
        recipient: node(3),
    };
    let opening = OpeningKey::from_identity(&ClusterFixture::identity(3));
    let sealing = opening.sealing_key();
    golden.check(
        "sealed-secret",
        b"a key of a cache".to_vec(),
        |secret| sealing.seal(&context, secret, [7; 32]).unwrap(),
        |sealed| opening.open(&context, sealed).map(|secret| secret.to_vec()),
    );
    let record = RecordContext {
        cluster: cluster_id(),
        author: node(3),
        cache,
        epoch: 2,
    };
    let key = ScopeKey::from_bytes([9; 32]);
    golden.check(
        "sealed-record",
        b"a record".to_vec(),
        |body| key.seal(&record, &[1; 24], body),
        |sealed| key.open(&record, &[1; 24], sealed),
    );
    let genesis = cache_genesis();
    let put = |(seed, epoch): &([u8; 32], u32)| {
        let grant = put_into_escrow(seed, &genesis, *epoch, &self::genesis(), [7; 32]);
        grant.unwrap().encode()
    };
    let open = |grant: &[u8]| {
        let grant = Signed::decode(grant).ok();
        let found = grant.and_then(|grant| open_escrow(&grant, &cluster_key(), cluster_id()));
        found
            .map(|found| (*found.owner_seed, found.epoch))
            .ok_or("it does not open")
    };
    golden.check("escrow", ([50; 32], 2), put, open);
    let text = |key: &String| key.clone().into_bytes();
    let parse = |bytes: &[u8]| {
        let key = String::from_utf8_lossy(bytes).parse::<ClusterKey>();
        key.map(|key| key.to_text())
    };
    golden.check("cluster-key", cluster_key().to_text(), text, parse);
    golden.finish("secrets");
}

fn cache_genesis() -> CacheGenesis {
    CacheGenesis {
        name: "main".parse().unwrap(),
        owner: node(50),
        nonce: [3; 16],
    }
}

/// Id derivations must not change either.
#[test]
fn golden_names() {
    let mut golden = GoldenFile::read();
    let same = |bytes: &Vec<u8>| bytes.clone();
    let read = |bytes: &[u8]| Ok::<_, ()>(bytes.to_vec());
    let cache = cache_genesis();
    let sealing_key = OpeningKey::from_identity(&ClusterFixture::identity(3)).sealing_key();
    let hash = NarHash::of(b"nar");
    for (name, bytes) in [
        ("cluster", cluster_id().as_bytes().to_vec()),
        ("cache", cache.cache_id().as_bytes().to_vec()),
        ("manifest", ManifestId::of(b"manifest").as_bytes().to_vec()),
        ("segment", segment(300, 1).id().as_bytes().to_vec()),
        ("nar-tag", NarTag::of(&hash).as_bytes().to_vec()),
        ("sealing-key", sealing_key.as_bytes().to_vec()),
        ("path-hash-of-tests", path_hash(1).as_bytes().to_vec()),
    ] {
        golden.check(&format!("name-{name}"), bytes, same, read);
    }
    golden.finish("names");
}

/// Changing the digests of the same logs requires new terms, or nodes of different versions
/// consider each other corrupt.
#[test]
fn golden_digests() {
    let mut golden = GoldenFile::read();
    let test = ClusterFixture::new();
    let mut writer = test.writer(1);
    writer.append(&[test.config(1), Record::Path(test.path(7))]);
    writer.append(&[Record::Have(vec![NarTag::from_bytes([1; 8])])]);
    let mut directory = test.directory();
    let mut log = MemoryLog::default();
    for segment in &writer.segments {
        directory.add_segment(segment, &mut log).unwrap();
    }
    let mut digests = Vec::new();
    for shard in 0..=u8::MAX {
        let digest = directory.shard_digest(shard);
        if digest != 0 {
            digests.push(shard);
            digests.extend(digest.to_le_bytes());
        }
    }
    let name = format!("digests-on-terms-{FOLD_VERSION}");
    let read = |bytes: &[u8]| Ok::<_, ()>(bytes.to_vec());
    golden.check(&name, digests, Vec::clone, read);
    golden.finish("digests");
}
