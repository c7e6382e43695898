//! Reads the certificate chain and the private key with which the node serves HTTPS.

use std::fs::File;
use std::io;
use std::path::Path;

use rustls::InconsistentKeys;
use rustls::sign::CertifiedKey;
use thiserror::Error;

use crate::sys::file::FileError;
use crate::sys::tls::crypto_provider;
use crate::sys::tls::{X509Certificate, read_certificates, read_private_key};

/// The reason why a certificate cannot be served.
#[derive(Debug, Error)]
pub(crate) enum TlsError {
    /// A file cannot be read, or contains something else.
    #[error(transparent)]
    File(#[from] FileError),
    /// The key is of another certificate, or of an unsupported kind.
    #[error("http.tls-key does not fit the first certificate in http.tls-certificate")]
    Key(#[from] rustls::Error),
}

/// Reads a certificate chain and its private key, and checks that they match. Blocks on the disk.
pub(crate) fn read_certified_key(certificate: &Path, key: &Path) -> Result<CertifiedKey, TlsError> {
    let chain = read(certificate, read_certificates)?;
    let key = read(key, read_private_key)?;
    let key = crypto_provider().key_provider.load_private_key(key)?;
    // The keys are compared here, because rustls's own check refuses any certificate of version 1.
    let certified = X509Certificate::parse(&chain[0]).map(|certificate| certificate.public_key);
    if key.public_key().is_some_and(|own| Some(own) != certified) {
        return Err(TlsError::Key(InconsistentKeys::KeyMismatch.into()));
    }
    Ok(CertifiedKey::new(chain, key))
}

fn read<T>(path: &Path, parse: fn(File) -> io::Result<T>) -> Result<T, FileError> {
    let read = File::open(path).and_then(parse);
    read.map_err(|source| FileError::new("read", path, source))
}
