//! The node's ed25519 key pair, and the file that stores it.
//!
//! **Shape** of the file: one line of base64, the private key in libp2p's protobuf encoding (what
//! other libp2p programs call `PrivKey`). **Source**: libp2p specification, `peer-ids`.

use std::fmt::{Debug, Formatter, Result as FmtResult};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::atomic::{AtomicU32, Ordering};

use attic_store::atomic_file::{AtomicFile, PRIVATE_MODE};
use data_encoding::BASE64;
use libp2p_identity::{DecodingError, KeyType, Keypair, PeerId};
use thiserror::Error;

use crate::ids::NodeId;
use crate::signed::StatementSigner;

/// A node's key pair. `Debug` shows only the public id.
#[derive(Clone)]
pub struct Identity(Keypair);

impl Identity {
    /// Reads the identity in `file`, or creates one there if the file does not exist.
    ///
    /// A new identity is durable before this returns, and an existing file is never replaced: of
    /// two processes that start at once, one creates and both read the same key.
    pub fn load_or_create(file: &Path) -> Result<Self, IdentityError> {
        match Self::load(file) {
            Err(IdentityError::Io(.., source)) if source.kind() == io::ErrorKind::NotFound => {
                create(file).map_err(|source| IdentityError::Io("create", file.into(), source))?;
                Self::load(file)
            }
            loaded => loaded,
        }
    }

    /// Generates an identity without saving it.
    pub fn generate() -> Self {
        Self(Keypair::generate_ed25519())
    }

    /// Durably replaces the identity in `file`. An error leaves it unchanged, unless only the directory sync failed.
    pub fn replace(&self, file: &Path) -> Result<(), IdentityError> {
        let replaced = stage(file, &self.0).and_then(AtomicFile::commit).map(drop);
        replaced.map_err(|source| IdentityError::Io("replace", file.into(), source))
    }

    /// Reads the identity in `file`, which only its owner may access. Never changes the file.
    pub fn load(file: &Path) -> Result<Self, IdentityError> {
        let text = read_private(file)?;
        let keypair = decode(&text).map_err(|reason| IdentityError::Key(file.into(), reason))?;
        Ok(Self(keypair))
    }

    pub fn peer_id(&self) -> PeerId {
        self.0.public().to_peer_id()
    }

    /// The key pair, for the transport that proves this identity to peers.
    pub fn keypair(&self) -> &Keypair {
        &self.0
    }

    /// Derives an identity from `seed`, the 32 bytes of an ed25519 secret key.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(Keypair::ed25519_from_bytes(seed).expect("every 32 bytes are a seed"))
    }

    pub fn node_id(&self) -> NodeId {
        NodeId::from_peer_id(&self.peer_id()).expect("the key is an ed25519 one")
    }

    /// Derives a 32-byte secret from the key and `context`, for other kinds of keys.
    ///
    /// The secret reveals nothing about the key. `context` must be a hard-coded constant.
    pub fn derive_secret(&self, context: &str) -> [u8; 32] {
        let pair = self.0.clone().try_into_ed25519();
        let secret = pair.expect("the key is an ed25519 one").secret();
        blake3::derive_key(context, secret.as_ref())
    }
}

impl StatementSigner for Identity {
    fn public(&self) -> NodeId {
        self.node_id()
    }

    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        let signature = self.0.sign(bytes).expect("ed25519 signs everything");
        signature
            .try_into()
            .expect("ed25519 signatures are 64 bytes")
    }
}

impl Debug for Identity {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_tuple("Identity").field(&self.peer_id()).finish()
    }
}

#[derive(Debug, Error)]
pub enum IdentityError {
    /// The file cannot be opened, read or written.
    #[error("{0} identity {1}")]
    Io(&'static str, PathBuf, #[source] io::Error),
    /// Other users can access the file, so the key must be considered exposed.
    #[error("identity {0} has mode {1:04o}, wanted 0600")]
    Mode(PathBuf, u32),
    /// The file does not contain an ed25519 key. The reason never contains key material.
    #[error(
        "identity {0} holds no usable key ({1}): put back a copy of it, or delete it to make this another node, \
         which has to join its cluster again"
    )]
    Key(PathBuf, &'static str),
}

/// Reads a small file after checking that only its owner can access it.
fn read_private(file: &Path) -> Result<String, IdentityError> {
    let io = |source| IdentityError::Io("read", file.into(), source);
    let opened = File::open(file).map_err(io)?;
    let mode = opened.metadata().map_err(io)?.permissions().mode() & 0o7777;
    if mode & 0o077 != 0 && has_unix_permissions(file) {
        return Err(IdentityError::Mode(file.into(), mode));
    }
    let mut text = String::new();
    match opened.take(FILE_LEN_MAX).read_to_string(&mut text) {
        Ok(_) => Ok(text),
        // Bytes that are not UTF-8 become empty text, which the caller reports as an unusable key.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(String::new()),
        Err(error) => Err(io(error)),
    }
}

