//! Finds an S3 access key where AWS's tools look for one: in the environment, a profile, or the machine's role.
//!
//! The SDK's default chain does the same, but reads the variables and files itself, and only as plain UTF-8. Here the
//! caller reads them, and passes their contents as [`AwsSettings`].

// The SDK has moved the types of the profile's files to a crate that is meant for its own use.
#![expect(deprecated)]

use std::error::Error;

use aws_config::ecs::EcsCredentialsProvider;
use aws_config::imds::credentials::ImdsCredentialsProvider;
use aws_config::meta::credentials::CredentialsProviderChain;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::profile::profile_file::{ProfileFileKind, ProfileFiles};
use aws_config::provider_config::ProviderConfig;
use aws_config::web_identity_token::WebIdentityTokenCredentialsProvider;
use aws_credential_types::Credentials as Key;
use aws_credential_types::provider::ProvideCredentials;
use aws_credential_types::provider::error::CredentialsError as SdkError;

/// The settings from the environment and the user's files. They have secrets, and so no `Debug`.
pub enum AwsSettings {
    Key {
        id: String,
        secret: String,
        session_token: Option<String>,
    },
    /// The key is in a profile, or else comes from a role.
    Profile {
        name: String,
        /// The text of `~/.aws/config`.
        config: String,
        /// The text of `~/.aws/credentials`.
        credentials: String,
        /// The profile and its files, for errors.
        origin: String,
    },
}

impl AwsSettings {
    pub(super) async fn find_key(self, provider: &ProviderConfig) -> Result<Key, SdkError> {
        match self {
            Self::Key {
                id,
                secret,
                session_token,
            } => {
                let key = Key::new(id, secret, session_token, None, "environment");
                validate_key(key, "the environment")
            }
            Self::Profile {
                name,
                config,
                credentials,
                origin,
            } => {
                let files = ProfileFiles::builder()
                    .with_contents(ProfileFileKind::Config, config)
                    .with_contents(ProfileFileKind::Credentials, credentials);
                let profile = ProfileFileCredentialsProvider::builder()
                    .configure(provider)
                    .profile_files(files.build())
                    .profile_name(name)
                    .build();
                match profile.provide_credentials().await {
                    Ok(key) => validate_key(key, &origin),
                    Err(SdkError::CredentialsNotLoaded(_)) => key_of_role(provider, &origin).await,
                    Err(error @ SdkError::InvalidConfiguration(_)) => {
                        let mut cause = error.source().unwrap_or(&error).to_string();
                        // The SDK is built without single sign-on, and advises its users to recompile it.
                        if cause.contains("cargo feature") {
                            SIGN_ON_REFUSAL.clone_into(&mut cause);
                        }
                        let message = format!("{origin}: {cause}");
                        Err(SdkError::invalid_configuration(message))
                    }
                    Err(error) => Err(error),
                }
            }
        }
    }
}

const SIGN_ON_REFUSAL: &str = "a profile for single sign-on cannot be used directly; use one with \
    `credential_process = aws configure export-credentials --profile NAME`";

async fn key_of_role(provider: &ProviderConfig, profile: &str) -> Result<Key, SdkError> {
    let web_identity = WebIdentityTokenCredentialsProvider::builder().configure(provider);
    let container = EcsCredentialsProvider::builder().configure(provider);
    let instance = ImdsCredentialsProvider::builder().configure(provider);
    let roles = CredentialsProviderChain::first_try("WebIdentityToken", web_identity.build())
        .or_else("EcsContainer", container.build())
        .or_else("Ec2InstanceMetadata", instance.build());
    match roles.provide_credentials().await {
        Err(SdkError::CredentialsNotLoaded(_)) => Err(SdkError::not_loaded(format!(
            "found none in key files, AWS_ACCESS_KEY_ID with AWS_SECRET_ACCESS_KEY, {profile}, or a role"
        ))),
        found => validate_key(found?, "the machine's role"),
    }
}

/// Rejects a key that is not valid in a request header, because the SDK would panic on it.
pub(super) fn validate_key(key: Key, origin: &str) -> Result<Key, SdkError> {
    let parts = [
        ("access key ID", key.access_key_id()),
        ("session token", key.session_token().unwrap_or_default()),
    ];
    for (part, text) in parts {
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(SdkError::invalid_configuration(format!(
                "{origin}: the {part} has a space, a control character or one outside ASCII"
            )));
        }
    }
    Ok(key)
}
