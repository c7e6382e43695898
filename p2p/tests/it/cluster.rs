//! Fixtures for a test cluster: nodes with certificates, one cache, and records of that cache.

use std::sync::Arc;

use attic_p2p::directory::{Directory, KeylessUnsealer};
use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, ManifestId, NodeId, RecordId};
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::{CertIssuer, Certificate, CertificateSubject};
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::revocation::{Revocation, RevocationSubject};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::private::{EpochKey, Keyring, grant_read, put_into_escrow};
use attic_p2p::record::{
    CacheConfig, CacheGenesis, NarTag, PathRecord, PathRemovalRecord, Record, RemovalReason,
};
use attic_p2p::segment::{BODY_LEN_MAX, Segment, SegmentId, SegmentPosition};
use attic_p2p::signed::{Signed, StatementSigner};
use attic_store::{FileHash, NarHash, PathInfo, SecretKey, StoreDir, StorePath, StorePathHash};

/// The keys of a cluster and of its one cache.
pub(crate) struct ClusterFixture {
    pub(crate) key: ClusterKey,
    pub(crate) genesis: ClusterGenesis,
    owner: Identity,
    cache_key: SecretKey,
}

impl ClusterFixture {
    pub(crate) fn new() -> ClusterFixture {
        let key = ClusterKey::from_seed([200; 32]);
        let genesis = key.create_genesis("test".parse().unwrap(), [1; 16]);
        ClusterFixture {
            key,
            genesis,
            owner: Identity::from_seed([201; 32]),
            cache_key: SecretKey::generate("cache-1", [202; 32]).unwrap(),
        }
    }

    pub(crate) fn identity(number: u8) -> Identity {
        Identity::from_seed([number; 32])
    }

    pub(crate) fn certificate(&self, number: u8, scopes: Scopes) -> Signed<Certificate> {
        self.certificate_as(Role::Member, number, scopes)
    }

    pub(crate) fn certificate_as(
        &self,
        role: Role,
        number: u8,
        scopes: Scopes,
    ) -> Signed<Certificate> {
        let identity = ClusterFixture::identity(number);
        let holder = CertificateSubject {
            node: identity.node_id(),
            sealing_key: OpeningKey::from_identity(&identity).sealing_key(),
            role,
            scopes,
        };
        let cluster = self.genesis.cluster_id();
        let now = UnixTime(1_800_000_000);
        let certificate = Certificate::new(cluster, holder, CertIssuer::Cluster, now, [number; 16]);
        Signed::new(certificate, &self.key)
    }

    /// The certificate of node `number`, with all scopes, as a record.
    pub(crate) fn member(&self, number: u8) -> Record {
        Record::Member(self.certificate(number, Scopes::all()))
    }

    pub(crate) fn revocation(&self, node: NodeId, upto_seq: u64) -> Record {
        let cluster = self.genesis.cluster_id();
        let at = UnixTime(1_800_000_000);
        let mut revocation = Revocation::new(cluster, RevocationSubject::Node(node), at);
        revocation.upto_seq = Some(upto_seq);
        Record::Revoke(Signed::new(revocation, &self.key))
    }

    pub(crate) fn end_of_cache(&self, key: &ClusterKey) -> Record {
        let cluster = self.genesis.cluster_id();
        let subject = RevocationSubject::Cache(self.cache());
        let revocation = Revocation::new(cluster, subject, UnixTime(1_800_000_000));
        Record::Revoke(Signed::new(revocation, key))
    }

    fn cache_genesis(&self) -> CacheGenesis {
        CacheGenesis {
            name: "main".parse().unwrap(),
            owner: self.owner.public(),
            nonce: [3; 16],
        }
    }

    pub(crate) fn cache(&self) -> CacheId {
        self.cache_genesis().cache_id()
    }

    pub(crate) fn config(&self, version: u64) -> Record {
        self.config_of(self.cache_genesis(), version, None)
    }

    /// The cache's first configuration, with a retention period in seconds.
    pub(crate) fn config_with_retention(&self, retention: Option<u64>) -> Record {
        self.config_of(self.cache_genesis(), 1, retention)
    }

