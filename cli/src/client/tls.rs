//! TLS setup for the API client, including the extra certificates that `--ca-file` makes it trust.

use std::fs::File;
use std::io;
use std::path::Path;

use attic_node_core::sys::tls::{client_config, crypto_provider, read_certificates};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

/// Certificates that are trusted beside those of the system.
#[derive(Debug, Default)]
pub(crate) struct ExtraCertificates(Vec<CertificateDer<'static>>);

impl ExtraCertificates {
    /// Reads a file with at least one certificate, or standard input for `-`.
    pub(crate) fn read(file: &Path) -> io::Result<Self> {
        let certificates = match file.to_str() {
            Some("-") => read_certificates(io::stdin()),
            _ => read_certificates(File::open(file)?),
        };
        certificates.map(Self)
    }

    pub(crate) fn client_config(self) -> ClientConfig {
        client_config(self.0)
    }
}

/// Must run before reqwest builds a client that has no TLS settings of its own, even one for plain HTTP.
pub(crate) fn install_crypto_provider() {
    let _ = crypto_provider().install_default();
}
