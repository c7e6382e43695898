//! TLS for clients, with a certificate that is read again when its files change.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;
use tokio_rustls::TlsAcceptor;

use crate::config::TlsConfig;
use crate::sys::data_dir::{FileError, read_file};
use crate::sys::log::chain;
use crate::sys::stamp::Stamp;

/// The reason why a certificate cannot be served.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// A file holds something else.
    #[error("{} holds no {} in PEM form", .0.display(), .1)]
    Pem(PathBuf, &'static str),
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
    let certificates = read_pem::<CertificateDer>(&files.certificate, "certificate")?;
    let key = read_pem::<PrivateKeyDer>(&files.key, "unencrypted private key")?.remove(0);
    let certified = CertifiedKey::from_der(certificates, key, &default_provider())?;
    Ok(Arc::new(certified))
}

/// Returns at least one object.
fn read_pem<T: PemObject>(file: &Path, kind: &'static str) -> Result<Vec<T>, TlsError> {
    let objects: Result<Vec<T>, _> = T::pem_slice_iter(read_file(file)?.as_bytes()).collect();
    let objects = objects.ok().filter(|objects| !objects.is_empty());
    objects.ok_or_else(|| TlsError::Pem(file.to_owned(), kind))
}
