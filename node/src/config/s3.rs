//! Turns the `[s3]` section into options for an S3 client, which trusts only the system's TLS certificates.

use attic_store::bucket::s3::{S3Credentials, S3Options, S3RetryPolicy};

use crate::config::S3Config;
use crate::sys::tls::client_config;

pub(crate) fn options(config: &S3Config, credentials: S3Credentials) -> S3Options {
    S3Options {
        endpoint: config.endpoint.clone(),
        region: Some(config.region.clone()),
        bucket: config.bucket.clone(),
        prefix: config.prefix.clone(),
        path_style: config.path_style,
        credentials,
        tls: client_config(Vec::new()),
        page_len: None,
        policy: S3RetryPolicy::default(),
    }
}
