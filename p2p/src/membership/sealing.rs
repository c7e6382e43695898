//! *Seals* (encrypts) a cache's keys for one node, and a private cache's log records for those that share its key.
//!
//! Both kinds of envelope authenticate their context, so they cannot be reused elsewhere:
//!
//! - a **sealed secret** is for one node. The sender derives a key from an ephemeral X25519 key pair and the
//!   recipient's [`SealingKey`]. The sender is authenticated only by the enclosing signature.
//! - a **sealed record** is for all nodes with a private cache's [`ScopeKey`]. The author is part of the context, so a
//!   node without the key cannot republish a record as its own.
//!
//! The cipher is XChaCha20-Poly1305. Its 24-byte nonce may be random, so there is no counter for a restored disk to
//! roll back. Callers supply the random bytes. Reusing them with a key exposes the plaintext.

use std::fmt::{Debug, Formatter, Result as FmtResult};

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use ed25519_dalek::VerifyingKey;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use x25519_dalek::{PublicKey, SharedSecret, StaticSecret};
use zeroize::Zeroizing;

use crate::identity::Identity;
use crate::ids::{CacheId, ClusterId, NodeId};
use crate::membership::genesis::ClusterKey;

/// The public key that a node's secrets are sealed to. Part of its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SealingKey([u8; 32]);

impl SealingKey {
    /// Converts the cluster's public key to X25519, so secrets can be sealed to it while its holder is offline.
    ///
    /// **Errors**: [`SealError::Key`] for an invalid public key. **Source**: RFC 7748, section 4.1.
    /// IACR ePrint 2021/509 shows that one key may both sign and decrypt with this construction.
    pub fn of_cluster(cluster_key: &NodeId) -> Result<Self, SealError> {
        let key = VerifyingKey::from_bytes(cluster_key.as_bytes()).map_err(|_| SealError::Key)?;
        Ok(Self(key.to_montgomery().to_bytes()))
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Seals `secret` for the owner of this key. `random` must be fresh for every call.
    ///
    /// **Shape**: the 32-byte ephemeral public key, the ciphertext, a 16-byte tag. **Errors**:
    /// [`SealError::Length`] beyond [`SECRET_LEN_MAX`]; [`SealError::Key`] for a low-order key.
    pub fn seal(
        &self,
        context: &SecretContext,
        secret: &[u8],
        random: [u8; 32],
    ) -> Result<Vec<u8>, SealError> {
        if secret.len() > SECRET_LEN_MAX {
            return Err(SealError::Length);
        }
        let message_key = StaticSecret::from(random);
        let message_public = PublicKey::from(&message_key);
        let shared = message_key.diffie_hellman(&PublicKey::from(self.0));
        let key = agreed_key(&shared, message_public.as_bytes(), self)?;
        let encrypted = encrypt(&key, &ONLY_NONCE, secret, &context.encode());
        Ok([&message_public.as_bytes()[..], &encrypted].concat())
    }
}

/// The private key that opens a node's sealed secrets. `Debug` shows nothing. Wiped on drop.
#[derive(Clone)]
pub struct OpeningKey(StaticSecret);

impl OpeningKey {
    pub fn from_identity(identity: &Identity) -> Self {
        Self(identity.derive_secret(OPENING_KEY_CONTEXT).into())
    }

    /// The opening key derived from the cluster key.
    pub fn of_cluster(key: &ClusterKey) -> Self {
        Self(StaticSecret::from(key.opening_secret()))
    }

    /// Its public half, for the certificate.
    pub fn sealing_key(&self) -> SealingKey {
        SealingKey(PublicKey::from(&self.0).to_bytes())
    }

    /// Opens a secret sealed to [`OpeningKey::sealing_key`] in the same context.
    pub fn open(
        &self,
        context: &SecretContext,
        sealed: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, SealError> {
        let (message_public, encrypted) =
            sealed.split_first_chunk::<32>().ok_or(SealError::Length)?;
        if encrypted.len() > SECRET_LEN_MAX + TAG_LEN {
            return Err(SealError::Length);
        }
        let shared = self.0.diffie_hellman(&PublicKey::from(*message_public));
        let key = agreed_key(&shared, message_public, &self.sealing_key())?;
        decrypt(&key, &ONLY_NONCE, encrypted, &context.encode()).map(Zeroizing::new)
    }
}

impl Debug for OpeningKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("OpeningKey(…)")
    }
}

/// The authenticated context of a sealed secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretContext {
    pub cluster: ClusterId,
    pub cache: CacheId,
    pub recipient: NodeId,
}

impl SecretContext {
    fn encode(&self) -> Vec<u8> {
        let cluster = self.cluster.as_bytes();
        let cache = self.cache.as_bytes();
        [&cluster[..], cache, self.recipient.as_bytes()].concat()
    }
}

