//! Reads and writes the files in which a node stores its membership of a cluster.
//!
//! ```text
//! cluster/genesis        the record that founded the cluster
//! cluster/cluster.key    the cluster's key, 0600; only on administrators
//! cluster/backup         that key with the genesis and peer addresses, ready to restore, 0600; a purge keeps it
//! cluster/invites        tickets whose uses this node counts, 0600
//! cluster/web-invites    public keys of those that were printed since 0.10.0, and so admit through a public URL
//! cluster/open-tickets   public keys and terms of the tickets without a use limit that it has printed, 0600
//! cluster/owners/<id>    keys of caches this node owns, 0600
//! cluster/readers/<id>   keys to read private caches, 0600
//! cluster/peers          addresses under which others were reached
//! cluster/cloned         exists once a clone (a second process with this node's identity) has run
//! cluster/joining        the ticket's addresses; exists until the first sync is complete
//! cluster/names          the names of other nodes
//! cluster/port           the port for members, if the default one was taken
//! cluster/outbox         paths that are not announced yet
//! cluster/temporary      exists if the membership ends soon, like that of a CI job's node
//! cluster/absent-until   the end of an absence in which this node may have missed removals
//! cluster/log/           the logs of all nodes
//! cluster/bucket/        the index of the cluster's bucket; rebuilt when it is lost
//! cluster/certificate    this node's certificate; the node is in a cluster when it is there
//! ```
//!
//! A node that leaves keeps the owner keys and read keys of its own caches in `left/<cluster id>/owners` and `readers`,
//! and restores them when it rejoins. `left/<cluster id>.id-kept-until` tells how long it may rejoin under its id.
//!
//! Small files hold one line of base64 each. The certificate is written last and removed first: a
//! crash in between leaves a node that is in no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use attic_p2p::Multiaddr;
use attic_p2p::ids::{CacheId, ClusterId, NodeId};
use attic_p2p::membership::backup::ClusterBackup;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::invite::{InviteTable, InviteTerms};
use attic_p2p::private::{EpochKey, EscrowedKey};
use attic_p2p::signed::Signed;
use data_encoding::BASE64;
use thiserror::Error;
use zeroize::Zeroizing;

use crate::config::data_dir::DataDir;
use crate::sys::file::{
    FileError, FileSecrecy, make_dir, read_file, read_list, read_secret, remove_file, replace_file,
};
use crate::sys::log::chain;
use crate::sys::task::blocking;

type Result<T, E = ClusterFileError> = std::result::Result<T, E>;

/// Gives typed access to the `cluster/` folder of the data directory. It is only a pair of paths, so any component may
/// clone it. Each file is replaced atomically, and all methods but `save_text` block on the disk.
#[derive(Clone, Debug)]
pub(crate) struct ClusterFiles {
    dir: PathBuf,
    left_dir: PathBuf,
}

#[derive(Clone, Debug)]
pub(crate) struct Credentials {
    pub(crate) genesis: ClusterGenesis,
    pub(crate) certificate: Signed<Certificate>,
    pub(crate) cluster_key: Option<ClusterKey>,
}

impl ClusterFiles {
    /// Locates the files below a data directory, without touching the disk.
    pub(crate) fn new(data: &DataDir) -> Self {
        Self {
            dir: data.cluster(),
            left_dir: data.left(),
        }
    }

    /// Returns the files that this node saved when it left `cluster`.
    fn saved_after_leaving(&self, cluster: ClusterId) -> Self {
        Self {
            dir: self.left_dir.join(cluster.to_string()),
            left_dir: self.left_dir.clone(),
        }
    }

    /// Loads the credentials. Returns `None` if this node is not in a cluster.
    ///
    /// **Errors**: a file is missing or damaged. The node must not start, as it would be mistaken for a different node.
    pub(crate) fn load(&self) -> Result<Option<Credentials>> {
        let certificate = |text: &str| Signed::decode(&decode(text)?).ok();
        let Some(certificate) = self.read(CERTIFICATE, read_file, certificate)? else {
            return Ok(None);
        };
        let genesis = |text: &str| ClusterGenesis::decode(&decode(text)?).ok();
        let genesis = self.read(GENESIS, read_file, genesis)?;
        Ok(Some(Credentials {
            genesis: genesis.ok_or_else(|| ClusterFileError::Damaged(self.path(GENESIS)))?,
            certificate,
            cluster_key: self.cluster_key()?,
        }))
    }

