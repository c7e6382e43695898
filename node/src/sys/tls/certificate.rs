//! Parses the few fields of an X.509 certificate that are checked when it is trusted directly, without a chain.

use std::net::IpAddr;
use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::{ServerName, SubjectPublicKeyInfoDer, UnixTime};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

pub(crate) struct X509Certificate {
    pub(crate) public_key: SubjectPublicKeyInfoDer<'static>,
    pub(super) is_self_issued: bool,
    not_before: UnixTime,
    pub(crate) not_after: UnixTime,
    /// The alternative names or, as in curl, the common name if there are none.
    hosts: Vec<String>,
}

impl X509Certificate {
    /// Parses DER; `None` if it is not a certificate. Does not check its signature.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let ([], certificate) = parse_x509_certificate(der).ok()? else {
            return None;
        };
        let names = certificate.subject_alternative_name().ok()?;
        let mut hosts: Vec<String> = names
            .iter()
            .flat_map(|extension| &extension.value.general_names)
            .filter_map(host)
            .collect();
        if hosts.is_empty() {
            let common_name = certificate.subject().iter_common_name().last();
            hosts.extend(common_name.map(|name| String::from_utf8_lossy(name.as_slice()).into()));
        }
        Some(Self {
            public_key: certificate.public_key().raw.to_vec().into(),
            is_self_issued: certificate.issuer().as_raw() == certificate.subject().as_raw(),
            not_before: unix_time(certificate.validity().not_before)?,
            not_after: unix_time(certificate.validity().not_after)?,
            hosts,
        })
    }

    /// Checks that the certificate is valid at `time`, and names `server`.
    pub(super) fn check(
        self,
        server: &ServerName<'_>,
        time: UnixTime,
    ) -> Result<(), CertificateError> {
        let not_before = self.not_before;
        let not_after = self.not_after;
        if time < not_before {
            return Err(CertificateError::NotValidYetContext { time, not_before });
        }
        if time > not_after {
            return Err(CertificateError::ExpiredContext { time, not_after });
        }
        if !self.hosts.iter().any(|host| matches(host, server)) {
            return Err(CertificateError::NotValidForNameContext {
                expected: server.to_owned(),
                presented: self.hosts,
            });
        }
        Ok(())
    }
}

/// Whether a certificate's `host` names `server`. A leading `*` stands for one label of a host name.
fn matches(host: &str, server: &ServerName<'_>) -> bool {
    let name = server.to_str();
    match (host.strip_prefix("*."), name.split_once('.'), server) {
        (Some(domain), Some((_, parent)), ServerName::DnsName(_)) => {
            domain.eq_ignore_ascii_case(parent)
        }
        _ => host.eq_ignore_ascii_case(&name),
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    }
}

fn unix_time(time: ASN1Time) -> Option<UnixTime> {
    let seconds = u64::try_from(time.timestamp()).ok()?;
    Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// A certificate that is valid for 30 days from now.
    fn self_signed(options: &str) -> Vec<u8> {
        let new = "req -x509 -nodes -newkey ed25519 -keyout /dev/null -outform DER -days 30";
        let args = new.split(' ').chain(options.split(' '));
        let made = Command::new("openssl").args(args).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        made.stdout
    }

    fn is_valid(der: &[u8], server: &str, in_days: i64) -> bool {
        let time = UnixTime::now()
            .as_secs()
            .saturating_add_signed(in_days * 86_400);
        let time = UnixTime::since_unix_epoch(Duration::from_secs(time));
        let certificate = X509Certificate::parse(der).unwrap();
        certificate.check(&server.try_into().unwrap(), time).is_ok()
    }

    #[test]
    fn a_certificate_is_valid_for_its_hosts_and_its_days_only() {
        let plain = self_signed("-subj /O=acme/CN=Cache.example");
        assert!(is_valid(&plain, "cache.example", 1));
        assert!(!is_valid(&plain, "acme", 1));
        assert!(!is_valid(&plain, "cache.example", -1) && !is_valid(&plain, "cache.example", 31));

        let names = "DNS:a.example,DNS:*.b.example,IP:192.0.2.7,IP:::1,DNS:*.0.2.8";
        let named = self_signed(&format!("-subj /CN=common -addext subjectAltName={names}"));
        for server in ["a.example", "x.b.example", "192.0.2.7", "::1"] {
            assert!(is_valid(&named, server, 1), "{server}");
        }
        for server in ["common", "b.example", "x.y.b.example", "192.0.2.8"] {
            assert!(!is_valid(&named, server, 1), "{server}");
        }
    }

    #[test]
    fn a_part_of_a_certificate_is_none() {
        let der = self_signed("-subj /CN=a");
        assert!((0..der.len()).all(|len| X509Certificate::parse(&der[..len]).is_none()));
    }
}
