//! Creates the S3 client for the bucket in the `[s3]` configuration, with an access key from files or AWS's settings.

use std::io;
use std::sync::Arc;

use attic_store::bucket::Bucket;
use attic_store::bucket::s3::{S3Bucket, S3Credentials, S3OptionsError};
use thiserror::Error;

use crate::config::S3Config;
use crate::config::s3::{options, region};
use crate::sys::access_key;
use crate::sys::log::chain;

/// A local error that prevents using the bucket.
#[derive(Debug, Error)]
pub enum BucketSetupError {
    #[error("[s3] in the configuration")]
    Options(#[from] S3OptionsError),
}

/// Returns the bucket and its display name, without sending a request. Blocks on the disk.
pub(crate) async fn open(config: &S3Config) -> Result<(Arc<dyn Bucket>, String), BucketSetupError> {
    let credentials = credentials(config).await;
    let bucket = S3Bucket::new(options(config, credentials))?;
    let name = format!("s3://{}/{}", config.bucket, config.prefix);
    Ok((Arc::new(bucket), name))
}

/// Sets up the credentials. A key that cannot be read is no error: the bucket is down until it can be read.
async fn credentials(config: &S3Config) -> S3Credentials {
    let credentials = match config.key_files.clone() {
        // The bucket's errors show only the root cause, so that has to name the file.
        Some((id, secret)) => S3Credentials::read_with(move || {
            access_key::read_files(&id, &secret)
                .map_err(|error| io::Error::other(format!("{}; {KEY_FILE_HINT}", chain(&error))))
        }),
        None => access_key::from_aws_settings(&region(config)),
    };
    if let Err(error) = credentials.check().await {
        tracing::warn!(
            cause = chain(&error),
            "the bucket is not used until its access key can be read"
        );
    }
    credentials
}

const KEY_FILE_HINT: &str = "put the key there, owned by the node's user and with mode 600";
