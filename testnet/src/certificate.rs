//! A self-signed TLS certificate for a server in a test network.

use std::net::IpAddr;
use std::process::Command;

use tempfile::TempDir;

use crate::program;
use crate::sys::temp_dir;

/// A certificate and its key as PEM files, deleted when dropped.
#[derive(Debug)]
pub struct SelfSignedCertificate {
    pub(crate) file: String,
    pub(crate) key_file: String,
    dir: TempDir,
}

impl SelfSignedCertificate {
    /// Makes one that is valid for `ip`.
    #[track_caller]
    pub fn generate(ip: IpAddr) -> SelfSignedCertificate {
        let dir = temp_dir();
        let in_dir = |name| dir.path().join(name).display().to_string();
        let file = in_dir("certificate.pem");
        let key_file = in_dir("key.pem");
        let request = format!(
            "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN={ip} \
             -addext subjectAltName=IP:{ip} -addext basicConstraints=CA:FALSE"
        );
        let mut openssl = Command::new("openssl");
        openssl.args(request.split(' '));
        program::run(openssl.args(["-out", &file, "-keyout", &key_file])).succeeds();
        SelfSignedCertificate {
            file,
            key_file,
            dir,
        }
    }

    /// The variables that make Nix and a node trust it in place of the system's certificates.
    pub fn trusting_env(&self) -> [(&str, &str); 3] {
        let dir = self.dir.path().to_str().expect("a folder named in UTF-8");
        [
            ("NIX_SSL_CERT_FILE", &self.file),
            ("SSL_CERT_FILE", &self.file),
            ("SSL_CERT_DIR", dir),
        ]
    }
}
