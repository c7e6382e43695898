//! Opens the configured bucket.

use std::sync::Arc;

use attic_store::bucket::Bucket;
use attic_store::bucket::s3::{Credentials, CredentialsError, S3Bucket, S3Options, S3OptionsError};
use thiserror::Error;

use crate::config::S3Config;
use crate::config::s3::options;
use crate::sys::data_dir::{FileError, read_secret};
use crate::sys::tls::client_config;

/// A local error that prevents using the bucket.
#[derive(Debug, Error)]
pub enum S3Error {
    /// The configuration is invalid.
    #[error("[s3] in the configuration")]
    Options(#[from] S3OptionsError),
    /// The credentials are missing or incomplete.
    #[error("access key of the bucket")]
    Credentials(#[from] CredentialsError),
    /// A credentials file cannot be read.
    #[error("access key of the bucket")]
    File(#[from] FileError),
}

/// Opens the bucket without sending a request. Blocks on the disk.
pub(crate) async fn open(config: &S3Config) -> Result<(Arc<dyn Bucket>, String), S3Error> {
    let credentials = credentials(config)?;
    credentials.check().await?;
    let bucket = S3Bucket::new(options(config, credentials))?;
    let name = format!("s3://{}/{}", config.bucket, config.prefix);
    Ok((Arc::new(bucket), name))
}

/// Opens the bucket with short listing pages, for the check.
pub(crate) fn open_for_check(config: &S3Config) -> Result<Arc<dyn Bucket>, S3Error> {
    let bucket = S3Bucket::new(S3Options {
        page_len: Some(CHECK_PAGE_LEN),
        ..options(config, credentials(config)?)
    })?;
    Ok(Arc::new(bucket))
}

fn credentials(config: &S3Config) -> Result<Credentials, S3Error> {
    Ok(match &config.key_files {
        Some((id, secret)) => Credentials::new(&read_secret(id)?, &read_secret(secret)?),
        None => Credentials::chain(&config.region, client_config(Vec::new())),
    })
}

/// Objects per page when checking pagination.
const CHECK_PAGE_LEN: u16 = 4;