    /// Saves the credentials of a member that does not have to fetch the logs from other members first.
    pub(crate) fn save_as_founder(&self, credentials: &Credentials) -> Result<()> {
        make_dir(&self.dir)?;
        // A crash may have ended a join before it wrote the certificate.
        self.finish_joining()?;
        self.write_credentials(credentials)
    }

    /// Saves the credentials of a new member, which has yet to fetch the logs from the members at `addresses`.
    pub(crate) fn join(&self, credentials: &Credentials, addresses: &[Multiaddr]) -> Result<()> {
        make_dir(&self.dir)?;
        let text: String = addresses
            .iter()
            .map(|address| format!("{address}\n"))
            .collect();
        self.write_text(JOINING, &text)?;
        self.write_credentials(credentials)
    }

    /// Returns the addresses that were given to [`join`](Self::join), until the join is finished.
    pub(crate) fn joining_addresses(&self) -> Option<Vec<Multiaddr>> {
        self.path(JOINING).exists().then(|| self.addresses(JOINING))
    }

    pub(crate) fn finish_joining(&self) -> Result<()> {
        Ok(remove_file(&self.path(JOINING))?)
    }

    fn write_credentials(&self, credentials: &Credentials) -> Result<()> {
        for dir in [self.path(OWNERS), self.path(READERS), self.log_dir()] {
            make_dir(&dir)?;
        }
        self.write(GENESIS, &credentials.genesis.encode(), FileSecrecy::Public)?;
        if let Some(key) = &credentials.cluster_key {
            self.write_cluster_key(key)?;
            self.write_backup(key.clone(), credentials.genesis.clone())?;
        }
        self.write_certificate(&credentials.certificate)
    }

    /// Reads the cluster key. An unreadable file, such as a copy that root owns, must not keep the node from starting.
    fn cluster_key(&self) -> Result<Option<ClusterKey>> {
        match self.read(CLUSTER_KEY, read_secret, |text| text.trim().parse().ok()) {
            Err(ClusterFileError::File(error)) => {
                let remedy = "put it back with `attic-node cluster restore FILE`";
                tracing::error!(
                    cause = chain(&error),
                    "the cluster key cannot be read: {remedy}"
                );
                Ok(None)
            }
            key => key,
        }
    }

    pub(crate) fn write_cluster_key(&self, key: &ClusterKey) -> Result<()> {
        let text = Zeroizing::new(key.to_text() + "\n");
        let path = self.path(CLUSTER_KEY);
        Ok(replace_file(&path, &text, FileSecrecy::Secret)?)
    }

    pub(crate) fn remove_cluster_key(&self) -> Result<()> {
        remove_file(&self.path(BACKUP))?;
        Ok(remove_file(&self.path(CLUSTER_KEY))?)
    }

    /// Writes a backup file next to the cluster key, with the saved addresses of the peers, unless it is up to date.
    pub(crate) fn write_backup(&self, key: ClusterKey, genesis: ClusterGenesis) -> Result<()> {
        let peers = self.list(PEERS);
        let backup = ClusterBackup {
            key,
            genesis: Some(genesis),
            addresses: peers.lines().filter_map(|line| line.parse().ok()).collect(),
        };
        let text = Zeroizing::new(backup.to_text());
        let file = self.path(BACKUP);
        if !read_secret(&file).is_ok_and(|old| *Zeroizing::new(old) == *text) {
            replace_file(&file, &text, FileSecrecy::Secret)?;
        }
        Ok(())
    }

    pub(crate) fn write_certificate(&self, certificate: &Signed<Certificate>) -> Result<()> {
        self.write(CERTIFICATE, &certificate.encode(), FileSecrecy::Public)
    }

    /// Saves the keys of owned caches before this node leaves the cluster.
    pub(crate) fn save_owned_keys(&self, cluster: ClusterId) -> Result<()> {
        self.copy_owned_keys(&self.saved_after_leaving(cluster))
    }

