//! The founding record of a cluster and the key behind it.
//!
//! The record holds the cluster's public key, a display name and a nonce. The id is its hash, so
//! the key behind an id cannot be swapped and clusters with the same name stay distinct. The record
//! is unsigned: it is the root of trust, and tickets carry it alongside its id.

use std::fmt::{Debug, Display, Formatter, Result as FmtResult};
use std::str::FromStr;

use attic_store::serde_as_text;
use data_encoding::BASE64;
use ed25519_dalek::{Signer as _, SigningKey};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::VERSION;
use crate::ids::{ClusterId, NodeId};
use crate::signed::StatementSigner;

/// The founding record of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterGenesis {
    pub version: u8,
    /// The cluster's root public key.
    pub cluster_key: NodeId,
    /// Random: distinguishes clusters founded with one key and name.
    pub nonce: [u8; 16],
    pub name: ClusterName,
}

impl ClusterGenesis {
    /// The id: the first half of a BLAKE3 over a fixed prefix and the encoding.
    pub fn cluster_id(&self) -> ClusterId {
        let hash = blake3::Hasher::new()
            .update(CLUSTER_ID_PREFIX)
            .update(&self.encode())
            .finalize();
        let (half, _) = hash.as_bytes().split_first_chunk().expect("32 is over 16");
        ClusterId::from_bytes(*half)
    }

    /// **Shape**: postcard.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a genesis is plain data")
    }

    /// Accepts only the canonical output of [`Self::encode`], so that a record has exactly one id.
    pub fn decode(bytes: &[u8]) -> Result<Self, GenesisError> {
        if let Some(&found) = bytes.first().filter(|found| **found > VERSION) {
            return Err(GenesisError::Version(found));
        }
        let genesis: Self = postcard::from_bytes(bytes).map_err(|_| GenesisError::Malformed)?;
        if genesis.version != VERSION || genesis.encode() != bytes {
            return Err(GenesisError::Malformed);
        }
        Ok(genesis)
    }
}

/// A cluster's display name.
///
/// **Shape**: a letter or digit, then up to 63 of `[a-zA-Z0-9 ._-]`. Serialised as this text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterName(Box<str>);

impl ClusterName {
    /// Longest name, in characters, which are bytes.
    pub const LEN_MAX: usize = 64;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Display for ClusterName {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str(&self.0)
    }
}

impl Debug for ClusterName {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        Debug::fmt(&self.0, f)
    }
}

impl FromStr for ClusterName {
    type Err = GenesisError;

    fn from_str(text: &str) -> Result<Self, GenesisError> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, ' ' | '.' | '_' | '-');
        let named = text.starts_with(|c: char| c.is_ascii_alphanumeric());
        if !named || text.len() > Self::LEN_MAX || !text.chars().all(allowed) {
            return Err(GenesisError::Name);
        }
        Ok(Self(text.into()))
    }
}

serde_as_text!(ClusterName, "a string");

/// The secret key of a cluster, which controls membership.
///
/// **Shape** of the text form: `attic-node-cluster-key-1:` and the 32 bytes of the seed in padded base64. `Debug` shows
/// the public half only, there is no `Display`, and the bytes are wiped when dropped.
#[derive(Clone)]
pub struct ClusterKey(SigningKey);

impl ClusterKey {
    /// Derives the key from `seed`, which must be random.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(SigningKey::from_bytes(&seed))
    }

    /// The text form: a secret, to be written to a private file and nowhere else.
    pub fn to_text(&self) -> String {
        format!("{KEY_TEXT_PREFIX}{}", BASE64.encode(self.0.as_bytes()))
    }

    /// The X25519 secret that decrypts data which was encrypted to the cluster's public key.
    pub(super) fn opening_secret(&self) -> [u8; 32] {
        self.0.to_scalar_bytes()
    }

    /// Founds the cluster `name` under this key. `nonce` must be random.
    pub fn create_genesis(&self, name: ClusterName, nonce: [u8; 16]) -> ClusterGenesis {
        ClusterGenesis {
            version: VERSION,
            cluster_key: self.public(),
            nonce,
            name,
        }
    }
}

impl StatementSigner for ClusterKey {
    fn public(&self) -> NodeId {
        NodeId::from_bytes(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        self.0.sign(bytes).to_bytes()
    }
}

impl Debug for ClusterKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_tuple("ClusterKey").field(&self.public()).finish()
    }
}

impl FromStr for ClusterKey {
    type Err = GenesisError;

