//! Signs store paths with a cache's keys, and checks the signatures that they arrive with.

use attic_store::{PathFingerprint, PathInfo, PublicKey, SecretKey, Signature, TrustedKeys};

use crate::caches::publish_error::PublishError;
use crate::caches::{Cache, content_path};

/// Signs a path with every valid secret key of the cache that this node has, if any.
pub(crate) fn sign(cache: &Cache, info: &mut PathInfo) {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    for secret in cache.secrets() {
        info.add_signature(secret.sign(fingerprint.as_ref()));
    }
}

/// Like [`sign`], for a path whose signatures were just verified. Verification results are cached, so finding an
/// existing signature is much cheaper than making it again.
pub(super) fn sign_verified(cache: &Cache, info: &mut PathInfo) {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    for secret in cache.secrets() {
        let key = secret.public();
        let is_by_key = |signature: &Signature| key.verify(fingerprint.as_ref(), signature);
        if !info.signatures.iter().any(is_by_key) {
            info.add_signature(secret.sign(fingerprint.as_ref()));
        }
    }
}

/// Refuses a signature that has the name of one of the cache's own or configured keys, but does not verify.
pub(super) fn check_signatures(cache: &Cache, info: &PathInfo) -> Result<(), PublishError> {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    for signature in &info.signatures {
        if is_invalid(cache, &fingerprint, signature) {
            return Err(PublishError::BadSignature(signature.key_name().to_owned()));
        }
    }
    Ok(())
}

/// Refuses a path without a signature that the cache requires. This is for paths that get the cache's signature here. A
/// copy from another member has that signature already, and an upstream cache is trusted by its own keys.
pub(crate) fn check_required(cache: &Cache, info: &PathInfo) -> Result<(), PublishError> {
    let required = &cache.required_keys;
    if !required.keys().is_empty() && !is_signed_by(required, cache, info) {
        let names: Vec<&str> = required.keys().iter().map(PublicKey::name).collect();
        return Err(PublishError::Unsigned(names.join(" or ")));
    }
    Ok(())
}

/// Whether a key of the cache itself, old or new, has signed a path.
pub(crate) fn is_signed(cache: &Cache, info: &PathInfo) -> bool {
    is_signed_by(&cache.own_keys, cache, info)
}

/// Whether one of `keys` has signed a path of the cache.
pub(crate) fn is_signed_by(keys: &TrustedKeys, cache: &Cache, info: &PathInfo) -> bool {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    keys.verify(&fingerprint, &info.signatures).is_some()
}

/// Adds this node's signatures to a cluster path, since the member that signed it may have been offline since
/// a key rotation. Paths without a valid cache signature are unchanged.
pub(crate) fn countersign(cache: &Cache, mut info: PathInfo) -> PathInfo {
    let own = cache.secret.as_ref().map(SecretKey::public);
    // If the cache has a newer key that has not arrived yet, the local key may be retired.
    let is_in_force = own.is_some() && own == cache.public_key();
    if is_in_force && is_signed(cache, &info) {
        sign_verified(cache, &mut info);
    }
    info
}

/// Whether a remote path may be served: a narinfo that would not be published must not be shown either.
pub(crate) fn may_show(cache: &Cache, info: &PathInfo) -> bool {
    content_path::is_consistent(info, &cache.settings.store_dir)
        && check_signatures(cache, info).is_ok()
}

/// Removes signatures that have a known key's name but do not verify with it.
///
/// They need not be forged: Attic names keys after caches, so another server's `ci` cache has a key of the same name.
pub(crate) fn drop_invalid_signatures(cache: &Cache, info: &mut PathInfo) {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    let is_invalid = |signature: &Signature| is_invalid(cache, &fingerprint, signature);
    info.signatures.retain(|signature| !is_invalid(signature));
}

/// Whether a signature has the name of a known key, but no key of that name verifies it.
fn is_invalid(cache: &Cache, fingerprint: &PathFingerprint, signature: &Signature) -> bool {
    let keys = cache.known_keys.keys().iter();
    let mut named = keys
        .filter(|key| key.name() == signature.key_name())
        .peekable();
    named.peek().is_some() && !named.any(|key| key.verify(fingerprint.as_ref(), signature))
}

/// Sorts and deduplicates the signatures, which `add_signature` does as it inserts them.
pub(super) fn sort_signatures(mut info: PathInfo) -> PathInfo {
    for signature in std::mem::take(&mut info.signatures) {
        info.add_signature(signature);
    }
    info
}

pub(crate) fn without_signatures(cache: &Cache, info: &PathInfo, keys: &[PublicKey]) -> PathInfo {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    let is_theirs = |signature: &Signature| {
        let mut named = keys.iter().filter(|key| key.name() == signature.key_name());
        named.any(|key| key.verify(fingerprint.as_ref(), signature))
    };
    let mut rest = info.clone();
    rest.signatures.retain(|signature| !is_theirs(signature));
    rest
}
