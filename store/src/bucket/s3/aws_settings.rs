//! Finds an S3 access key with the SDK's default chain, and checks each key before it signs a request.

use std::env;
use std::error::Error;
use std::panic::AssertUnwindSafe;

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::profile::load as load_profiles;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials as Key;
use aws_credential_types::provider::ProvideCredentials;
use aws_credential_types::provider::error::CredentialsError as SdkError;
use aws_sdk_s3::config::Region;
use futures::FutureExt;

/// Tries the environment, the profile, a web identity, the container and the instance. Errors name the profile's files.
pub(super) async fn find_key(config: ProviderConfig, region: Region) -> Result<Key, SdkError> {
    let builder = DefaultCredentialsChain::builder().configure(config);
    let chain = builder.region(region).build().await;
    let profile = describe_profile();
    // To assume a role, the SDK signs with the key of another profile, and panics if that is not valid in a header.
    let lookup = AssertUnwindSafe(chain.provide_credentials()).catch_unwind();
    let Ok(found) = lookup.await else {
        let message =
            format!("{profile}: the key that assumes its role is malformed; {FORMAT_HINT}");
        return Err(SdkError::invalid_configuration(message));
    };
    match found {
        Ok(key) => validate_key(&key, &format!("the AWS_… variables, or {profile}")),
        // The SDK skips a file that is not UTF-8, and takes an indented line for a part of the line above.
        Err(SdkError::CredentialsNotLoaded(_)) => Err(SdkError::not_loaded(format!(
            "found none in key files, AWS_ACCESS_KEY_ID with AWS_SECRET_ACCESS_KEY, {profile}, or a role; {FORMAT_HINT}"
        ))),
        Err(error @ SdkError::InvalidConfiguration(_)) => {
            let cause = error.source().unwrap_or(&error).to_string();
            let message = if let Some(syntax_error) = find_syntax_error().await {
                format!("{syntax_error}; {FORMAT_HINT}")
            } else if cause.contains("cargo feature") {
                // The SDK is built without single sign-on, and advises its users to recompile it.
                format!("{profile}: {SIGN_ON_REFUSAL}")
            } else if cause.contains("profile") {
                format!("{profile}: {cause}; {FORMAT_HINT}")
            } else {
                cause
            };
            Err(SdkError::invalid_configuration(message))
        }
        Err(error) => Err(error),
    }
}

/// Parses the files of profiles again, because the chain's error has lost the file and the line. No text is quoted.
async fn find_syntax_error() -> Option<String> {
    let loaded = load_profiles(
        &Default::default(),
        &Default::default(),
        &Default::default(),
        None,
    )
    .await;
    let error = loaded.err()?;
    let cause = error.source()?.to_string().replace("\n  ", " ");
    Some(format!("{error}: {cause}"))
}

fn describe_profile() -> String {
    let variable = |name, default: &str| env::var(name).unwrap_or_else(|_| default.to_owned());
    format!(
        "profile {:?} of {:?} and {:?}",
        variable("AWS_PROFILE", "default"),
        variable("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        variable("AWS_CONFIG_FILE", "~/.aws/config"),
    )
}

/// Returns the key without white space around its parts, or an error that names `origin` and the malformed part.
pub(super) fn validate_key(key: &Key, origin: &str) -> Result<Key, SdkError> {
    let checked = |part: AccessKeyPart, name: &str, text: &str| match part.parse(text) {
        Ok(text) => Ok(text.to_owned()),
        Err(problem) => Err(SdkError::invalid_configuration(format!(
            "{origin}: the {name} {problem}"
        ))),
    };
    let id = checked(AccessKeyPart::Id, "access key ID", key.access_key_id())?;
    let secret = checked(AccessKeyPart::Secret, "secret", key.secret_access_key())?;
    let token = key
        .session_token()
        .map(|token| checked(AccessKeyPart::SessionToken, "session token", token))
        .transpose()?;
    Ok(Key::new(id, secret, token, key.expiry(), "attic-node"))
}

/// One of the texts that make up an access key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessKeyPart {
    Id,
    Secret,
    SessionToken,
}

impl AccessKeyPart {
    /// Trims `text`. The error completes a sentence about it, and never quotes it.
    ///
    /// The SDK would sign with quotes and further lines as if they belonged to the key, and panics on a text that is
    /// not valid in a header. The secret is never sent, so it may have spaces and letters outside ASCII.
    pub fn parse(self, text: &str) -> Result<&str, &'static str> {
        let text = text.trim();
        let is_quote = |c: char| matches!(c, '"' | '\'');
        if text.contains(char::is_control) {
            Err("has several lines or a control character")
        } else if text.contains(['\u{200b}', '\u{2060}', '\u{feff}']) {
            Err("has an invisible character")
        } else if text.starts_with(is_quote) && text.ends_with(is_quote) {
            Err("is in quotes")
        } else if text.contains(" # ") {
            Err("is followed by a comment")
        } else if self != Self::Secret && !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            Err("has a space or a character outside ASCII")
        } else {
            Ok(text)
        }
    }
}

const FORMAT_HINT: &str =
    "a file of profiles must be UTF-8, without a byte order mark or indented keys";
const SIGN_ON_REFUSAL: &str = "a profile for single sign-on cannot be used directly; use one with \
    `credential_process = aws configure export-credentials --profile NAME`";