    /// Another cache, of this name.
    pub(crate) fn other_cache(&self, name: &str, nonce: u8) -> (CacheId, Record) {
        let genesis = CacheGenesis {
            name: name.parse().unwrap(),
            nonce: [nonce; 16],
            ..self.cache_genesis()
        };
        (genesis.cache_id(), self.config_of(genesis, 1, None))
    }

    fn config_of(&self, genesis: CacheGenesis, version: u64, retention: Option<u64>) -> Record {
        let config = CacheConfig {
            version,
            public_keys: vec![self.cache_key.public()],
            priority: 40,
            public: true,
            store_dir: StoreDir::default(),
            retention,
            ..CacheConfig::new(genesis)
        };
        Record::Cache(Signed::new(config, &self.owner))
    }

    /// The `number`-th path, signed by the cache, with five references.
    pub(crate) fn path(&self, number: u32) -> PathRecord {
        self.sign(self.unsigned_path(number))
    }

    /// The `number`-th path, signed by the cache, with `count` references.
    pub(crate) fn long_path(&self, number: u32, count: u32) -> PathRecord {
        let mut record = self.unsigned_path(number);
        let reference = |n| StorePath::new(path_hash(n), "texlive-package-2024.1").unwrap();
        record.info.references = (0..count).map(reference).collect();
        self.sign(record)
    }

    fn sign(&self, mut record: PathRecord) -> PathRecord {
        let fingerprint = record.info.fingerprint(&StoreDir::default());
        record
            .info
            .add_signature(self.cache_key.sign(fingerprint.as_ref()));
        record
    }

    pub(crate) fn unsigned_path(&self, number: u32) -> PathRecord {
        let reference = |offset: u32| {
            let name = format!("dependency-{offset}-1.2.3");
            StorePath::new(path_hash(number + offset), &name).unwrap()
        };
        let name = format!("package-{number}-2.12.1");
        let bytes = number.to_le_bytes();
        let info = PathInfo {
            references: (0..5).map(reference).collect(),
            deriver: StorePath::new(path_hash(number + 9), &format!("{name}.drv")).ok(),
            ..PathInfo::new(
                StorePath::new(path_hash(number), &name).unwrap(),
                NarHash::of(&bytes),
                226_560,
            )
        };
        PathRecord {
            cache: self.cache(),
            info,
            file_hash: FileHash::of(&bytes),
            file_size: 50_000,
            manifest: ManifestId::of(&bytes),
            used_at: UnixTime(0),
            renews: Vec::new(),
            origin: Default::default(),
            seen_quarantine: None,
            pushers: Default::default(),
        }
    }

    pub(crate) fn directory(&self) -> Directory {
        Directory::new(self.genesis.clone(), Arc::new(KeylessUnsealer))
    }

    /// The cache's configuration, marked private.
    pub(crate) fn private_config(&self, version: u64) -> Record {
        let Record::Cache(open) = self.config(version) else {
            unreachable!("a configuration");
        };
        let config = CacheConfig {
            public: false,
            ..open.value().clone()
        };
        Record::Cache(Signed::new(config, &self.owner))
    }

    /// The readers' keyring for an epoch.
    pub(crate) fn keyring(&self, epoch: u32) -> Keyring {
        let mut keyring = Keyring::new(self.genesis.cluster_id());
        let key = EpochKey::derive(&[204; 32], epoch).unwrap();
        assert!(keyring.insert(self.cache(), key));
        keyring
    }

    /// A grant to read the cache, to node `number`, signed by this key.
    pub(crate) fn read_grant(&self, number: u8, epoch: u32, issuer: &Identity) -> Record {
        let certificate = self.certificate(number, Scopes::all());
        let key = EpochKey::derive(&[204; 32], epoch).unwrap();
        let genesis = self.cache_genesis();
        let random = [number; 32];
        let grant = grant_read(issuer, &genesis, &key, certificate.value(), random);
        Record::Grant(grant.unwrap())
    }

    /// An escrow grant signed with seed `owner`. The real owner is 201.
    pub(crate) fn escrow(&self, owner: u8, epoch: u32) -> Record {
        let genesis = self.cache_genesis();
        let grant = put_into_escrow(&[owner; 32], &genesis, epoch, &self.genesis, [owner; 32]);
        Record::Grant(grant.unwrap())
    }