    /// Accepts exactly the output of [`ClusterKey::to_text`]: no spaces, no line end, no other padding.
    fn from_str(text: &str) -> Result<Self, GenesisError> {
        let digits = text.strip_prefix(KEY_TEXT_PREFIX);
        let seed = digits.and_then(|digits| BASE64.decode(digits.as_bytes()).ok()?.try_into().ok());
        seed.map(Self::from_seed)
            // The decoder also accepts concatenated padded texts.
            .filter(|key| key.to_text() == text)
            .ok_or(GenesisError::Key)
    }
}

/// An invalid genesis record, cluster name or cluster key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum GenesisError {
    #[error("genesis record has version {0}, newer than {VERSION}")]
    Version(u8),
    #[error("not a genesis record")]
    Malformed,
    #[error(
        "cluster name must be 1 to 64 letters, digits, spaces and `._-`, first a letter or digit"
    )]
    Name,
    /// Not a cluster key. Gives no details, since the text may be a secret.
    #[error("not a cluster key")]
    Key,
}

const CLUSTER_ID_PREFIX: &[u8] = b"attic-node cluster 1";
pub(super) const KEY_TEXT_PREFIX: &str = "attic-node-cluster-key-1:";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::fixture::genesis;

    #[test]
    fn the_id_covers_every_field() {
        let base = genesis();
        let mut others = [genesis(), genesis(), genesis()];
        others[0].cluster_key = NodeId::from_bytes([9; 32]);
        others[1].nonce = [3; 16];
        others[2].name = "Office".parse().unwrap();
        for other in others {
            assert_ne!(other.cluster_id(), base.cluster_id(), "{other:?}");
        }
    }

    #[test]
    fn the_id_is_stable() {
        let id = genesis().cluster_id();
        let key = genesis().cluster_key;
        assert_eq!(id, genesis().cluster_id());
        let record = [&[1][..], key.as_bytes(), &[2; 16], &[6], b"office"].concat();
        let expected = blake3::hash(&[&b"attic-node cluster 1"[..], &record].concat());
        assert_eq!(id.as_bytes()[..], expected.as_bytes()[..16]);
    }

    #[test]
    fn a_record_has_one_encoding() {
        let bytes = genesis().encode();
        assert_eq!(ClusterGenesis::decode(&bytes), Ok(genesis()));
        // The length of the name as a varint of two bytes.
        let at = 1 + 32 + 16;
        let padded = [&bytes[..at], &[0x86, 0], &bytes[at + 1..]].concat();
        assert_eq!(
            ClusterGenesis::decode(&padded),
            Err(GenesisError::Malformed)
        );
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(
            ClusterGenesis::decode(&longer),
            Err(GenesisError::Malformed)
        );
        for len in 0..bytes.len() {
            assert_eq!(
                ClusterGenesis::decode(&bytes[..len]),
                Err(GenesisError::Malformed)
            );
        }
    }

    #[test]
    fn a_newer_version_is_named() {
        let mut bytes = genesis().encode();
        bytes[0] = 2;
        assert_eq!(
            ClusterGenesis::decode(&bytes),
            Err(GenesisError::Version(2))
        );
    }

    #[test]
    fn names_are_short_and_plain() {
        let longest = "x".repeat(64);
        let long = "x".repeat(65);
        for (text, good) in [
            ("a", true),
            ("Berlin office 2.0_b-c", true),
            (&*longest, true),
            (&*long, false),
            ("", false),
            (" a", false),
            ("-a", false),
            ("a\n", false),
            ("büro", false),
        ] {
            assert_eq!(text.parse::<ClusterName>().is_ok(), good, "{text:?}");
        }
    }

    #[test]
    fn a_key_survives_its_text() {
        let key = ClusterKey::from_seed([5; 32]);
        let again: ClusterKey = key.to_text().parse().unwrap();
        assert_eq!(again.public(), key.public());
        assert_eq!(again.sign(b"x"), key.sign(b"x"));
    }

    #[test]
    fn no_other_text_is_a_key() {
        let text = ClusterKey::from_seed([5; 32]).to_text();
        let digits = text.strip_prefix(KEY_TEXT_PREFIX).unwrap();
        for wrong in [
            "",
            digits,
            &format!("{text}\n"),
            &format!(" {text}"),
            &text.replace("-1:", "-2:"),
            &text[..text.len() - 1],
            &format!("{KEY_TEXT_PREFIX}QQ==QUJD"),
            &format!("{text}QUJD"),
        ] {
            let error = wrong.parse::<ClusterKey>().err();
            assert_eq!(error, Some(GenesisError::Key), "{wrong}");
        }
    }

    #[test]
    fn debug_does_not_show_the_key() {
        let key = ClusterKey::from_seed([5; 32]);
        assert_eq!(format!("{key:?}"), format!("ClusterKey({})", key.public()));
    }
}
