//! Ed25519 signatures in Nix's text forms, and verification against trusted keys.
//!
//! A signature covers a [`PathFingerprint`]: the store path, its NAR hash and size, and its references.
//! The URL and compression are not covered, so a cache may move and recompress a signed NAR.

use std::collections::BTreeSet;
use std::fmt::{self, Write};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};

use data_encoding::BASE64;
use ed25519_dalek::{Signer, SigningKey, VerifyingKey};

use crate::base64;
use crate::hash::NarHash;
use crate::store_path::{StoreDir, StorePath};
use crate::text_form::{debug_as_display, serde_as_text};

/// The signing key of a cache.
///
/// **Shape** text is `<name>:<base64 of 32 bytes seed and 32 bytes public key>`, as
/// `nix-store --generate-binary-cache-key` writes it. `Debug` shows the name only, there is no
/// `Display`, and the bytes are wiped when dropped.
#[derive(Clone)]
pub struct SecretKey {
    name: KeyName,
    key: SigningKey,
}

impl SecretKey {
    /// Derives a key called `name` from `seed`, which must be random.
    pub fn generate(name: &str, seed: [u8; 32]) -> Result<Self, KeyError> {
        Ok(Self {
            name: name.parse()?,
            key: SigningKey::from_bytes(&seed),
        })
    }

    pub fn name(&self) -> &str {
        &self.name.0
    }

    /// The text form: a secret, to be written to a private file and nowhere else.
    pub fn to_text(&self) -> String {
        format_named(&self.name, &self.key.to_keypair_bytes())
    }

    /// Signs `message` under this key's name.
    pub fn sign(&self, message: &[u8]) -> Signature {
        let bytes = self.key.sign(message).to_bytes();
        Signature {
            key_name: self.name.clone(),
            bytes,
        }
    }

    pub fn public(&self) -> PublicKey {
        PublicKey {
            name: self.name.clone(),
            key: self.key.verifying_key(),
        }
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({}:…)", self.name.0)
    }
}

impl FromStr for SecretKey {
    type Err = KeyError;

    /// **Errors** also when the public half does not belong to the seed.
    fn from_str(text: &str) -> Result<Self, KeyError> {
        let (name, bytes) = parse_named::<64>(text)?;
        let key = SigningKey::from_keypair_bytes(&bytes).map_err(|_| KeyError::MismatchedHalves)?;
        Ok(Self { name, key })
    }
}

/// A key that signatures are checked against: one word of `trusted-public-keys`.
///
/// **Shape** text is `<name>:<base64 of 32 bytes>`. Serialised as this text.
#[derive(Clone, PartialEq, Eq)]
pub struct PublicKey {
    name: KeyName,
    key: VerifyingKey,
}

impl PublicKey {
    pub fn name(&self) -> &str {
        &self.name.0
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        self.key.as_bytes()
    }

    /// Whether `signature` is this key's over `message`.
    ///
    /// Names must be equal too, as Nix demands. Weak keys and malleable signatures are refused.
    pub fn verify(&self, message: &[u8], signature: &Signature) -> bool {
        let bytes = ed25519_dalek::Signature::from_bytes(&signature.bytes);
        let parts = [self.key.as_bytes(), &signature.bytes[..], message];
        let check = || self.key.verify_strict(message, &bytes).is_ok();
        self.name == signature.key_name && verify_cached(parts, check)
    }
}

/// Runs `check` unless it has lately succeeded for the same key, signature and message. A path is
/// checked at several steps on its way through a node.
fn verify_cached(parts: [&[u8]; 3], check: impl FnOnce() -> bool) -> bool {
    const VERIFIED_MAX: usize = 1 << 16;
    static VERIFIED: Mutex<BTreeSet<[u8; 32]>> = Mutex::new(BTreeSet::new());
    let lock = || VERIFIED.lock().unwrap_or_else(PoisonError::into_inner);
    // Only the last part varies in length, so different inputs cannot run together.
    let cache_key = *blake3::hash(&parts.concat()).as_bytes();
    if lock().contains(&cache_key) {
        return true;
    }
    let is_valid = check();
    let mut verified = lock();
    if verified.len() >= VERIFIED_MAX {
        verified.clear();
    }
    if is_valid {
        verified.insert(cache_key);
    }
    is_valid
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_named(&self.name, self.key.as_bytes()))
    }
}

impl FromStr for PublicKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let (name, bytes) = parse_named(text)?;
        let key = VerifyingKey::from_bytes(&bytes).map_err(|_| KeyError::InvalidPoint)?;
        Ok(Self { name, key })
    }
}

debug_as_display!(PublicKey);
serde_as_text!(PublicKey, "a public key as name:base64");

/// A signature with the name of its key.
///
/// **Shape** text is `<name>:<base64 of 64 bytes>`. Serialised as this text. Orders as its text
/// does, which is the order Nix writes signatures in.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Signature {
    key_name: KeyName,
    bytes: [u8; 64],
}