    /// Restores the saved keys after rejoining. They remain saved after an error.
    pub(crate) fn restore_owned_keys(&self, cluster: ClusterId) -> Result<()> {
        let saved = self.saved_after_leaving(cluster);
        saved.copy_owned_keys(self)?;
        remove_dir(&saved.dir)
    }

    pub(crate) fn has_saved_keys(&self, cluster: ClusterId) -> bool {
        self.saved_after_leaving(cluster).path(OWNERS).exists()
    }

    /// Saves the Unix time until which this node may join `cluster` under its present id.
    pub(crate) fn keep_id_until(&self, cluster: ClusterId, until: u64) -> Result<()> {
        make_dir(&self.left_dir)?;
        let file = self.id_kept_until_file(cluster);
        Ok(replace_file(
            &file,
            &format!("{until}\n"),
            FileSecrecy::Public,
        )?)
    }

    pub(crate) fn id_kept_until(&self, cluster: ClusterId) -> Option<u64> {
        let text = read_file(&self.id_kept_until_file(cluster)).ok()?;
        text.trim().parse().ok()
    }

    fn id_kept_until_file(&self, cluster: ClusterId) -> PathBuf {
        self.left_dir.join(format!("{cluster}.id-kept-until"))
    }

    fn copy_owned_keys(&self, to: &Self) -> Result<()> {
        for cache in caches_in(&self.path(OWNERS))? {
            if let Some(seed) = self.owner_seed(&cache)?.map(Zeroizing::new) {
                to.write_owned(&cache, &seed, self.epoch_key(&cache)?)?;
            }
        }
        Ok(())
    }

    /// Saves the keys of caches that were in escrow, so that this node owns them. After an error it can be repeated.
    pub(crate) fn save_escrowed_keys(&self, caches: &[EscrowedKey]) -> Result<()> {
        for escrowed in caches {
            self.write_owned(&escrowed.cache, &escrowed.owner_seed, escrowed.epoch_key())?;
        }
        Ok(())
    }

    fn write_owned(&self, cache: &CacheId, seed: &[u8; 32], key: Option<EpochKey>) -> Result<()> {
        self.write_owner_seed(cache, seed)?;
        key.map_or(Ok(()), |key| self.write_epoch_key(cache, &key))
    }

    /// Ends the membership and removes all cluster state.
    pub(crate) fn leave(&self) -> Result<()> {
        remove_file(&self.path(CERTIFICATE))?;
        remove_dir(&self.dir)
    }

    pub(crate) fn mark_temporary(&self) -> Result<()> {
        Ok(self.write_text(TEMPORARY, "")?)
    }

    pub(crate) fn is_temporary(&self) -> bool {
        self.path(TEMPORARY).exists()
    }

    /// Records that this node was absent until `at`, for so long that the cluster may have forgotten the removals of
    /// paths that were pushed before then.
    pub(crate) fn record_absence(&self, at: u64) -> Result<()> {
        // Callers repeat this while the absence lasts, so the file is rewritten at most once a day.
        let recorded = self.absent_until();
        if recorded.is_none_or(|recorded| recorded.abs_diff(at) > 24 * 60 * 60) {
            self.write_text(ABSENT_UNTIL, &format!("{at}\n"))?;
        }
        Ok(())
    }

    /// Returns the time that [`record_absence`](Self::record_absence) last saved, in Unix seconds.
    pub(crate) fn absent_until(&self) -> Option<u64> {
        self.list(ABSENT_UNTIL).trim().parse().ok()
    }

    /// Returns the port for members that this node has chosen in place of the default one.
    pub(crate) fn port(&self) -> Option<u16> {
        self.list(PORT).trim().parse().ok()
    }

    pub(crate) fn write_port(&self, port: u16) -> Result<()> {
        make_dir(&self.dir)?;
        Ok(self.write_text(PORT, &format!("{port}\n"))?)
    }

    /// Reads the counted tickets that this node has issued. A damaged file reads as empty: new tickets are easily made.
    pub(crate) fn invites(&self) -> Result<InviteTable> {
        let parse = |text: &str| postcard::from_bytes(&decode(text)?).ok();
        let invites = self.read(INVITES, read_secret, parse);
        let warning = "damaged: tickets issued by this node are no longer valid";
        Ok(ignore_damage(invites, warning)?.unwrap_or_default())
    }

