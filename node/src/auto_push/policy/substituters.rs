//! Asks binary caches whether they serve a path to anybody. A request has no credentials, and names only the hash of a
//! path, as Nix's own does before a build. Blocks on the network.
//!
//! The caches are Nix's substituters, also those of a flake or a command, and the hosts after which a path's keys are
//! named.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use attic_store::http_client::ProxySettings;
use attic_store::{NarHash, NarInfo, PathInfo, StoreDir, StorePathHash};
use futures::stream::{self, FuturesUnordered, StreamExt};
use tokio::time::{sleep, timeout};
use url::{Host, Url};

use crate::config::nix_conf::{host_of_key, known_substituters};
use crate::config::value::is_http;
use crate::sys::expiring_map::ExpiringSet;
use crate::sys::http_client::DownloadClient;
use crate::sys::tls::client_config;

/// Whether a client without a login can get a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenAccess {
    Served,
    Refused,
    /// The cache at this URL did not answer, and no other serves the path.
    Unanswered(Url),
}

/// Sends the requests, and remembers the answers, since most builds of a machine share their inputs.
pub struct AnonymousClient {
    proxies: ProxySettings,
    served: ExpiringSet<(StorePathHash, NarHash)>,
    refused: ExpiringSet<(StorePathHash, NarHash)>,
    /// The caches that are not asked for a while, so that each batch of builds does not wait for them again.
    silent: ExpiringSet<Url>,
}

/// The outcome of asking all caches for one path.
type Search = Result<PathInfo, Option<Url>>;

impl AnonymousClient {
    pub fn new(proxies: ProxySettings) -> Self {
        Self {
            proxies,
            served: ExpiringSet::new(SERVED_TTL, ANSWERS_MAX),
            refused: ExpiringSet::new(RETRY_AFTER, ANSWERS_MAX),
            silent: ExpiringSet::new(RETRY_AFTER, ANSWERS_MAX),
        }
    }

    /// Finds for each path whether some cache serves these contents. `used` are further substituters to ask.
    pub(super) fn access_to(
        &self,
        paths: &[PathInfo],
        store_dir: &StoreDir,
        used: &[Url],
    ) -> Vec<OpenAccess> {
        let key = |info: &PathInfo| (*info.path.hash(), info.nar_hash);
        let remembered = |info: &PathInfo| {
            if self.served.contains(&key(info)) {
                return Some(OpenAccess::Served);
            }
            let is_refused = self.refused.contains(&key(info));
            is_refused.then_some(OpenAccess::Refused)
        };
        let known: Vec<Option<OpenAccess>> = paths.iter().map(remembered).collect();
        let new = paths.iter().zip(&known);
        let new: Vec<&PathInfo> = new
            .filter_map(|(info, known)| known.is_none().then_some(info))
            .collect();
        let searches = self.search_all(&new, store_dir, used, &|_| true);
        let mut answers = new.into_iter().zip(searches).map(|(info, search)| {
            let (memory, access) = match search {
                Ok(_) => (&self.served, OpenAccess::Served),
                Err(None) => (&self.refused, OpenAccess::Refused),
                Err(Some(cache)) => return OpenAccess::Unanswered(cache),
            };
            memory.insert(key(info));
            access
        });
        let all = known.into_iter();
        all.filter_map(|known| known.or_else(|| answers.next()))
            .collect()
    }

    /// Returns for each path a cache's metadata that has the same contents and `is_wanted`. A `nar_size` of 0 means that
    /// the contents are unknown, and then any match.
    pub(super) fn find(
        &self,
        paths: &[&PathInfo],
        store_dir: &StoreDir,
        is_wanted: &(impl Fn(&PathInfo) -> bool + Sync),
    ) -> Vec<Option<PathInfo>> {
        let searches = self.search_all(paths, store_dir, &[], is_wanted);
        searches.into_iter().map(Result::ok).collect()
    }

