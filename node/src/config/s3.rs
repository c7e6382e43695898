//! Turns the `[s3]` section into options for an S3 client, which trusts only the system's TLS certificates.

use attic_store::bucket::s3::{S3Credentials, S3Options, S3RetryPolicy};

use crate::config::{S3Config, value};
use crate::sys::tls::client_config;

pub(crate) fn region(config: &S3Config) -> String {
    // The variable is meant for Amazon, and another server would refuse its value.
    let of_amazon = std::env::var("AWS_REGION")
        .ok()
        .filter(|_| config.endpoint.is_none());
    let of_amazon = of_amazon.and_then(|text| value::trimmed(&text).ok());
    let region = config
        .region
        .clone()
        .or(of_amazon.filter(|region| !region.is_empty()));
    region.unwrap_or_else(|| "us-east-1".to_owned())
}

pub(crate) fn options(config: &S3Config, credentials: S3Credentials) -> S3Options {
    S3Options {
        endpoint: config.endpoint.clone(),
        region: Some(region(config)),
        bucket: config.bucket.clone(),
        prefix: config.prefix.clone(),
        path_style: config.path_style,
        credentials,
        tls: client_config(Vec::new()),
        page_len: None,
        policy: S3RetryPolicy::default(),
    }
}