fn decode(text: &str) -> Result<Keypair, &'static str> {
    let bytes = BASE64
        .decode(text.trim_end().as_bytes())
        .map_err(|_| "not one line of base64")?;
    let keypair = Keypair::from_protobuf_encoding(&bytes)
        .map_err(|_: DecodingError| "not a libp2p private key")?;
    match keypair.key_type() {
        KeyType::Ed25519 => Ok(keypair),
        _ => Err("not an ed25519 key"),
    }
}

fn encode(keypair: &Keypair) -> io::Result<String> {
    let bytes = keypair.to_protobuf_encoding().map_err(io::Error::other)?;
    Ok(BASE64.encode(&bytes) + "\n")
}

/// Atomically writes a new key to `file`. Also succeeds if another process created the file first.
fn create(file: &Path) -> io::Result<()> {
    stage(file, &Keypair::generate_ed25519())?.commit_if_absent()
}

/// Writes `keypair` to a temporary file, which replaces `file` when it is committed.
fn stage(file: &Path, keypair: &Keypair) -> io::Result<AtomicFile> {
    let mut next = temporary_file(file)?;
    next.write_all(encode(keypair)?.as_bytes())?;
    Ok(next)
}

/// Creates a temporary file for `file`. Its name has the process id, since no lock excludes other processes.
fn temporary_file(file: &Path) -> io::Result<AtomicFile> {
    let mut temporary = file.as_os_str().to_owned();
    temporary.push(format!(".{}.tmp", process::id()));
    AtomicFile::create_via(temporary.into(), file, PRIVATE_MODE)
}

/// Whether the file system of `file` stores permissions. exFAT and many network shares report one
/// mode for all files. Assumes that it does if no probe file can be created.
pub fn has_unix_permissions(file: &Path) -> bool {
    static PROBES: AtomicU32 = AtomicU32::new(0);
    let number = PROBES.fetch_add(1, Ordering::Relaxed);
    let probe = temporary_file(&file.with_extension(number.to_string()));
    let mode = probe.and_then(|probe| probe.file().metadata());
    mode.map_or(true, |probe| probe.permissions().mode() & 0o077 == 0)
}

/// An ed25519 key takes 93 bytes; a file that is longer contains something else.
const FILE_LEN_MAX: u64 = 4096;

#[cfg(test)]
mod tests {
    use std::{fs, thread};

    use super::*;

    fn temp_key_file() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("identity.key");
        (dir, file)
    }

    fn file_with(text: &[u8], mode: u32) -> (tempfile::TempDir, PathBuf) {
        let (dir, file) = temp_key_file();
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        (dir, file)
    }

    #[test]
    fn a_created_identity_is_private_and_stays() {
        let (dir, file) = temp_key_file();
        let first = Identity::load_or_create(&file).unwrap();
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o600);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "drafts are removed");
        let again = Identity::load_or_create(&file).unwrap();
        assert_eq!(first.peer_id(), again.peer_id());
        assert!(first.peer_id().to_string().starts_with("12D3KooW"));
    }

    #[test]
    fn an_identity_replaces_another() {
        let (dir, file) = file_with(b"x", 0o600);
        for _ in 0..2 {
            let identity = Identity::generate();
            identity.replace(&file).unwrap();
            let read = Identity::load(&file).unwrap();
            assert_eq!(read.peer_id(), identity.peer_id());
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "drafts are removed");
    }

    #[test]
    fn a_missing_identity_is_not_created_by_load() {
        let (_dir, file) = temp_key_file();
        assert!(matches!(Identity::load(&file), Err(IdentityError::Io(..))));
        assert!(!file.exists());
    }

    #[test]
    fn a_readable_identity_is_refused_and_kept() {
        let (_dir, file) = file_with(b"x", 0o640);
        let error = Identity::load_or_create(&file).unwrap_err().to_string();
        assert!(error.ends_with("has mode 0640, wanted 0600"), "{error}");
        assert_eq!(fs::read(&file).unwrap(), b"x");
    }

    #[test]
    fn garbage_is_refused_and_kept() {
        let rsa_like = BASE64.encode(&[8, 0, 18, 1, 0]);
        let rows: [&[u8]; 6] = [
            b"",
            b"\n",
            b"not base64!",
            b"\xff\xfe",
            rsa_like.as_bytes(),
            &[b'A'; 8000],
        ];
        for text in rows {
            let (_dir, file) = file_with(text, 0o600);
            let error = Identity::load_or_create(&file).unwrap_err();
            assert!(matches!(error, IdentityError::Key(..)), "{text:?}: {error}");
            assert_eq!(fs::read(&file).unwrap(), text);
        }
    }

    #[test]
    fn a_key_that_wins_the_race_is_the_one_used() {
        let (_dir, file) = temp_key_file();
        let winner = Identity::load_or_create(&file).unwrap();
        create(&file).unwrap();
        assert_eq!(Identity::load(&file).unwrap().peer_id(), winner.peer_id());
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| Identity::load(&file).unwrap());
            }
        });
    }

    #[test]
    fn debug_does_not_show_the_key() {
        let (_dir, file) = temp_key_file();
        let identity = Identity::load_or_create(&file).unwrap();
        let secret = fs::read_to_string(&file).unwrap();
        assert!(!format!("{identity:?}").contains(secret.trim_end()));
    }
}
