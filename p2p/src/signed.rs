//! Signs and verifies *statements*: the values, such as membership certificates, that nodes pass on to one another.
//!
//! A statement is stored and forwarded as the signed bytes and never re-encoded, so unknown fields from newer versions
//! survive. The signature also covers a *domain*, a text unique to each kind, so one kind cannot pass as another.

use std::fmt::{Debug, Formatter, Result as FmtResult};

use ed25519_dalek::{Signature, VerifyingKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;

use crate::ids::NodeId;

pub trait Statement: Serialize + DeserializeOwned {
    /// The signature domain, unique to this kind and version.
    const DOMAIN: &'static str;
    /// Longest encoding that is read.
    const LEN_MAX: usize;
}

/// A signing key: of a node, a cluster, an invitation or a cache's owner.
pub trait StatementSigner {
    /// The ed25519 public key. It has the type of a node's id, which is such a key, even if the signer is not a node.
    fn public(&self) -> NodeId;
    /// Signs these bytes as they are.
    fn sign(&self, bytes: &[u8]) -> [u8; 64];
}

/// A statement with its signature, in the bytes that were signed.
///
/// The signature is unchecked until [`Signed::verify`] is called.
#[derive(Clone, PartialEq, Eq)]
pub struct Signed<T> {
    value: T,
    body: Box<[u8]>,
    signature: [u8; 64],
}

impl<T: Statement> Signed<T> {
    pub fn new(value: T, signer: &impl StatementSigner) -> Signed<T> {
        let body = postcard::to_vec(&value).expect("statements are plain data");
        let signature = signer.sign(&signed_bytes::<T>(&body));
        Signed {
            value,
            body: body.into(),
            signature,
        }
    }

    /// The statement, unverified.
    pub fn value(&self) -> &T {
        &self.value
    }

    /// The statement, if `signer` signed it. Weak keys verify nothing.
    pub fn verify(&self, signer: &NodeId) -> Result<&T, SignedError> {
        let key =
            VerifyingKey::from_bytes(signer.as_bytes()).map_err(|_| SignedError::Signature)?;
        let signature = Signature::from_bytes(&self.signature);
        key.verify_strict(&signed_bytes::<T>(&self.body), &signature)
            .map_err(|_| SignedError::Signature)?;
        Ok(&self.value)
    }

    /// **Shape**: the 64 bytes of the signature, then the statement in postcard.
    pub fn encode(&self) -> Vec<u8> {
        [&self.signature[..], &self.body].concat()
    }

    /// Reads what [`Signed::encode`] wrote. Nothing is verified.
    pub fn decode(bytes: &[u8]) -> Result<Signed<T>, SignedError> {
        let (signature, body) = bytes.split_first_chunk().ok_or(SignedError::Length)?;
        if body.len() > T::LEN_MAX {
            return Err(SignedError::Length);
        }
        // Bytes after the value are fields of a newer version; the signature covers them.
        let (value, _) = postcard::take_from_bytes(body).map_err(|_| SignedError::Malformed)?;
        Ok(Signed {
            value,
            body: body.into(),
            signature: *signature,
        })
    }
}

impl<T: Debug> Debug for Signed<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_tuple("Signed").field(&self.value).finish()
    }
}

impl<T: Statement> Serialize for Signed<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}

impl<'de, T: Statement> Deserialize<'de> for Signed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Signed<T>, D::Error> {
        let bytes = Vec::<u8>::deserialize(deserializer)?;
        Signed::decode(&bytes).map_err(serde::de::Error::custom)
    }
}

/// The signed bytes: the length-prefixed domain, then the body.
fn signed_bytes<T: Statement>(body: &[u8]) -> Vec<u8> {
    let domain = T::DOMAIN.as_bytes();
    let len = u8::try_from(domain.len()).expect("domains are short");
    [&[len], domain, body].concat()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SignedError {
    /// Shorter than a signature, or longer than its kind may be.
    #[error("length out of bounds")]
    Length,
    /// Not the encoding of this kind of statement.
    #[error("malformed")]
    Malformed,
    #[error("bad signature")]
    Signature,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    struct TestStatement(String);

    impl Statement for TestStatement {
        const DOMAIN: &'static str = "test promise 1";
        const LEN_MAX: usize = 64;
    }

    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    struct OtherStatement(String);

    impl Statement for OtherStatement {
        const DOMAIN: &'static str = "test threat 1";
        const LEN_MAX: usize = 64;
    }

    #[test]
    fn a_statement_verifies_under_its_signer_alone() {
        let me = Identity::generate();
        let other = Identity::generate();
        let promise = Signed::new(TestStatement("cake".into()), &me);
        let read = Signed::<TestStatement>::decode(&promise.encode()).unwrap();
        assert_eq!(read, promise);
        assert_eq!(
            read.verify(&me.node_id()),
            Ok(&TestStatement("cake".into()))
        );
        assert_eq!(read.verify(&other.node_id()), Err(SignedError::Signature));
    }

    #[test]
    fn domains_separate_statement_kinds() {
        let me = Identity::generate();
        let promise = Signed::new(TestStatement("cake".into()), &me);
        let threat = Signed::<OtherStatement>::decode(&promise.encode()).unwrap();
        assert_eq!(threat.verify(&me.node_id()), Err(SignedError::Signature));
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let me = Identity::generate();
        let bytes = Signed::new(TestStatement("cake".into()), &me).encode();
        for bit in 0..bytes.len() * 8 {
            let mut bent = bytes.clone();
            bent[bit / 8] ^= 1 << (bit % 8);
            let outcome = Signed::<TestStatement>::decode(&bent)
                .and_then(|signed| signed.verify(&me.node_id()).cloned());
            assert!(outcome.is_err(), "bit {bit}");
        }
    }

    #[test]
    fn lengths_are_bounded() {
        let decode = |len| Signed::<TestStatement>::decode(&vec![0; len]);
        assert_eq!(decode(64 + 64 + 1), Err(SignedError::Length));
        assert_eq!(decode(63), Err(SignedError::Length));
        assert_eq!(decode(64), Err(SignedError::Malformed));
    }

    #[test]
    fn fields_of_a_newer_version_survive() {
        let me = Identity::generate();
        let mut body = postcard::to_vec(&TestStatement("cake".into())).unwrap();
        body.push(7);
        let signature = me.sign(&signed_bytes::<TestStatement>(&body));
        let bytes = [&signature[..], &body].concat();
        let read = Signed::<TestStatement>::decode(&bytes).unwrap();
        assert!(read.verify(&me.node_id()).is_ok());
        assert_eq!(read.encode(), bytes);
    }
}
