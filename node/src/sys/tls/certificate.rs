//! Parses the few fields of an X.509 certificate that are checked when it is trusted directly, without a chain.
//!
//! **Source**: RFC 5280, section 4.1.

use std::net::IpAddr;

use der::asn1::{AnyRef, GeneralizedTime, ObjectIdentifier, UtcTime};
use der::{Decode, Encode, Reader, SliceReader, Tag, TagNumber, Tagged};
use rustls::CertificateError;
use rustls::pki_types::{ServerName, SubjectPublicKeyInfoDer, UnixTime};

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
        // The fields are in the certificate's first item, `tbsCertificate`. Version 1 omits the version field.
        let fields = items(*items(AnyRef::from_der(der).ok()?)?.first()?)?;
        let has_version = context_tag(*fields.first()?) == Some(VERSION);
        let fields = &fields[usize::from(has_version)..];
        let [_serial, _algorithm, issuer, validity, subject, key, ..] = *fields else {
            return None;
        };
        let [not_before, not_after] = items(validity)?[..] else {
            return None;
        };
        let mut all_fields = fields.iter();
        let mut hosts = match all_fields.find(|field| context_tag(**field) == Some(EXTENSIONS)) {
            Some(extensions) => alternative_names(*extensions)?,
            None => Vec::new(),
        };
        if hosts.is_empty() {
            hosts.extend(common_name(subject));
        }
        Some(Self {
            public_key: key.to_der().ok()?.into(),
            is_self_issued: issuer == subject,
            not_before: time(not_before)?,
            not_after: time(not_after)?,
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

fn alternative_names(extensions: AnyRef<'_>) -> Option<Vec<String>> {
    let mut extensions = items(*items(extensions)?.first()?)?.into_iter();
    let Some(names) = extensions.find_map(|extension| value_of(extension, SUBJECT_ALT_NAME)) else {
        return Some(Vec::new());
    };
    let names = items(AnyRef::from_der(names.value()).ok()?)?;
    let host = |name: AnyRef<'_>| match context_tag(name)? {
        DNS_NAME => Some(text(name)),
        IP_ADDRESS => {
            let v4 = <[u8; 4]>::try_from(name.value()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(name.value()).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    };
    Some(names.into_iter().filter_map(host).collect())
}

fn common_name(subject: AnyRef<'_>) -> Option<String> {
    items(subject)?
        .into_iter()
        .filter_map(items)
        .flatten()
        .rev()
        .find_map(|attribute| value_of(attribute, COMMON_NAME))
        .map(text)
}

/// The value of an extension or attribute, if it is of this kind.
fn value_of(entry: AnyRef<'_>, kind: ObjectIdentifier) -> Option<AnyRef<'_>> {
    match items(entry)?[..] {
        [id, .., value] if id.value() == kind.as_bytes() => Some(value),
        _ => None,
    }
}

/// The contents of a sequence, a set or an explicit tag.
fn items(outer: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(outer.value()).ok()?;
    let mut items = Vec::new();
    while !reader.is_finished() {
        items.push(AnyRef::decode(&mut reader).ok()?);
    }
    Some(items)
}

/// The number of a context-specific tag.
fn context_tag(item: AnyRef<'_>) -> Option<TagNumber> {
    match item.tag() {
        Tag::ContextSpecific { number, .. } => Some(number),
        _ => None,
    }
}

fn text(item: AnyRef<'_>) -> String {
    String::from_utf8_lossy(item.value()).into_owned()
}

fn time(item: AnyRef<'_>) -> Option<UnixTime> {
    let since_1970 = match item.decode_as::<UtcTime>() {
        Ok(time) => time.to_unix_duration(),
        Err(_) => item.decode_as::<GeneralizedTime>().ok()?.to_unix_duration(),
    };
    Some(UnixTime::since_unix_epoch(since_1970))
}

const VERSION: TagNumber = TagNumber(0);
const EXTENSIONS: TagNumber = TagNumber(3);
const DNS_NAME: TagNumber = TagNumber(2);
const IP_ADDRESS: TagNumber = TagNumber(7);
const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const SUBJECT_ALT_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.17");

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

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