    pub(crate) fn owner(&self) -> &Identity {
        &self.owner
    }

    pub(crate) fn load(&self, log: &mut MemoryLog) -> Directory {
        Directory::load(self.genesis.clone(), Arc::new(KeylessUnsealer), log).unwrap()
    }

    /// A log that begins with the certificate of node `number`, who may write everything.
    pub(crate) fn writer(&self, number: u8) -> TestLogWriter {
        let mut writer = self.newcomer(number);
        writer.append(&[self.member(number)]);
        writer
    }

    /// An empty log.
    pub(crate) fn newcomer(&self, number: u8) -> TestLogWriter {
        let cluster = self.genesis.cluster_id();
        TestLogWriter {
            identity: ClusterFixture::identity(number),
            position: SegmentPosition {
                cluster,
                seq: 1,
                prev: SegmentId::before_first(&cluster),
                hlc: 1,
            },
            segments: Vec::new(),
        }
    }
}

pub(crate) fn node(number: u8) -> NodeId {
    ClusterFixture::identity(number).node_id()
}

pub(crate) fn path_hash(number: u32) -> StorePathHash {
    let hash = blake3::hash(&number.to_le_bytes());
    StorePathHash::from_bytes(*hash.as_bytes().first_chunk().unwrap())
}

pub(crate) fn tag(number: u32) -> NarTag {
    NarTag::of(&NarHash::of(&number.to_le_bytes()))
}

pub(crate) fn del(dots: Vec<RecordId>) -> Record {
    del_for(&dots, RemovalReason::Removed)
}

pub(crate) fn del_for(dots: &[RecordId], reason: RemovalReason) -> Record {
    let dots = dots.to_vec();
    Record::Remove(PathRemovalRecord { dots, reason })
}

/// A log author, honest or not.
#[derive(Clone)]
pub(crate) struct TestLogWriter {
    pub(crate) identity: Identity,
    pub(crate) position: SegmentPosition,
    pub(crate) segments: Vec<Segment>,
}

impl TestLogWriter {
    pub(crate) fn node(&self) -> NodeId {
        self.identity.node_id()
    }

    /// The dot of the next segment's first record.
    pub(crate) fn next_dot(&self) -> RecordId {
        RecordId {
            node: self.node(),
            seq: self.position.seq,
            index: 0,
        }
    }

    pub(crate) fn append(&mut self, records: &[Record]) -> Segment {
        let encoded = records.iter().map(|record| record.encode().unwrap());
        let body: Vec<u8> = encoded.collect::<Vec<_>>().concat();
        assert!(body.len() <= BODY_LEN_MAX);
        let segment = Segment::append(&self.identity, self.position, &body).unwrap();
        self.push(segment)
    }

    /// Appends records encrypted with `keyring`.
    pub(crate) fn append_sealed(
        &mut self,
        keyring: &Keyring,
        cache: CacheId,
        records: &[Record],
    ) -> Segment {
        let node = self.node();
        let seq = self.position.seq;
        let seal = |(index, record): (u8, &Record)| {
            let mut nonce = [index; 24];
            nonce[..8].copy_from_slice(&seq.to_le_bytes());
            keyring.seal(node, cache, record, nonce).unwrap()
        };
        let sealed: Vec<Record> = (0..).zip(records).map(seal).collect();
        self.append(&sealed)
    }

    /// Restates these records, one part for each.
    pub(crate) fn checkpoint(&mut self, entries: &[(u64, u16, Record)]) {
        let parts = entries.len() as u32;
        for (part, (seq, index, record)) in (0..).zip(entries) {
            let body = Segment::checkpoint_entry(*seq, *index, &record.encode().unwrap());
            let segment =
                Segment::checkpoint(&self.identity, self.position, (part, parts), &body).unwrap();
            self.push(segment);
        }
    }

    fn push(&mut self, segment: Segment) -> Segment {
        self.position.seq += 1;
        self.position.prev = segment.id();
        self.position.hlc += 1;
        self.segments.push(segment.clone());
        segment
    }
}
