//! The certificates by which the command line trusts a node.

use std::io;
use std::path::Path;

use reqwest::{Certificate, ClientBuilder};

use crate::pasted;

/// Certificate authorities that are trusted beside those of the system.
#[derive(Debug, Default)]
pub(crate) struct Authorities(Vec<Certificate>);

impl Authorities {
    /// Reads a PEM file with at least one certificate.
    pub(crate) fn read(file: &Path) -> io::Result<Authorities> {
        let text = pasted::read(file)?;
        match Certificate::from_pem_bundle(text.as_bytes()) {
            Ok(certificates) if !certificates.is_empty() => Ok(Authorities(certificates)),
            Ok(_) | Err(_) => Err(io::Error::other("it holds no certificate in PEM form")),
        }
    }

    pub(super) fn builder_for(self, url: &str) -> ClientBuilder {
        choose_cryptography();
        match url.starts_with("https:") {
            true => ClientBuilder::new().tls_certs_merge(self.0),
            // Loading the system's certificates takes time, and fails in a container without any.
            false => ClientBuilder::new().tls_certs_only(self.0),
        }
    }
}

/// reqwest builds no client before this, not even one for plain HTTP.
pub(crate) fn choose_cryptography() {
    let _ = rustls::crypto::ring::default_provider().install_default();
}