impl Signature {
    /// Parses a signature. `None` if its length shows it is not ed25519: Determinate Nix also signs
    /// with ECDSA and ML-DSA.
    pub fn parse_known(text: &str) -> Result<Option<Self>, KeyError> {
        match text.parse() {
            Ok(signature) => Ok(Some(signature)),
            Err(KeyError::Length { found: 1.., .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn key_name(&self) -> &str {
        &self.key_name.0
    }

    pub fn as_bytes(&self) -> &[u8; 64] {
        &self.bytes
    }
}

impl Ord for Signature {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.to_string().cmp(&other.to_string())
    }
}

impl PartialOrd for Signature {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_named(&self.key_name, &self.bytes))
    }
}

impl FromStr for Signature {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let (key_name, bytes) = parse_named(text)?;
        Ok(Self { key_name, bytes })
    }
}

debug_as_display!(Signature);
serde_as_text!(Signature, "a signature as name:base64");

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedKeys(Vec<PublicKey>);

impl TrustedKeys {
    /// Trusts exactly `keys`. Keys that share a name are all tried.
    pub fn new(keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self(keys.into_iter().collect())
    }

    /// The keys, in the order given.
    pub fn keys(&self) -> &[PublicKey] {
        &self.0
    }

    /// The first key with a valid signature over `fingerprint`. Invalid signatures are ignored.
    ///
    /// Tries at most [`TrustedKeys::CHECKS_MAX`] pairs with matching names, to bound the cost of untrusted input.
    pub fn verify(
        &self,
        fingerprint: &PathFingerprint,
        signatures: &[Signature],
    ) -> Option<&PublicKey> {
        self.0
            .iter()
            .flat_map(|key| signatures.iter().map(move |signature| (key, signature)))
            .filter(|(key, signature)| key.name == signature.key_name)
            .take(Self::CHECKS_MAX)
            .find(|(key, signature)| key.verify(fingerprint.as_ref(), signature))
            .map(|(key, _)| key)
    }

    /// Maximum signature checks per call of [`TrustedKeys::verify`].
    pub const CHECKS_MAX: usize = 64;
}

impl FromIterator<PublicKey> for TrustedKeys {
    fn from_iter<I: IntoIterator<Item = PublicKey>>(keys: I) -> Self {
        Self::new(keys)
    }
}

/// The message that a signature covers: of a store path, or of a [build trace](Self::for_build_trace).
///
/// **Shape** for a path, `1;<full path>;sha256:<Nix base 32>;<NAR size>;<full references>`, references sorted
/// and joined by commas.
///
/// **Source** `ValidPathInfo::fingerprint` in `src/libstore/path-info.cc` of Nix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathFingerprint(String);

impl PathFingerprint {
    pub fn new(
        store_dir: &StoreDir,
        path: &StorePath,
        nar_hash: &NarHash,
        nar_size: u64,
        references: &BTreeSet<StorePath>,
    ) -> Self {
        let mut text = format!("1;{store_dir}/{path};{nar_hash};{nar_size};");
        text.reserve(references.len() * 80);
        for (index, reference) in references.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(text, "{separator}{store_dir}/{reference}").expect("a string takes any text");
        }
        Self(text)
    }

    /// The fingerprint of a build trace, which says that `output` of `derivation` is `path`.
    ///
    /// **Shape** JSON without spaces. No name of a path or an output has a character to escape.
    ///
    /// **Source** `UnkeyedRealisation::fingerprint` in `src/libstore/realisation.cc` of Nix.
    pub fn for_build_trace(derivation: &StorePath, output: &str, path: &StorePath) -> Self {
        let key = format!(r#"{{"drvPath":"{derivation}","outputName":"{output}"}}"#);
        Self(format!(r#"{{"key":{key},"value":{{"outPath":"{path}"}}}}"#))
    }
}

impl fmt::Display for PathFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl AsRef<[u8]> for PathFingerprint {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

/// An invalid key or signature. Messages never include the input, which may be secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("key has no : after its name")]
    MissingColon,
    /// The name is empty, too long, or has a colon, a space, a control or a non-ASCII character.
    #[error("key name is not 1 to {NAME_LEN_MAX} visible ASCII characters without :")]
    Name,
    #[error("key is not base64 after its name")]
    Base64,
    #[error("key holds {found} bytes, not {expected}")]
    Length {
        /// Expected length in bytes.
        expected: usize,
        /// Actual length in bytes.
        found: usize,
    },
    #[error("halves of secret key do not belong together")]
    MismatchedHalves,
    #[error("public key is not a point of the curve")]
    InvalidPoint,
}

/// Name of a key: visible ASCII without `:`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct KeyName(Box<str>);

impl FromStr for KeyName {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b':';
        if text.is_empty() || text.len() > NAME_LEN_MAX || !text.bytes().all(is_allowed) {
            return Err(KeyError::Name);
        }
        Ok(Self(text.into()))
    }
}

fn format_named(name: &KeyName, bytes: &[u8]) -> String {
    let mut text = format!("{}:", name.0);
    BASE64.encode_append(bytes, &mut text);
    text
}

fn parse_named<const N: usize>(text: &str) -> Result<(KeyName, [u8; N]), KeyError> {
    let (name, digits) = text.split_once(':').ok_or(KeyError::MissingColon)?;
    let name = name.parse()?;
    let bytes = base64::decode(digits).ok_or(KeyError::Base64)?;
    let found = bytes.len();
    let bytes = bytes
        .try_into()
        .map_err(|_| KeyError::Length { expected: N, found })?;
    Ok((name, bytes))
}

/// In practice a key name is a host name plus a number, so a longer name is a mistake.
const NAME_LEN_MAX: usize = 256;
