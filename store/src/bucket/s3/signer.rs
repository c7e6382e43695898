//! Signs S3 requests that have no body, for a private binary cache that is read by the HTTP client, not the S3 SDK.

use std::error::Error;
use std::time::{Instant, SystemTime};

use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings,
    UriPathNormalizationMode, sign,
};
use aws_sigv4::sign::v4::SigningParams;
use hyper::Request;

use super::credentials::S3Credentials;

/// Signs with AWS Signature Version 4.
#[derive(Debug)]
pub struct S3RequestSigner {
    source: S3Credentials,
    region: String,
}

impl S3RequestSigner {
    pub fn new(source: S3Credentials, region: String) -> Self {
        Self { source, region }
    }

    /// Looks for another key after a refusal. Returns whether the key has changed since the request `began`.
    pub async fn renew(&self, began: Instant) -> bool {
        self.source.renew(began).await
    }

    /// Adds the headers of a signature.
    pub async fn sign<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let identity = self.source.key().await?.into();
        // Unlike other AWS services, S3 needs the body's hash in a header, and signs the path exactly as it is sent.
        let mut settings = SigningSettings::default();
        settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        settings.percent_encoding_mode = PercentEncodingMode::Single;
        settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        let parameters = SigningParams::builder()
            .identity(&identity)
            .region(&self.region)
            .name("s3")
            .time(SystemTime::now())
            .settings(settings)
            .build()?;
        let method = request.method().to_string();
        let uri = request.uri().to_string();
        let signable =
            SignableRequest::new(&method, uri, std::iter::empty(), SignableBody::Bytes(&[]))?;
        let (instructions, _) = sign(signable, &parameters.into())?.into_parts();
        instructions.apply_to_request_http1x(request);
        Ok(())
    }
}
