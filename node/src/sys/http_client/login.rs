//! Adds credentials to the requests to a private binary cache. They come from files that are reread when they change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use attic_store::bucket::s3::{S3Credentials, S3RequestSigner};
use data_encoding::BASE64;
use hyper::Request;
use hyper::header::{AUTHORIZATION, HeaderValue};
use parking_lot::Mutex;
use url::Url;

use crate::sys::access_key;
use crate::sys::file::read_secret;
use crate::sys::http_client::error::FetchError;
use crate::sys::log::chain;
use crate::sys::netrc;
use crate::sys::stamp::FileStamp;

/// The credentials for one scheme, host and port. They are sent nowhere else.
#[derive(Debug)]
pub(crate) struct ServerLogin {
    server: Url,
    source: LoginSource,
    /// The credentials, and the stamps of the files that they were read from.
    cached: Mutex<Option<(Vec<FileStamp>, LoadedCredentials)>>,
}

#[derive(Debug)]
pub(crate) enum LoginSource {
    Netrc(PathBuf),
    Token(PathBuf),
    /// `key_files` contain the access key's ID and its secret. Without them, the key comes from AWS's usual sources.
    S3 {
        region: String,
        key_files: Option<(PathBuf, PathBuf)>,
    },
}

#[derive(Clone, Debug)]
enum LoadedCredentials {
    /// Marked as sensitive, so `Debug` omits it.
    Header(HeaderValue),
    S3(Arc<S3RequestSigner>),
}

impl ServerLogin {
    pub(crate) fn new(server: Url, source: LoginSource) -> Self {
        Self {
            server,
            source,
            cached: Mutex::default(),
        }
    }

    /// Adds the credentials to a request for `url`, if that is on the server.
    pub(super) async fn apply<B>(
        &self,
        url: &Url,
        request: &mut Request<B>,
    ) -> Result<(), FetchError> {
        if url.origin() != self.server.origin() {
            return Ok(());
        }
        match self.credentials().map_err(FetchError::Login)? {
            LoadedCredentials::Header(value) => {
                drop(request.headers_mut().insert(AUTHORIZATION, value))
            }
            LoadedCredentials::S3(signer) => signer
                .sign(request)
                .await
                .map_err(|error| FetchError::Login(chain(&*error)))?,
        }
        Ok(())
    }

    /// Looks for a new S3 access key after a refusal. Returns whether the key has changed since the request `began`.
    pub(super) async fn renew(&self, began: Instant) -> bool {
        match self.credentials() {
            Ok(LoadedCredentials::S3(signer)) => signer.renew(began).await,
            Ok(LoadedCredentials::Header(_)) | Err(_) => false,
        }
    }

    pub(crate) fn files(&self) -> Vec<&Path> {
        match &self.source {
            LoginSource::Netrc(file) | LoginSource::Token(file) => vec![file],
            LoginSource::S3 { key_files, .. } => match key_files {
                Some((id, secret)) => vec![id, secret],
                None => Vec::new(),
            },
        }
    }

    /// Checks that the files contain credentials. Blocks on the disk.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.files().is_empty() {
            return Ok(());
        }
        self.read_files().map(drop)
    }

    fn credentials(&self) -> Result<LoadedCredentials, String> {
        let stamps: Vec<FileStamp> = self.files().into_iter().map(FileStamp::of).collect();
        let mut cached = self.cached.lock();
        let secret = match cached.take() {
            Some((known, secret)) if known == stamps => secret,
            _ => self.read_files()?,
        };
        *cached = Some((stamps, secret.clone()));
        Ok(secret)
    }

    fn read_files(&self) -> Result<LoadedCredentials, String> {
        let read = |file: &Path| read_secret(file).map_err(|error| chain(&error));
        match &self.source {
            LoginSource::Netrc(file) => {
                let host = self.server.host_str().unwrap_or_default();
                // A URL has brackets around an IPv6 address, and a netrc file does not.
                let host = host.trim_matches(['[', ']']);
                let entry = netrc::credentials(read(file)?.as_bytes(), host).ok_or_else(|| {
                    format!("{} has no password for machine {host}", file.display())
                })?;
                authorization_header(file, &format!("Basic {}", BASE64.encode(entry.as_bytes())))
            }
            LoginSource::Token(file) => {
                match read(file)?.split_whitespace().collect::<Vec<_>>()[..] {
                    [token] | ["Bearer", token] => authorization_header(
                        file,
                        &format!("Bearer {}", token.trim_matches(['"', '\''])),
                    ),
                    _ => Err(format!(
                        "{} must hold one token and nothing else",
                        file.display()
                    )),
                }
            }
            LoginSource::S3 { region, key_files } => {
                let key = match key_files {
                    Some((id, secret)) => {
                        let (id, secret) =
                            access_key::read_files(id, secret).map_err(|error| chain(&error))?;
                        S3Credentials::new(&id, &secret)
                    }
                    None => access_key::from_aws_settings(region),
                };
                let signer = S3RequestSigner::new(key, region.clone());
                Ok(LoadedCredentials::S3(Arc::new(signer)))
            }
        }
    }
}

fn authorization_header(file: &Path, text: &str) -> Result<LoadedCredentials, String> {
    let mut value = HeaderValue::from_str(text)
        .map_err(|_| format!("{} has characters that no token has", file.display()))?;
    value.set_sensitive(true);
    Ok(LoadedCredentials::Header(value))
}
