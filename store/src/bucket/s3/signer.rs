//! Signs requests without a body, for a bucket that is read like any web server.

use std::error::Error;
use std::time::{Duration, SystemTime};

use aws_credential_types::provider::ProvideCredentials;
use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings,
    UriPathNormalizationMode, sign,
};
use aws_sigv4::sign::v4::SigningParams;
use hyper::Request;
use tokio::sync::Mutex;

use super::credentials::Credentials;

/// Signs with AWS Signature Version 4.
#[derive(Debug)]
pub struct Signer {
    source: Credentials,
    region: String,
    key: Mutex<Option<aws_credential_types::Credentials>>,
}

impl Signer {
    /// A signer that keeps a key from `source` until shortly before it expires.
    pub fn new(source: Credentials, region: String) -> Signer {
        Signer {
            source,
            region,
            key: Mutex::default(),
        }
    }

    /// Adds the headers of a signature.
    pub async fn sign<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut kept = self.key.lock().await;
        let now = SystemTime::now();
        let key = match kept
            .take()
            .filter(|key| key.expiry().is_none_or(|end| end > now + RENEW_BEFORE))
        {
            Some(key) => key,
            None => self.source.0.provide_credentials().await?,
        };
        let identity = kept.insert(key).clone().into();
        let mut settings = SigningSettings::default();
        settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        settings.percent_encoding_mode = PercentEncodingMode::Single;
        settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        let parameters = SigningParams::builder()
            .identity(&identity)
            .region(&self.region)
            .name("s3")
            .time(now)
            .settings(settings)
            .build()?;
        let method = request.method().to_string();
        let uri = request.uri().to_string();
        let signable =
            SignableRequest::new(&method, uri, std::iter::empty(), SignableBody::Bytes(&[]))?;
        sign(signable, &parameters.into())?
            .into_parts()
            .0
            .apply_to_request_http1x(request);
        Ok(())
    }
}

const RENEW_BEFORE: Duration = Duration::from_secs(60);