    pub(crate) fn write_invites(&self, invites: &InviteTable) -> Result<()> {
        let bytes = postcard::to_vec(invites).expect("plain data");
        self.write(INVITES, &bytes, FileSecrecy::Secret)
    }

    pub(crate) fn web_invites(&self) -> BTreeSet<NodeId> {
        let text = self.list(WEB_INVITES);
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    pub(crate) fn write_web_invites(&self, keys: &BTreeSet<NodeId>) -> Result<()> {
        let lines: Vec<String> = keys.iter().map(|key| format!("{key}\n")).collect();
        Ok(self.write_text(WEB_INVITES, &lines.concat())?)
    }

    /// Reads the list of the open tickets that this node has printed. The tickets stay valid if the list is lost.
    pub(crate) fn open_tickets(&self) -> Result<BTreeMap<NodeId, InviteTerms>> {
        let parse = |text: &str| postcard::from_bytes(&decode(text)?).ok();
        let tickets = self.read(OPEN_TICKETS, read_secret, parse);
        let warning = "damaged: `ticket list` lacks the open tickets that nobody has used";
        Ok(ignore_damage(tickets, warning)?.unwrap_or_default())
    }

    pub(crate) fn write_open_tickets(&self, tickets: &BTreeMap<NodeId, InviteTerms>) -> Result<()> {
        let bytes = postcard::to_vec(tickets).expect("plain data");
        self.write(OPEN_TICKETS, &bytes, FileSecrecy::Secret)
    }

    /// Reads the seed of a cache's owner key. Returns `None` if this node has no file for it.
    pub(crate) fn owner_seed(&self, cache: &CacheId) -> Result<Option<[u8; 32]>> {
        let parse = |text: &str| decode(text)?.as_slice().try_into().ok();
        self.read(&format!("{OWNERS}/{cache}"), read_secret, parse)
    }

    pub(crate) fn write_owner_seed(&self, cache: &CacheId, seed: &[u8; 32]) -> Result<()> {
        self.write_key(OWNERS, cache, seed)
    }

    /// Reads the newest read key of each private cache.
    pub(crate) fn epoch_keys(&self) -> Result<Vec<(CacheId, EpochKey)>> {
        let mut keys = Vec::new();
        for cache in caches_in(&self.path(READERS))? {
            keys.extend(self.epoch_key(&cache)?.map(|key| (cache, key)));
        }
        Ok(keys)
    }

    /// Skips a damaged key, which can be recovered from the logs or the owner key.
    fn epoch_key(&self, cache: &CacheId) -> Result<Option<EpochKey>> {
        let parse = |text: &str| EpochKey::from_bytes(&decode(text)?);
        let key = self.read(&format!("{READERS}/{cache}"), read_secret, parse);
        ignore_damage(key, "a damaged key is left out")
    }

    pub(crate) fn write_epoch_key(&self, cache: &CacheId, key: &EpochKey) -> Result<()> {
        self.write_key(READERS, cache, &key.to_bytes())
    }

    /// Reads the saved peer addresses. They are only hints, so invalid lines are skipped.
    pub(crate) fn peers(&self) -> Vec<Multiaddr> {
        self.addresses(PEERS)
    }

    fn addresses(&self, name: &str) -> Vec<Multiaddr> {
        let text = self.list(name);
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Removes all logs of a cluster that this node is not in.
    pub(crate) fn remove_logs(&self) -> Result<()> {
        remove_dir(&self.log_dir())
    }

    pub(crate) fn log_dir(&self) -> PathBuf {
        self.path("log")
    }

    pub(crate) fn bucket_dir(&self) -> PathBuf {
        self.path("bucket")
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Reads a text file that the node can do without. Returns an empty string if it is unreadable.
    pub(crate) fn list(&self, name: &str) -> String {
        read_list(&self.path(name)).unwrap_or_default()
    }

    pub(crate) fn write_text(&self, name: &str, text: &str) -> Result<(), FileError> {
        replace_file(&self.path(name), text, FileSecrecy::Public)
    }

    /// Runs `write_text` on the blocking pool. The write continues if the future is dropped.
    pub(crate) async fn save_text(
        &self,
        name: &'static str,
        text: String,
    ) -> Result<(), FileError> {
        let files = self.clone();
        blocking(move || files.write_text(name, &text)).await
    }

    /// Reads a small file, if it exists. The file counts as damaged if `parse` returns `None`.
    fn read<T>(
        &self,
        name: &str,
        read: fn(&Path) -> Result<String, FileError>,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        let path = self.path(name);
        let value = match read(&path) {
            Err(error) if error.is_not_found() => return Ok(None),
            text => parse(&Zeroizing::new(text?)),
        };
        value.map(Some).ok_or(ClusterFileError::Damaged(path))
    }

    /// Replaces a small file, durably.
    fn write(&self, name: &str, bytes: &[u8], secrecy: FileSecrecy) -> Result<()> {
        let line = Zeroizing::new(BASE64.encode(bytes) + "\n");
        Ok(replace_file(&self.path(name), &line, secrecy)?)
    }

    fn write_key(&self, dir: &str, cache: &CacheId, key: &[u8]) -> Result<()> {
        make_dir(&self.path(dir))?;
        self.write(&format!("{dir}/{cache}"), key, FileSecrecy::Secret)
    }
}

/// Returns the cache ids among the file names in `dir`, or none if `dir` does not exist.
fn caches_in(dir: &Path) -> Result<BTreeSet<CacheId>, FileError> {
    let list_error = |source| FileError::new("list", dir, source);
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries.map_err(list_error)?,
    };
    let mut caches = BTreeSet::new();
    for entry in entries {
        let name = entry.map_err(list_error)?.file_name();
        caches.extend(name.to_str().and_then(|name| name.parse::<CacheId>().ok()));
    }
    Ok(caches)
}

/// Removes a directory recursively, if it exists.
fn remove_dir(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::new("remove", dir, error).into())
        }
        _ => Ok(()),
    }
}

