//! Turns the `[s3]` section into options for a client.

use attic_store::bucket::s3::{Credentials, Policy, S3Options};

use crate::config::S3Config;

/// Validates the options without reading any file.
///
/// **Errors**: a description of the expected value.
pub(crate) fn check(config: &S3Config) -> Result<(), String> {
    let options = options(config, Credentials::new("", ""));
    options.check().map_err(|error| error.to_string())
}

pub(crate) fn options(config: &S3Config, credentials: Credentials) -> S3Options {
    S3Options {
        endpoint: config.endpoint.clone(),
        region: Some(config.region.clone()),
        bucket: config.bucket.clone(),
        prefix: config.prefix.clone(),
        path_style: config.path_style,
        credentials,
        page_len: None,
        policy: Policy::default(),
    }
}
