//! Configures which server certificates the program's TLS clients trust, and reads certificate and key files.
//!
//! `openssl req -x509` makes a certificate that claims to be an authority and names its host only in the subject.
//! rustls refuses both in a server's certificate. Nix accepts it if that very certificate is among the trusted ones,
//! and so do these clients.

use std::io::{self, Read};
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

pub(crate) use self::certificate::X509Certificate;
use crate::sys::text;

mod certificate;
pub(crate) mod server;

/// The cryptography of all TLS connections.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but its replacement is a second, large C library"
)]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Settings for a client that trusts `extra` and the system's certificates, which `SSL_CERT_FILE`
/// and `SSL_CERT_DIR` replace. These are read at the first handshake, so plain HTTP needs none.
pub fn client_config(extra: Vec<CertificateDer<'static>>) -> ClientConfig {
    build_client_config(extra, false)
}

/// Settings that accept any certificate. Only for connections over loopback, where nobody can intercept.
pub(crate) fn loopback_client_config() -> ClientConfig {
    build_client_config(Vec::new(), true)
}

fn build_client_config(extra: Vec<CertificateDer<'static>>, trusts_all: bool) -> ClientConfig {
    let provider = crypto_provider();
    let verifier = CertificateVerifier {
        trusts_all,
        extra,
        trusted: OnceLock::new(),
        algorithms: provider.signature_verification_algorithms,
    };
    ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth()
}

/// Reads at least one certificate, as PEM or DER.
pub fn read_certificates(file: impl Read) -> io::Result<Vec<CertificateDer<'static>>> {
    let bytes = read_bytes(file)?;
    if X509Certificate::parse(&bytes).is_some() {
        return Ok(vec![bytes.into()]);
    }
    from_pem(&bytes).ok_or_else(|| missing_object_error("certificate"))
}

/// Reads a private key, as PEM or DER.
fn read_private_key(file: impl Read) -> io::Result<PrivateKeyDer<'static>> {
    let bytes = read_bytes(file)?;
    let key = from_pem(&bytes).map(|mut keys| keys.remove(0));
    key.or_else(|| bytes.try_into().ok())
        .ok_or_else(|| missing_object_error("unencrypted private key"))
}

fn read_bytes(file: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_LEN_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

/// Parses the PEM objects of one type. `None` unless there is at least one.
fn from_pem<T: PemObject>(bytes: &[u8]) -> Option<Vec<T>> {
    // The comments of a bundle may be in any encoding.
    let text = text::decode(bytes).map_or_else(|_| bytes.to_vec(), String::into_bytes);
    let objects: Result<Vec<T>, _> = T::pem_slice_iter(&text).collect();
    objects.ok().filter(|objects| !objects.is_empty())
}

fn missing_object_error(kind: &str) -> io::Error {
    let message = format!("it holds no {kind} in PEM or DER form");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[derive(Debug)]
struct CertificateVerifier {
    trusts_all: bool,
    extra: Vec<CertificateDer<'static>>,
    trusted: OnceLock<TrustStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct TrustStore {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    /// Why the system has no certificates, if it has none.
    load_error: Option<String>,
}

impl TrustStore {
    fn load(extra: &[CertificateDer<'static>]) -> Self {
        let system = rustls_native_certs::load_native_certs();
        let has_none = system.certs.is_empty();
        let load_error = has_none.then(|| explain_no_certificates(system.errors.first()));
        for error in system.errors {
            tracing::warn!(%error, "read the system's certificates");
        }
        let certificates = [extra, &system.certs].concat();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Self {
            certificates,
            roots,
            load_error,
        }
    }
}

/// Explains why the system has no certificates. A pure `nix-shell` points `SSL_CERT_FILE` at a missing file.
fn explain_no_certificates(error: Option<&rustls_native_certs::Error>) -> String {
    for name in ["SSL_CERT_FILE", "SSL_CERT_DIR"] {
        if let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) {
            let value = value.display();
            return format!("{name}={value} leads to no trusted certificates: correct or unset it");
        }
    }
    match error {
        Some(error) => format!("the system's trusted certificates cannot be read: {error}"),
        None => {
            "the system has no trusted certificates: install them, or set SSL_CERT_FILE".to_owned()
        }
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusts_all {
            return Ok(ServerCertVerified::assertion());
        }
        let trusted = self.trusted.get_or_init(|| TrustStore::load(&self.extra));
        let by_chain = ParsedCertificate::try_from(end_entity).and_then(|parsed| {
            let roots = &trusted.roots;
            let all = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)?;
            verify_server_name(&parsed, server)
        });
        if let Err(error) = by_chain {
            // Without a valid chain, a certificate passes only if it is itself trusted, current and for this host.
            let mut certificates = trusted.certificates.iter();
            let is_trusted = certificates.any(|certificate| **certificate == **end_entity);
            match (X509Certificate::parse(end_entity), &trusted.load_error) {
                (Some(certificate), _) if is_trusted => certificate.check(server, now)?,
                (_, Some(load_error)) if trusted.certificates.is_empty() => {
                    return Err(Error::General(load_error.clone()));
                }
                // rustls would complain about the certificate's form, although the fix is to trust it.
                (Some(certificate), _) if certificate.is_self_issued => {
                    return Err(CertificateError::UnknownIssuer.into());
                }
                _ => return Err(error),
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    /// Verifies with the raw public key, because rustls cannot parse a certificate of version 1.
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = match ParsedCertificate::try_from(certificate) {
            Ok(parsed) => parsed.subject_public_key_info(),
            Err(error) => X509Certificate::parse(certificate).ok_or(error)?.public_key,
        };
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// A system's certificate bundle has about a quarter of a MiB.
const FILE_LEN_MAX: u64 = 4 << 20;
