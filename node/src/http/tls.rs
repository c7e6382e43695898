//! TLS for clients, with a certificate that is read again when its files change.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::crypto::ring::default_provider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{InconsistentKeys, ServerConfig};
use thiserror::Error;
use tokio_rustls::TlsAcceptor;

use crate::config::TlsConfig;
use crate::sys::file::FileError;
use crate::sys::log::chain;
use crate::sys::stamp::Stamp;
use crate::sys::tls::{Certificate, read_certificates, read_private_key};

/// The reason why a certificate cannot be served.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file cannot be read, or holds something else.
    #[error(transparent)]
    File(#[from] FileError),
    /// The key is of another certificate, or of an unsupported kind.
    #[error("http.tls-key does not fit the first certificate in http.tls-certificate")]
    Key(#[from] rustls::Error),
}

pub(crate) fn acceptor(files: &TlsConfig) -> Result<TlsAcceptor, TlsError> {
    let certificate = Renewable {
        current: Mutex::new((stamps(files), load(files)?)),
        files: files.clone(),
    };
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certificate));
    Ok(Arc::new(config).into())
}

#[derive(Debug)]
struct Renewable {
    files: TlsConfig,
    current: Mutex<([Stamp; 2], Arc<CertifiedKey>)>,
}

impl ResolvesServerCert for Renewable {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (seen, key) = &mut *self.current.lock();
        let now = stamps(&self.files);
        if now != *seen {
            *seen = now;
            match load(&self.files) {
                Ok(renewed) => *key = renewed,
                // A renewal writes the two files one after the other.
                Err(error) => tracing::warn!(
                    cause = chain(&error),
                    "still serving the previous TLS certificate"
                ),
            }
        }
        Some(Arc::clone(key))
    }
}

fn stamps(files: &TlsConfig) -> [Stamp; 2] {
    [Stamp::of(&files.certificate), Stamp::of(&files.key)]
}

fn load(files: &TlsConfig) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = read(&files.certificate, read_certificates)?;
    let key = read(&files.key, read_private_key)?;
    let key = default_provider().key_provider.load_private_key(key)?;
    // The check of rustls refuses any certificate of version 1.
    let certified = Certificate::parse(&chain[0]).map(|certificate| certificate.public_key);
    if key.public_key().is_some_and(|own| Some(own) != certified) {
        return Err(TlsError::Key(InconsistentKeys::KeyMismatch.into()));
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

fn read<T>(path: &Path, parse: fn(File) -> io::Result<T>) -> Result<T, FileError> {
    let read = File::open(path).and_then(parse);
    read.map_err(|source| FileError::new("read", path, source))
}