fn decode(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    Some(BASE64.decode(text.trim().as_bytes()).ok()?.into())
}

fn ignore_damage<T>(read: Result<Option<T>>, warning: &str) -> Result<Option<T>> {
    if let Err(ClusterFileError::Damaged(file)) = &read {
        tracing::warn!(file = %file.display(), "{warning}");
        return Ok(None);
    }
    read
}

#[derive(Debug, Error)]
pub enum ClusterFileError {
    #[error(
        "{} is missing or damaged, and no other node has it: put back a copy of it, or move its \
         folder `cluster` away, start the node, and join the cluster again",
        .0.display()
    )]
    Damaged(PathBuf),
    #[error(transparent)]
    File(FileError),
}

impl From<FileError> for ClusterFileError {
    fn from(error: FileError) -> Self {
        let is_damage = error.is_damage();
        match error {
            FileError::Io { path, .. } | FileError::Long(path, _) if is_damage => {
                Self::Damaged(path)
            }
            error => Self::File(error),
        }
    }
}

const CERTIFICATE: &str = "certificate";
const JOINING: &str = "joining";
const TEMPORARY: &str = "temporary";
const GENESIS: &str = "genesis";
const CLUSTER_KEY: &str = "cluster.key";
const INVITES: &str = "invites";
const WEB_INVITES: &str = "web-invites";
const OPEN_TICKETS: &str = "open-tickets";
const OWNERS: &str = "owners";
const READERS: &str = "readers";
const BACKUP: &str = "backup";
const PORT: &str = "port";
const ABSENT_UNTIL: &str = "absent-until";
pub(crate) const PEERS: &str = "peers";
pub(crate) const NAMES: &str = "names";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use attic_p2p::identity::Identity;
    use attic_p2p::membership::Role;
    use attic_p2p::membership::certificate::CertIssuer;
    use attic_p2p::membership::scopes::Scopes;

    use super::*;

    fn empty() -> (tempfile::TempDir, ClusterFiles) {
        let tmp = tempfile::tempdir().unwrap();
        let files = ClusterFiles::new(&DataDir::new(tmp.path()));
        (tmp, files)
    }

    fn credentials() -> Credentials {
        let key = ClusterKey::from_seed([1; 32]);
        let genesis = key.create_genesis("office".parse().unwrap(), [2; 16]);
        crate::cluster::membership::members::founder(&Identity::from_seed([3; 32]), genesis, key)
    }

    #[test]
    fn membership_survives_a_restart_and_ends_on_leaving() {
        let (_tmp, files) = empty();
        let credentials = credentials();
        assert!(files.load().unwrap().is_none());
        files.save_as_founder(&credentials).unwrap();
        let read = files.load().unwrap().unwrap();
        assert_eq!(read.genesis, credentials.genesis);
        assert_eq!(read.certificate, credentials.certificate);
        assert!(read.cluster_key.is_some());
        assert_eq!(read.certificate.value().role, Role::Keeper);
        assert_eq!(read.certificate.value().scopes, Scopes::all());
        assert_eq!(read.certificate.value().issuer, CertIssuer::Cluster);
        files.leave().unwrap();
        assert!(files.load().unwrap().is_none());
        files.leave().unwrap();
    }

    /// A departing node keeps its owner keys, which no other node has.
    #[test]
    fn rejoining_restores_only_keys_of_owned_caches() {
        let (_tmp, files) = empty();
        let [one, other] = [1, 2].map(|n| ClusterId::from_bytes([n; 16]));
        let [own, foreign] = [7, 8].map(|n| CacheId::from_bytes([n; 16]));
        files.write_owner_seed(&own, &[5; 32]).unwrap();
        for (cache, epoch) in [(own, 3), (foreign, 1)] {
            let key = EpochKey::derive(&[5; 32], epoch).unwrap();
            files.write_epoch_key(&cache, &key).unwrap();
        }
        files.save_owned_keys(one).unwrap();
        files.leave().unwrap();
        assert_eq!(files.owner_seed(&own).unwrap(), None);
        files.restore_owned_keys(other).unwrap();
        assert_eq!(files.owner_seed(&own).unwrap(), None, "of another cluster");
        // Restoring is idempotent.
        for _ in 0..2 {
            files.restore_owned_keys(one).unwrap();
            assert_eq!(files.owner_seed(&own).unwrap(), Some([5; 32]));
            let keys = files.epoch_keys().unwrap();
            let keys: Vec<_> = keys.iter().map(|(of, key)| (*of, key.epoch())).collect();
            assert_eq!(keys, [(own, 3)]);
        }
        assert!(!files.saved_after_leaving(one).dir.exists());
    }

    #[test]
    fn private_cache_keys_are_stored_with_mode_0600() {
        let (_tmp, files) = empty();
        assert!(files.epoch_keys().unwrap().is_empty());
        let cache = CacheId::from_bytes([7; 16]);
        for epoch in [1, 2] {
            let key = EpochKey::derive(&[1; 32], epoch).unwrap();
            files.write_epoch_key(&cache, &key).unwrap();
            let [(of, read)] = &files.epoch_keys().unwrap()[..] else {
                panic!("not one key");
            };
            assert_eq!((*of, read.to_bytes()), (cache, key.to_bytes()));
        }
        let file = files.path(READERS).join(cache.to_string());
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        fs::write(&file, "x").unwrap();
        assert!(files.epoch_keys().unwrap().is_empty());
    }

    #[test]
    fn damaged_invitations_read_as_empty() {
        let (_tmp, files) = empty();
        make_dir(&files.dir).unwrap();
        for damaged in [&b"x"[..], b"", b"AAAA\n", b"\xff"] {
            fs::write(files.path(INVITES), damaged).unwrap();
            fs::set_permissions(files.path(INVITES), fs::Permissions::from_mode(0o600)).unwrap();
            assert_eq!(files.invites().unwrap().list().count(), 0);
        }
    }

    #[test]
    fn damage_is_an_error_and_not_a_lone_node() {
        let (_tmp, files) = empty();
        for file in ["certificate", "genesis", "cluster.key"] {
            for damaged in [&b"x"[..], b"\xff"] {
                files.save_as_founder(&credentials()).unwrap();
                fs::write(files.dir.join(file), damaged).unwrap();
                assert!(
                    matches!(files.load(), Err(ClusterFileError::Damaged(path)) if path.ends_with(file))
                );
            }
        }
    }
}
