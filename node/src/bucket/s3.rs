//! Opens the configured bucket.

use std::sync::Arc;

use attic_store::bucket::Bucket;
use attic_store::bucket::s3::{Credentials, CredentialsError, S3Bucket, S3OptionsError};
use thiserror::Error;

use crate::config::S3Config;
use crate::config::s3::options;
use crate::sys::access_key;
use crate::sys::file::FileError;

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

fn credentials(config: &S3Config) -> Result<Credentials, FileError> {
    let Some((id, secret)) = config.key_files.clone() else {
        return Ok(access_key::from_aws_settings(&config.region));
    };
    let read = move || access_key::read_files(&id, &secret);
    // A bad file stops the start, with its own error.
    read()?;
    Ok(Credentials::read_with(read))
}
