//! The settings of an S3 bucket, their validation, and the SDK client that is built from them.

use std::ops::Range;

use aws_sdk_s3::Client;
use aws_sdk_s3::config::retry::{ReconnectMode, RetryConfig};
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{
    BehaviorVersion, Builder, IdentityCache, Region, RequestChecksumCalculation,
    ResponseChecksumValidation, StalledStreamProtectionConfig,
};
use rustls::ClientConfig;
use thiserror::Error;

use super::super::is_key_prefix;
use super::clock::ServerClock;
use super::connector;
use super::credentials::S3Credentials;
use super::policy::S3RetryPolicy;

/// A bucket's location and access settings.
#[derive(Clone, Debug)]
pub struct S3Options {
    /// Server URL, `http://` or `https://`. `None` uses the region's AWS endpoint.
    pub endpoint: Option<String>,
    /// The region that requests are signed for; `None` is `us-east-1`.
    pub region: Option<String>,
    pub bucket: String,
    /// Prepended to every key, without adding a slash. May be empty. Allows letters, digits, `-`, `.`, `_` and `/`.
    pub prefix: String,
    /// Whether URLs have the bucket in the path instead of the host. By default, only custom endpoints do.
    pub path_style: Option<bool>,
    pub credentials: S3Credentials,
    /// Which servers to trust over `https://`.
    pub tls: ClientConfig,
    /// Maximum objects per listing page. `None` uses the server's default, usually 1000.
    pub page_len: Option<u16>,
    pub policy: S3RetryPolicy,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum S3OptionsError {
    #[error("endpoint {0:?} is not http:// or https:// and a host")]
    Endpoint(String),
    #[error("{0:?} is not the name of a bucket: 3 to 63 of a-z, 0-9, \"-\", \".\" and \"_\"")]
    Bucket(String),
    #[error(
        "prefix {0:?} has other characters than letters, digits, \"-\", \".\", \"_\" and \"/\", begins with \"/\", or is too long"
    )]
    Prefix(String),
    #[error("{0:?} is not a region")]
    Region(String),
}

impl S3Options {
    /// Validates the options without contacting the server.
    pub fn check(&self) -> Result<(), S3OptionsError> {
        if let Some(endpoint) = &self.endpoint
            && !is_endpoint(endpoint)
        {
            return Err(S3OptionsError::Endpoint(endpoint.clone()));
        }
        let is_plain =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        let is_name = |text: &str, lens: Range<usize>| {
            lens.contains(&text.len()) && text.bytes().all(is_plain)
        };
        if !is_name(&self.bucket, 3..64) {
            return Err(S3OptionsError::Bucket(self.bucket.clone()));
        }
        if !is_key_prefix(&self.prefix) || self.prefix.starts_with('/') {
            return Err(S3OptionsError::Prefix(self.prefix.clone()));
        }
        match &self.region {
            Some(region) if !is_name(region, 1..64) => Err(S3OptionsError::Region(region.clone())),
            _ => Ok(()),
        }
    }
}

fn is_endpoint(text: &str) -> bool {
    let Some(("http" | "https", rest)) = text.split_once("://") else {
        return false;
    };
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'@' | b'?' | b'#');
    !rest.is_empty() && !rest.starts_with('/') && rest.bytes().all(is_plain)
}

/// Builds the SDK client. Its retries and timeouts are off, because `options.policy` is applied around it. So is its
/// cache of keys, because `S3Credentials` renews them, and so are the checksums that other servers than AWS may not
/// support. `clock` sees every response, to measure the server's clock.
pub(super) fn build_client(options: &S3Options, clock: &ServerClock) -> Client {
    let region = options.region.clone().unwrap_or_else(|| REGION.to_owned());
    let http = connector::pooled_client(options.tls.clone(), options.policy.connect_time_max);
    // `ReuseAllConnections`: the SDK cannot close our client's connections, and would log an error after each 500.
    let retries = RetryConfig::disabled().with_reconnect_mode(ReconnectMode::ReuseAllConnections);
    let mut config = Builder::new()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(region))
        .credentials_provider(options.credentials.clone())
        .identity_cache(IdentityCache::no_cache())
        .force_path_style(options.path_style.unwrap_or(options.endpoint.is_some()))
        .disable_s3_express_session_auth(true)
        .retry_config(retries)
        .timeout_config(TimeoutConfig::disabled())
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
        .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
        .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
        .http_client(http)
        .interceptor(clock.clone());
    config.set_endpoint_url(options.endpoint.clone());
    Client::from_conf(config.build())
}

/// Same default as the AWS tools.
const REGION: &str = "us-east-1";
