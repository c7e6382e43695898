//! Rotates and ends signing keys in the copy simulation. Grants are not modelled: a member has all keys it knows of.

use attic_p2p::ids::CacheId;
use attic_p2p::record::{AddedPathSignatures, CacheConfig, PathRecord, Record, SignatureNotes};
use attic_p2p::signed::Signed;
use attic_store::{PublicKey, SecretKey};

use crate::copies::member::is_by;
use crate::copies::path::SimulatedPath;
use crate::copies::{CopySimulation, OWNER, SigningKeys};

impl SigningKeys {
    pub(super) fn new() -> SigningKeys {
        let mut keys = SigningKeys(Vec::new());
        keys.generate();
        keys
    }

    pub(super) fn first(&self) -> PublicKey {
        self.0[0].public()
    }

    /// Replaces the signatures of a record with those of the cache's keys.
    pub(super) fn sign(&self, config: &CacheConfig, record: &mut PathRecord) {
        let fingerprint = record.info.fingerprint(&config.store_dir);
        record.info.signatures.clear();
        for key in &self.0 {
            if config.public_keys.contains(&key.public()) {
                record.info.add_signature(key.sign(fingerprint.as_ref()));
            }
        }
    }

    fn generate(&mut self) -> PublicKey {
        let number = self.0.len();
        let key = SecretKey::generate(&format!("office-{number}"), [number as u8; 32]);
        self.0.push(key.expect("a key's name"));
        self.0[number].public()
    }
}

impl CopySimulation {
    /// Ends the old key of a cache if it has one, and rotates its key otherwise.
    pub(super) fn change_key(&mut self, cache: CacheId) {
        let mut config = self.members[OWNER]
            .directory()
            .cache(cache)
            .expect("the owner has its caches")
            .clone();
        config.version += 1;
        if let Some(old) = config.public_keys.get(1).cloned() {
            self.log_step(format!("{} ends", old.name()));
            config.drop_key(&old);
            self.prepare_end(cache, &old);
        } else {
            let key = self.keys.generate();
            self.log_step(format!("{cache} rotates to {}", key.name()));
            config.rotate_key(key, None);
        }
        let record = Record::Cache(Signed::new(config, &self.credentials.owner));
        self.members[OWNER].append(vec![record]);
    }

    /// Signs the paths that would end with `old`.
    fn prepare_end(&mut self, cache: CacheId, old: &PublicKey) {
        for from in self.running() {
            self.fetch_logs(OWNER, from);
        }
        self.sign_again(OWNER, cache);
        let ended_keys = vec![old.name().to_owned()];
        self.members[OWNER].append(vec![Record::Notes(SignatureNotes {
            cache,
            ended_keys,
            paths: Vec::new(),
        })]);
    }

    /// Signs with the current key: the owner all paths, and any other member those pushed to it.
    pub(super) fn sign_again(&mut self, at: usize, cache: CacheId) {
        let member = &self.members[at];
        if !member.may_write() {
            return;
        }
        let mut notes = Vec::new();
        for path in self.paths_of(cache) {
            let own = member.own_record(path);
            if at != OWNER && own.is_none() {
                continue;
            }
            let mut builds: Vec<PathRecord> = member
                .announced(path)
                .into_iter()
                .filter_map(|build| member.find_version(build))
                .collect();
            if let Some(own) = &own
                && builds
                    .iter()
                    .all(|record| record.info.nar_hash != own.info.nar_hash)
            {
                builds.push(own.clone());
            }
            let config = member.config(path);
            if builds
                .iter()
                .all(|record| is_by(&config.public_keys[0], record))
            {
                continue;
            }
            let mut signatures = Vec::new();
            for mut record in builds {
                self.keys.sign(config, &mut record);
                signatures.extend(record.info.signatures);
            }
            notes.push(AddedPathSignatures {
                hash: path.hash,
                signatures,
            });
        }
        if !notes.is_empty() {
            self.members[at].append(vec![Record::Notes(SignatureNotes {
                cache,
                ended_keys: Vec::new(),
                paths: notes,
            })]);
        }
    }

    fn paths_of(&self, cache: CacheId) -> Vec<SimulatedPath> {
        self.paths
            .iter()
            .copied()
            .filter(|path| path.cache == cache)
            .collect()
    }
}