/// The key that the readers of a private cache share until it is rotated. `Debug` shows nothing. Wiped on drop.
#[derive(Clone)]
pub struct ScopeKey(Zeroizing<[u8; 32]>);

impl ScopeKey {
    /// The key with these bytes, which must be random.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// The key bytes. Share them only sealed to a reader.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Encrypts the body of a record. `nonce` must be fresh for every call.
    ///
    /// **Shape**: the body encrypted, 16 bytes of tag. The nonce is not part of it.
    pub fn seal(&self, context: &RecordContext, nonce: &[u8; NONCE_LEN], body: &[u8]) -> Vec<u8> {
        encrypt(&self.record_key(), nonce, body, &context.encode())
    }

    /// Decrypts the body of a record. Allocates as much as `encrypted` is long, so the caller must bound that.
    pub fn open(
        &self,
        context: &RecordContext,
        nonce: &[u8; NONCE_LEN],
        encrypted: &[u8],
    ) -> Result<Vec<u8>, SealError> {
        decrypt(&self.record_key(), nonce, encrypted, &context.encode())
    }

    fn record_key(&self) -> CipherKey {
        Zeroizing::new(blake3::derive_key(RECORD_KEY_CONTEXT, &self.0[..]))
    }
}

impl Debug for ScopeKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("ScopeKey(…)")
    }
}

/// The authenticated context of a sealed record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordContext {
    pub cluster: ClusterId,
    pub cache: CacheId,
    /// The generation of the cache's key, which rises with each rotation.
    pub epoch: u64,
    pub author: NodeId,
}

impl RecordContext {
    fn encode(&self) -> Vec<u8> {
        let cluster = self.cluster.as_bytes();
        let cache = self.cache.as_bytes();
        let epoch = self.epoch.to_be_bytes();
        [&cluster[..], cache, &epoch, self.author.as_bytes()].concat()
    }
}

/// Why something was not sealed or opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SealError {
    /// Shorter than an envelope, or longer than a secret may be.
    #[error("sealed secret has a length out of bounds")]
    Length,
    /// An invalid or low-order public key.
    #[error("sealing key gives no secret")]
    Key,
    /// Wrong key, wrong context or damaged data.
    #[error("sealed data cannot be decrypted")]
    Decryption,
}

/// Longest secret that is sealed to a node, in bytes.
pub const SECRET_LEN_MAX: usize = 4096;
/// Length of the nonce of a sealed record, in bytes.
pub const NONCE_LEN: usize = 24;

const TAG_LEN: usize = 16;
/// Every agreed key encrypts one message, so its nonce need not vary.
const ONLY_NONCE: [u8; NONCE_LEN] = [0; NONCE_LEN];
const OPENING_KEY_CONTEXT: &str = "attic-node sealing key 1";
const AGREED_KEY_CONTEXT: &str = "attic-node sealed secret 1";
const RECORD_KEY_CONTEXT: &str = "attic-node sealed record 1";

type CipherKey = Zeroizing<[u8; 32]>;

/// Derives the key of one message. It covers both public keys, so it is bound to this sender and recipient.
fn agreed_key(
    shared: &SharedSecret,
    from: &[u8; 32],
    to: &SealingKey,
) -> Result<CipherKey, SealError> {
    if !shared.was_contributory() {
        return Err(SealError::Key);
    }
    let mut hasher = blake3::Hasher::new_derive_key(AGREED_KEY_CONTEXT);
    hasher.update(shared.as_bytes()).update(from).update(&to.0);
    Ok(Zeroizing::new(*hasher.finalize().as_bytes()))
}

fn encrypt(key: &[u8; 32], nonce: &[u8; NONCE_LEN], msg: &[u8], aad: &[u8]) -> Vec<u8> {
    XChaCha20Poly1305::new(key.into())
        .encrypt(&XNonce::from(*nonce), Payload { msg, aad })
        .expect("messages are far below the cipher's 256 GiB")
}

