//! Keys and signed records of a simulated cluster, all derived from a seed.

use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::{CertIssuer, Certificate, CertificateSubject};
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::revocation::{Revocation, RevocationSubject};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{CacheConfig, CacheGenesis, PathRecord, Record};
use attic_p2p::signed::Signed;
use attic_store::{FileHash, NarHash, PathInfo, SecretKey, StoreDir, StorePath, StorePathHash};

/// Start of the simulation, in Unix seconds.
pub(crate) const EPOCH: u64 = 1_800_000_000;

/// The keys of a cluster and of its one cache.
pub struct ClusterCredentials {
    seed: u64,
    pub(crate) key: ClusterKey,
    /// The record that founds the cluster.
    pub genesis: ClusterGenesis,
    pub(crate) owner: Identity,
    cache_key: SecretKey,
    /// A forger's key with the same name as the cache's.
    other_key: SecretKey,
}

impl ClusterCredentials {
    /// The same seed gives the same keys.
    pub fn new(seed: u64) -> ClusterCredentials {
        let key = ClusterKey::from_seed(derive(seed, "cluster", 0));
        let name = "office".parse().expect("a cluster's name");
        let nonce = *derive(seed, "nonce", 0).first_chunk().expect("16 of 32");
        let cache_key = |what| {
            let key = SecretKey::generate("office-1", derive(seed, what, 0));
            key.expect("a key's name")
        };
        ClusterCredentials {
            seed,
            genesis: key.create_genesis(name, nonce),
            key,
            owner: Identity::from_seed(derive(seed, "owner", 0)),
            cache_key: cache_key("cache"),
            other_key: cache_key("other"),
        }
    }

    /// The identity of the `number`-th node.
    pub fn identity(&self, number: usize) -> Identity {
        Identity::from_seed(derive(self.seed, "node", number))
    }

    /// A certificate of the cluster, made when the simulation begins.
    pub fn certificate(&self, of: &Identity, scopes: Scopes) -> Signed<Certificate> {
        self.certificate_as(of, scopes, Role::Member)
    }

    pub(crate) fn certificate_as(
        &self,
        of: &Identity,
        scopes: Scopes,
        role: Role,
    ) -> Signed<Certificate> {
        let holder = CertificateSubject {
            node: of.node_id(),
            sealing_key: OpeningKey::from_identity(of).sealing_key(),
            role,
            scopes,
        };
        let cluster = self.genesis.cluster_id();
        let serial = *of.node_id().as_bytes().first_chunk().expect("16 of 32");
        let issuer = CertIssuer::Cluster;
        let certificate = Certificate::new(cluster, holder, issuer, UnixTime(EPOCH), serial);
        Signed::new(certificate, &self.key)
    }

    /// Revokes `node`, invalidating its log beyond `upto_seq`.
    pub(crate) fn revocation(&self, node: NodeId, upto_seq: u64) -> Signed<Revocation> {
        let cluster = self.genesis.cluster_id();
        let mut revocation =
            Revocation::new(cluster, RevocationSubject::Node(node), UnixTime(EPOCH));
        revocation.upto_seq = Some(upto_seq);
        Signed::new(revocation, &self.key)
    }

    fn cache_genesis(&self) -> CacheGenesis {
        CacheGenesis {
            name: "main".parse().expect("a cache's name"),
            owner: self.owner.node_id(),
            nonce: [3; 16],
        }
    }

    /// The cluster's cache.
    pub fn cache(&self) -> CacheId {
        self.cache_genesis().cache_id()
    }

    /// The record that sets the cache up.
    pub fn config(&self) -> Record {
        Record::Cache(Signed::new(self.first_config(), &self.owner))
    }

    pub(crate) fn first_config(&self) -> CacheConfig {
        CacheConfig {
            version: 1,
            public_keys: vec![self.cache_key.public()],
            priority: 40,
            public: true,
            store_dir: StoreDir::default(),
            ..CacheConfig::new(self.cache_genesis())
        }
    }

    /// The `number`-th path, of `len` bytes, signed by the cache.
    pub fn path(&self, number: usize, len: u64) -> PathRecord {
        self.signed(number, len, &self.cache_key)
    }

    /// A path that the cache never had, signed with a key that only has the right name.
    pub(crate) fn forged_path(&self, number: usize) -> PathRecord {
        self.signed(FORGED_FROM + number, 1 << 20, &self.other_key)
    }

    fn signed(&self, number: usize, len: u64, key: &SecretKey) -> PathRecord {
        let name = format!("package-{number}-2.12.1");
        let references = (1..=REFERENCES).map(|back| {
            let number = number.saturating_sub(back);
            store_path(number, &format!("package-{number}-2.12.1"))
        });
        let content = derive(self.seed, "nar", number);
        let mut path = PathRecord {
            cache: self.cache(),
            info: PathInfo {
                references: references.collect(),
                deriver: Some(store_path(usize::MAX - number, &format!("{name}.drv"))),
                ..PathInfo::new(store_path(number, &name), NarHash::of(&content), 3 * len)
            },
            file_hash: FileHash::of(&content),
            file_size: len,
            manifest: ManifestId::of(&content),
            used_at: UnixTime(0),
            renews: Vec::new(),
            origin: Default::default(),
            seen_quarantine: None,
            pushers: Default::default(),
        };
        let fingerprint = path.info.fingerprint(&StoreDir::default());
        path.info.add_signature(key.sign(fingerprint.as_ref()));
        path
    }
}

fn store_path(number: usize, name: &str) -> StorePath {
    let hash = blake3::hash(&number.to_le_bytes());
    let hash = *hash.as_bytes().first_chunk().expect("20 of 32 bytes");
    StorePath::new(StorePathHash::from_bytes(hash), name).expect("a path's name")
}

fn derive(seed: u64, what: &str, number: usize) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.update(what.as_bytes());
    hasher.update(&number.to_le_bytes());
    *hasher.finalize().as_bytes()
}

/// A typical number of references per path.
const REFERENCES: usize = 5;
/// First number used for forged paths.
const FORGED_FROM: usize = 1 << 32;
