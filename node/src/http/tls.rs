//! TLS for clients, with a certificate that is read again when its files change.
//!
//! Handshakes fail until a certificate can be read. After that, the last good one is served.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

use crate::config::TlsConfig;
use crate::sys::log::chain;
use crate::sys::stamp::FileStamp;
use crate::sys::tls::crypto_provider;
use crate::sys::tls::server::read_certified_key;

pub(crate) fn acceptor(files: &TlsConfig) -> TlsAcceptor {
    let seen = file_stamps(files);
    let key = read_certified_key(&files.certificate, &files.key).ok();
    let certificate = ReloadingCertificate {
        current: Mutex::new((seen, key.map(Arc::new))),
        files: files.clone(),
    };
    let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certificate));
    Arc::new(config).into()
}

#[derive(Debug)]
struct ReloadingCertificate {
    files: TlsConfig,
    /// The stamps (inode, length and change time) of both files at the last read, and the last good certificate.
    current: Mutex<([FileStamp; 2], Option<Arc<CertifiedKey>>)>,
}

impl ResolvesServerCert for ReloadingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (seen, key) = &mut *self.current.lock();
        let current_stamps = file_stamps(&self.files);
        if current_stamps != *seen {
            *seen = current_stamps;
            match read_certified_key(&self.files.certificate, &self.files.key) {
                Ok(renewed) => *key = Some(Arc::new(renewed)),
                // A renewal writes the two files one after the other, so they may not match for a moment.
                Err(error) if key.is_some() => tracing::warn!(
                    cause = chain(&error),
                    "still serving the previous TLS certificate"
                ),
                Err(error) => tracing::warn!(cause = chain(&error), "still no TLS certificate"),
            }
        }
        key.clone()
    }
}

fn file_stamps(files: &TlsConfig) -> [FileStamp; 2] {
    [FileStamp::of(&files.certificate), FileStamp::of(&files.key)]
}