fn decrypt(
    key: &[u8; 32],
    nonce: &[u8; NONCE_LEN],
    msg: &[u8],
    aad: &[u8],
) -> Result<Vec<u8>, SealError> {
    XChaCha20Poly1305::new(key.into())
        .decrypt(&XNonce::from(*nonce), Payload { msg, aad })
        .map_err(|_| SealError::Decryption)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signed::StatementSigner;

    const HERE: SecretContext = SecretContext {
        cluster: ClusterId::from_bytes([1; 16]),
        cache: CacheId::from_bytes([2; 16]),
        recipient: NodeId::from_bytes([3; 32]),
    };
    const RECORD: RecordContext = RecordContext {
        cluster: HERE.cluster,
        cache: HERE.cache,
        epoch: 1,
        author: NodeId::from_bytes([3; 32]),
    };

    fn opening_key(seed: u8) -> OpeningKey {
        OpeningKey::from_identity(&Identity::from_seed([seed; 32]))
    }

    #[test]
    fn the_recipient_alone_opens_a_secret() {
        let mine = opening_key(1);
        let other = opening_key(2);
        let sealed = mine.sealing_key().seal(&HERE, b"secret", [7; 32]).unwrap();
        assert_eq!(mine.open(&HERE, &sealed).unwrap()[..], *b"secret");
        assert_eq!(other.open(&HERE, &sealed), Err(SealError::Decryption));
        assert!(!sealed.windows(6).any(|window| window == b"secret"));
    }

    #[test]
    fn only_the_cluster_key_opens_cluster_secrets() {
        let [key, other] = [1, 2].map(|seed| ClusterKey::from_seed([seed; 32]));
        let public = SealingKey::of_cluster(&key.public()).unwrap();
        assert_eq!(public, OpeningKey::of_cluster(&key).sealing_key());
        let sealed = public.seal(&HERE, b"secret", [7; 32]).unwrap();
        let opened = OpeningKey::of_cluster(&key).open(&HERE, &sealed).unwrap();
        assert_eq!(opened[..], *b"secret");
        let opened = OpeningKey::of_cluster(&other).open(&HERE, &sealed);
        assert_eq!(opened, Err(SealError::Decryption));
        // Not a point of the curve.
        let none = NodeId::from_bytes([2; 32]);
        assert_eq!(SealingKey::of_cluster(&none), Err(SealError::Key));
    }

    #[test]
    fn secret_is_bound_to_its_context() {
        let mine = opening_key(1);
        let sealed = mine.sealing_key().seal(&HERE, b"secret", [7; 32]).unwrap();
        let mut others = [HERE; 3];
        others[0].cluster = ClusterId::from_bytes([9; 16]);
        others[1].cache = CacheId::from_bytes([9; 16]);
        others[2].recipient = NodeId::from_bytes([9; 32]);
        for elsewhere in others {
            assert_eq!(mine.open(&elsewhere, &sealed), Err(SealError::Decryption));
        }
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let mine = opening_key(1);
        let sealed = mine.sealing_key().seal(&HERE, b"secret", [7; 32]).unwrap();
        for bit in 0..sealed.len() * 8 {
            // X25519 ignores the highest bit of a public key; the key derivation does not.
            let mut bent = sealed.clone();
            bent[bit / 8] ^= 1 << (bit % 8);
            assert!(mine.open(&HERE, &bent).is_err(), "bit {bit}");
        }
        for len in 0..sealed.len() {
            assert!(mine.open(&HERE, &sealed[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn low_order_keys_are_refused() {
        let zero = SealingKey([0; 32]);
        assert_eq!(zero.seal(&HERE, b"secret", [7; 32]), Err(SealError::Key));
        let sealed = [0; 32 + 6 + TAG_LEN];
        assert_eq!(opening_key(1).open(&HERE, &sealed), Err(SealError::Key));
    }

    #[test]
    fn secrets_are_bounded() {
        let mine = opening_key(1);
        let key = mine.sealing_key();
        let longest = vec![1; SECRET_LEN_MAX];
        let sealed = key.seal(&HERE, &longest, [7; 32]).unwrap();
        assert_eq!(mine.open(&HERE, &sealed).unwrap()[..], longest);
        let long = vec![1; SECRET_LEN_MAX + 1];
        assert_eq!(key.seal(&HERE, &long, [7; 32]), Err(SealError::Length));
        let long = [sealed, vec![0]].concat();
        assert_eq!(mine.open(&HERE, &long), Err(SealError::Length));
    }

    #[test]
    fn record_is_bound_to_its_key_and_context() {
        let key = ScopeKey::from_bytes([5; 32]);
        let sealed = key.seal(&RECORD, &[6; 24], b"record");
        assert_eq!(key.open(&RECORD, &[6; 24], &sealed), Ok(b"record".to_vec()));
        assert_eq!(
            key.open(&RECORD, &[7; 24], &sealed),
            Err(SealError::Decryption)
        );
        let other = ScopeKey::from_bytes([8; 32]);
        let refused = Err(SealError::Decryption);
        assert_eq!(other.open(&RECORD, &[6; 24], &sealed), refused);
        let mut others = [RECORD; 4];
        others[0].cluster = ClusterId::from_bytes([9; 16]);
        others[1].cache = CacheId::from_bytes([9; 16]);
        others[2].epoch = 2;
        others[3].author = NodeId::from_bytes([9; 32]);
        for elsewhere in others {
            assert_eq!(key.open(&elsewhere, &[6; 24], &sealed), refused);
        }
    }

    #[test]
    fn debug_shows_no_key() {
        assert_eq!(format!("{:?}", opening_key(1)), "OpeningKey(…)");
        assert_eq!(
            format!("{:?}", ScopeKey::from_bytes([5; 32])),
            "ScopeKey(…)"
        );
    }
}