    fn search_all(
        &self,
        paths: &[&PathInfo],
        store_dir: &StoreDir,
        used: &[Url],
        is_wanted: &(impl Fn(&PathInfo) -> bool + Sync),
    ) -> Vec<Search> {
        if paths.is_empty() {
            return Vec::new();
        }
        let substituters: BTreeSet<Url> = known_substituters()
            .iter()
            .filter_map(|word| anonymous_url(word))
            .chain(used.iter().cloned())
            .collect();
        let searching = async {
            let tls = client_config(Vec::new());
            let http = DownloadClient::new(tls, self.proxies.clone(), TIMEOUT, TIMEOUT);
            let mut searches = Vec::new();
            for info in paths {
                searches.push(self.search(&http, &substituters, info, store_dir, is_wanted));
            }
            stream::iter(searches)
                .buffered(PATHS_AT_ONCE)
                .collect()
                .await
        };
        // The caller may be on a thread of a runtime, on which no other can be started.
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .ok()?;
            let searches = runtime.block_on(searching);
            // A lookup of a host name cannot be cancelled, and is not awaited.
            runtime.shutdown_background();
            Some(searches)
        };
        let searches = thread::scope(|scope| scope.spawn(run).join().ok().flatten());
        searches.unwrap_or_else(|| vec![Err(None); paths.len()])
    }

    /// Asks all caches at once. The error names a silent cache that may have the path.
    async fn search(
        &self,
        http: &DownloadClient,
        substituters: &BTreeSet<Url>,
        info: &PathInfo,
        store_dir: &StoreDir,
        is_wanted: &impl Fn(&PathInfo) -> bool,
    ) -> Search {
        let hosts = signing_hosts(info);
        let mut requests = FuturesUnordered::new();
        for cache in caches_to_ask(substituters, &hosts) {
            requests.push(async move { (self.request(http, &cache, info).await, cache) });
        }
        let is_signer = |cache: &Url| hosts.contains(cache.host_str().unwrap_or_default());
        let mut silent = BTreeSet::new();
        let mut answering_signers = BTreeSet::new();
        while let Some((narinfo, cache)) = requests.next().await {
            let Some(text) = narinfo else {
                silent.insert(cache);
                continue;
            };
            if let Ok(NarInfo { info: served, .. }) = NarInfo::parse(&text, store_dir)
                && served.path == info.path
                && (served.nar_hash == info.nar_hash || info.nar_size == 0)
                && is_wanted(&served)
            {
                return Ok(served);
            }
            if is_signer(&cache) {
                answering_signers.extend(cache.host_str().map(str::to_owned));
            }
        }
        // If the keys name their caches, only these matter, and each on whichever scheme it answers.
        if !hosts.is_empty() {
            silent.retain(|cache| {
                is_signer(cache)
                    && !answering_signers.contains(cache.host_str().unwrap_or_default())
            });
        }
        Err(silent.pop_last())
    }

    /// The text of a narinfo, which is empty if the cache does not serve it. `None` if the cache does not answer.
    async fn request(
        &self,
        http: &DownloadClient,
        cache: &Url,
        info: &PathInfo,
    ) -> Option<Vec<u8>> {
        if self.silent.contains(cache) {
            return None;
        }
        let url = cache.join(&format!("{}.narinfo", info.path.hash())).ok()?;
        let fetching = async {
            for pause in RETRY_PAUSES {
                sleep(pause).await;
                match http.fetch_required(&url, NarInfo::LEN_MAX).await {
                    Ok(text) => return Some(text.into()),
                    Err(error) if !error.is_transient() => return Some(Vec::new()),
                    Err(_) => {}
                }
            }
            None
        };
        if let Ok(Some(text)) = timeout(TIMEOUT, fetching).await {
            return Some(text);
        }
        self.silent.insert(cache.clone());
        None
    }
}

/// The substituters, and the `hosts` that none of them covers. Plain HTTP suffices, since only a server that has the
/// path can name its NAR's hash.
fn caches_to_ask(substituters: &BTreeSet<Url>, hosts: &BTreeSet<&str>) -> BTreeSet<Url> {
    let mut caches = substituters.clone();
    for host in hosts {
        if substituters.iter().all(|url| url.host_str() != Some(host)) {
            let urls = ["http", "https"].map(|scheme| Url::parse(&format!("{scheme}://{host}/")));
            caches.extend(urls.into_iter().flatten());
        }
    }
    caches
}

/// The domains after which the keys of a path's signatures are named.
fn signing_hosts(info: &PathInfo) -> BTreeSet<&str> {
    let is_domain = |host: &&str| {
        host.contains('.')
            && matches!(Host::parse(host), Ok(Host::Domain(domain)) if domain == *host)
    };
    let signatures = info.signatures.iter();
    let hosts = signatures.map(|signature| host_of_key(signature.key_name()));
    hosts.filter(is_domain).collect()
}

/// The root of an HTTP substituter, without its login and its parameters.
pub(super) fn anonymous_url(substituter: &str) -> Option<Url> {
    let mut url = Url::parse(substituter).ok().filter(is_http)?;
    url.set_query(None);
    url.set_username("").ok()?;
    url.set_password(None).ok()?;
    url.path_segments_mut().ok()?.pop_if_empty().push("");
    Some(url)
}

const PATHS_AT_ONCE: usize = 16;
/// For all attempts together. It outlasts two name servers that do not answer, which take five seconds each.
const TIMEOUT: Duration = Duration::from_secs(12);
/// The pause before each attempt.
const RETRY_PAUSES: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_millis(500),
];
/// How long a refusal or a silence is remembered.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// A path that was once public is no secret afterwards, so this only limits the memory.
const SERVED_TTL: Duration = Duration::from_hours(7 * 24);
const ANSWERS_MAX: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use attic_store::SecretKey;

    use super::*;

    #[test]
    fn the_host_of_a_key_is_asked_unless_a_substituter_covers_it() {
        let path = format!("{:032}-a", 0).parse().unwrap();
        let mut info = PathInfo::new(path, NarHash::of(b""), 1);
        for name in [
            "a.example-1",
            "b.example-2",
            "main-1",
            "10.0.0.1-1",
            "x.example/y-1",
        ] {
            let key = SecretKey::generate(name, [1; 32]).unwrap();
            info.add_signature(key.sign(b""));
        }
        let words = ["http://me:secret@b.example:81/team?priority=9", "s3://c"];
        let substituters = words.into_iter().filter_map(anonymous_url).collect();
        let caches = caches_to_ask(&substituters, &signing_hosts(&info));
        let urls: Vec<&str> = caches.iter().map(Url::as_str).collect();
        let expected = [
            "http://a.example/",
            "http://b.example:81/team/",
            "https://a.example/",
        ];
        assert_eq!(urls, expected);
    }
}
