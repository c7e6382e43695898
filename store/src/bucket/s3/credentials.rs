//! Access keys of a bucket: fixed ones, or those that the SDK finds and renews.

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::provider::error::CredentialsError as SdkError;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider, future};
use aws_sdk_s3::config::Region;
use rustls::ClientConfig;
use thiserror::Error;
use tokio::sync::OnceCell;

use super::connector;

/// A source of access keys. `Debug` omits secrets.
#[derive(Clone, Debug)]
pub struct Credentials(pub(super) SharedCredentialsProvider);

/// No source of access keys is set up, or one is set up wrongly.
#[derive(Debug, Error)]
#[error("{NO_CREDENTIALS}")]
pub struct CredentialsError(#[source] Option<SdkError>);

impl Credentials {
    /// A fixed key. Surrounding white space is ignored.
    pub fn new(key_id: &str, secret: &str) -> Credentials {
        let key_id = key_id.trim();
        let secret = secret.trim();
        let key = aws_credential_types::Credentials::new(key_id, secret, None, None, "attic-node");
        Credentials(SharedCredentialsProvider::new(key))
    }

    /// The first that has a key of: environment, profile, web identity, container, instance. A role
    /// is assumed in `region`.
    pub fn chain(region: &str, tls: ClientConfig) -> Credentials {
        Credentials(SharedCredentialsProvider::new(Chain {
            region: Region::new(region.to_owned()),
            tls,
            built: OnceCell::new(),
        }))
    }

    /// Checks that a source is set up. One that fails just now passes, since it may recover.
    pub async fn check(&self) -> Result<(), CredentialsError> {
        match self.0.provide_credentials().await {
            Err(SdkError::CredentialsNotLoaded(_)) => Err(CredentialsError(None)),
            Err(error @ SdkError::InvalidConfiguration(_)) => Err(CredentialsError(Some(error))),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// The SDK's chain, built at its first use because that is asynchronous.
#[derive(Debug)]
struct Chain {
    region: Region,
    tls: ClientConfig,
    built: OnceCell<DefaultCredentialsChain>,
}

impl ProvideCredentials for Chain {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        let build = || {
            let http = connector::unpooled(self.tls.clone());
            let config = ProviderConfig::without_region().with_http_client(http);
            DefaultCredentialsChain::builder()
                .region(self.region.clone())
                .configure(config)
                .build()
        };
        future::ProvideCredentials::new(async move {
            let chain = self.built.get_or_init(build).await;
            chain.provide_credentials().await
        })
    }
}

pub(super) const NO_CREDENTIALS: &str = "no credentials for S3 from key files, AWS_ACCESS_KEY_ID \
    with AWS_SECRET_ACCESS_KEY, an AWS profile or a role";
