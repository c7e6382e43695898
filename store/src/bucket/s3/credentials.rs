//! The access key of a bucket, which is read again when it expires or the server refuses it.

use std::collections::VecDeque;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials as Key;
use aws_credential_types::provider::error::CredentialsError as SdkError;
use aws_credential_types::provider::{ProvideCredentials, future};
use aws_sdk_s3::config::Region;
use rustls::ClientConfig;
use thiserror::Error;
use tokio::sync::Mutex;
use tokio::time::timeout_at;

use super::aws_settings::{find_key, validate_key};
use super::connector;
use crate::lock;

/// A source of access keys, and the key in use, which clones share. `Debug` omits secrets.
#[derive(Clone)]
pub struct S3Credentials {
    source: Arc<dyn Fn() -> future::ProvideCredentials<'static> + Send + Sync>,
    /// A query that has outlasted its callers. It may be a `credential_process` that waits for a person, so it is
    /// resumed, and not started again.
    unfinished: Arc<Mutex<Option<future::ProvideCredentials<'static>>>>,
    /// Locked while the source is queried, so that concurrent requests query it only once.
    current: Arc<Mutex<Option<CurrentAccessKey>>>,
    /// The last keys that have signed a request, newest first. They are redacted from the server's messages.
    used: Arc<lock::Mutex<VecDeque<Key>>>,
}

struct CurrentAccessKey {
    key: Key,
    /// When this key replaced another.
    replaced_at: Option<Instant>,
    /// When the source was last queried for a new key.
    refreshed_at: Option<Instant>,
    /// Whether that query failed.
    has_failed: bool,
    /// Whether the source gave the key after its expiry. EC2 does so during an outage, and S3 still accepts that key.
    is_overdue: bool,
}

/// A source of access keys cannot be read, or has something other than a key.
#[derive(Debug, Error)]
#[error(transparent)]
pub struct CredentialsError(SdkError);

impl S3Credentials {
    /// A fixed key. Surrounding white space is ignored.
    pub fn new(key_id: &str, secret: &str) -> Self {
        let key = (key_id.to_owned(), secret.to_owned());
        Self::read_with(move || Ok::<_, !>(key.clone()))
    }

    /// The key whose id and secret `read` returns. It runs on the caller's thread.
    pub fn read_with<E: Error + Send + Sync + 'static>(
        read: impl Fn() -> Result<(String, String), E> + Send + Sync + 'static,
    ) -> Self {
        Self::from_source(move || {
            let key = read().map(|(id, secret)| Key::new(id, secret, None, None, "attic-node"));
            let key = key.map_err(SdkError::invalid_configuration);
            future::ProvideCredentials::ready(key.and_then(|key| validate_key(&key, "the key")))
        })
    }

    /// Uses the first of these that has a key: environment, profile, web identity, container, instance. A role is
    /// assumed in `region`.
    pub fn from_aws_chain(region: &str, tls: ClientConfig) -> Self {
        let region = Region::new(region.to_owned());
        let client = connector::unpooled_client(tls);
        Self::from_source(move || {
            // A configuration and its clones read the profiles only once, so each query needs a new one.
            let config = ProviderConfig::without_region().with_http_client(client.clone());
            future::ProvideCredentials::new(find_key(config, region.clone()))
        })
    }

    fn from_source(
        source: impl Fn() -> future::ProvideCredentials<'static> + Send + Sync + 'static,
    ) -> Self {
        Self {
            source: Arc::new(source),
            unfinished: Arc::default(),
            current: Arc::default(),
            used: Arc::new(lock::Mutex::new(VecDeque::new())),
        }
    }

    /// Fails if a source is misconfigured. A missing key is no error, since it may appear later.
    pub async fn check(&self) -> Result<(), CredentialsError> {
        match self.key().await {
            Err(error @ SdkError::InvalidConfiguration(_)) => Err(CredentialsError(error)),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Removes recent keys from a server's message. That includes the ID, which is the secret if the two were swapped.
    pub(super) fn redact(&self, message: &str) -> String {
        let mut message = message.to_owned();
        for key in self.used.lock().iter() {
            let token = key.session_token().unwrap_or_default();
            for part in [key.secret_access_key(), key.access_key_id(), token] {
                // A server splits the header at these characters, and may repeat one fragment.
                let fragments = [part].into_iter().chain(part.split(['/', ',', '=']));
                for fragment in fragments.filter(|fragment| fragment.len() >= REDACTED_LEN_MIN) {
                    message = message.replace(fragment, "[redacted]");
                }
            }
        }
        message
    }

    async fn key_for_request(&self) -> Result<Key, SdkError> {
        let key = self.key().await?;
        let mut used = self.used.lock();
        if used.front() != Some(&key) {
            used.push_front(key.clone());
            used.truncate(USED_MAX);
        }
        Ok(key)
    }

    /// The cached key. It is refreshed shortly before it expires, and only a missing or expired key can cause an error.
    pub(super) async fn key(&self) -> Result<Key, SdkError> {
        // The wait for the lock counts too. Otherwise a queued request would time out, as if the server were silent.
        let deadline = Instant::now() + SOURCE_TIME_MAX;
        let mut slot = self.current.lock().await;
        if let Some(current) = &mut *slot
            && (current.is_overdue || !expires_within(&current.key, Duration::ZERO))
        {
            if expires_within(&current.key, RENEW_BEFORE) {
                self.refresh_key(current, TEMPORARY_REFRESH_INTERVAL_MIN, deadline)
                    .await;
            }
            return Ok(current.key.clone());
        }
        let key = self.query_source(deadline).await?;
        *slot = Some(CurrentAccessKey {
            key: key.clone(),
            replaced_at: None,
            refreshed_at: None,
            has_failed: false,
            is_overdue: expires_within(&key, Duration::ZERO),
        });
        Ok(key)
    }

    /// Looks for another key after the server has refused a request. Returns whether the key has
    /// changed since that request `began`.
    pub(super) async fn renew(&self, began: Instant) -> bool {
        let deadline = Instant::now() + SOURCE_TIME_MAX;
        let mut slot = self.current.lock().await;
        let Some(current) = &mut *slot else {
            return false;
        };
        if current.replaced_at < Some(began) {
            let pause = if current.key.expiry().is_some() && !current.is_overdue {
                TEMPORARY_REFRESH_INTERVAL_MIN
            } else {
                REFRESH_INTERVAL_MIN
            };
            self.refresh_key(current, pause, deadline).await;
        }
        current.replaced_at >= Some(began)
    }

    /// Queries the source for a new key, at most once in `pause`. If that fails, the old key stays, as it may still
    /// work for other requests.
    async fn refresh_key(
        &self,
        current: &mut CurrentAccessKey,
        pause: Duration,
        deadline: Instant,
    ) {
        if current.refreshed_at.is_some_and(|at| at.elapsed() < pause) {
            return;
        }
        current.refreshed_at = Some(Instant::now());
        let found = self.query_source(deadline).await;
        if let Err(error) = &found
            && !current.has_failed
        {
            tracing::warn!(
                cause = error.source(),
                "cannot read the access key for S3 again"
            );
        }
        current.has_failed = found.is_err();
        if let Ok(key) = found
            && key != current.key
        {
            current.is_overdue = expires_within(&key, Duration::ZERO);
            current.key = key;
            current.replaced_at = Some(Instant::now());
        }
    }

    /// Starts or resumes a query. It is kept for the next caller if `deadline` passes, or if this future is dropped.
    async fn query_source(&self, deadline: Instant) -> Result<Key, SdkError> {
        let mut unfinished = self.unfinished.lock().await;
        let query = unfinished.get_or_insert_with(|| (self.source)());
        let Ok(found) = timeout_at(deadline.into(), query).await else {
            return Err(SdkError::provider_error(UNFINISHED));
        };
        *unfinished = None;
        found
    }
}

impl ProvideCredentials for S3Credentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.key_for_request())
    }
}

impl fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

fn expires_within(key: &Key, time: Duration) -> bool {
    key.expiry()
        .is_some_and(|end| end <= SystemTime::now() + time)
}

/// How many recent keys are remembered for redaction.
const USED_MAX: usize = 4;
/// Shorter fragments are not redacted, because they occur in ordinary words.
const REDACTED_LEN_MIN: usize = 5;
const RENEW_BEFORE: Duration = Duration::from_secs(60);
/// How long one caller waits for the source.
const SOURCE_TIME_MAX: Duration = Duration::from_secs(10);
const UNFINISHED: &str = "the source of the access key has not answered yet; \
    if that is a profile's credential_process, confirm its prompt, or end that program";
/// The minimum time between two queries for a new key. Some servers deny every request for a missing object, which
/// looks like a refused key and would otherwise cause a query each time.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The same for a key that expires, whose source is a server or a program.
const TEMPORARY_REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::FutureExt;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn a_source_of_an_expired_key_is_not_queried_for_each_request() {
        let queries = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&queries);
        let credentials = S3Credentials::from_source(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            let key = Key::new("id", "secret", None, Some(SystemTime::UNIX_EPOCH), "test");
            future::ProvideCredentials::ready(Ok(key))
        });
        for _ in 0..100 {
            assert_eq!(credentials.key().await.unwrap().access_key_id(), "id");
        }
        assert_eq!(queries.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_source_that_waits_for_a_person_is_started_once_and_its_late_key_is_used() {
        let queries = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&queries);
        let confirmation = Arc::new(Notify::new());
        let prompt = Arc::clone(&confirmation);
        let credentials = S3Credentials::from_source(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            let prompt = Arc::clone(&prompt);
            future::ProvideCredentials::new(async move {
                prompt.notified().await;
                Ok(Key::new("id", "secret", None, None, "test"))
            })
        });
        // One caller is cancelled, and another reaches its deadline.
        assert!(credentials.key().now_or_never().is_none());
        let error = credentials.query_source(Instant::now()).await.unwrap_err();
        assert_eq!(error.source().unwrap().to_string(), UNFINISHED);

        confirmation.notify_one();
        assert_eq!(credentials.key().await.unwrap().access_key_id(), "id");
        assert_eq!(queries.load(Ordering::Relaxed), 1);
    }
}
