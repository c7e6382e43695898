//! The public caches that this machine's Nix asks after the node, such as cache.nixos.org.
//!
//! The node downloads nothing from them. It only finds out whether Nix can do without the node for a
//! path, and every doubt means no: Nix would build the path.
//!
//! A key belongs to the substituter after whose host it is named, as `cache.nixos.org-1` is. A cache
//! is asked only for the paths that its key has signed.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use attic_store::{NarInfo, PathInfo, PublicKey, StoreDir};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::timeout;
use url::Url;

use crate::caches::Cache;
use crate::config::keys::NIXOS_KEY;
use crate::config::value::{has_credentials, is_http, is_loopback, priority_in};
use crate::local::Local;
use crate::nix_conf::{self, Assignment, KEY_SETTINGS, words};
use crate::source::upstream::health::Health;
use crate::sys::http_client::{Client, FetchError};
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::sys::tls::client_config;

pub(crate) struct PublicCaches {
    local: Arc<Local>,
    client: OnceLock<Client>,
    /// One entry for each substituter that was asked.
    health: Mutex<HashMap<Url, Health>>,
}

/// A substituter, and its key that Nix trusts.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PublicCache {
    /// Without parameters.
    pub(super) url: Url,
    key: PublicKey,
}

impl PublicCaches {
    pub(crate) fn new(local: Arc<Local>) -> PublicCaches {
        PublicCaches {
            local,
            client: OnceLock::new(),
            health: Mutex::default(),
        }
    }

    /// The public cache that has signed the path, if Nix asks it after `cache`. Reads nix.conf anew,
    /// and sends no request.
    pub(super) async fn signer(&self, cache: &Arc<Cache>, info: &PathInfo) -> Option<PublicCache> {
        let mut keys = self.local.config.nix_store.public_keys.clone();
        keys.retain(|key| has_signed(key, info));
        if keys.is_empty() {
            return None;
        }
        let cache = Arc::clone(cache);
        blocking(move || {
            let find = |lines: &[Assignment]| {
                next_substituter(lines, cache.name.as_str(), cache.settings.priority, &keys)
            };
            // The daemon may follow the settings of this user, or ignore them.
            let of_system = find(&nix_conf::system_assignments()?)?;
            let of_user = find(&nix_conf::all_assignments())?;
            (of_system == of_user).then_some(of_system)
        })
        .await
    }

    /// Whether the cache says now that it has this build of the path. Takes `pull-through.deadline`
    /// at most. A cache that fails is paused like an upstream. Cancel safe.
    pub(super) async fn confirms(&self, public: &PublicCache, info: &PathInfo) -> bool {
        if !self.with_health(public, |health| health.admits(Instant::now())) {
            return false;
        }
        match self.narinfo(public, info).await {
            Ok(text) => {
                self.with_health(public, Health::recovered);
                text.is_some_and(|text| is_same_build(&text, info, &public.key))
            }
            Err(error) => {
                let cause = chain(&error);
                tracing::debug!(url = %public.url, cause, "get narinfo from a public cache");
                self.with_health(public, |health| {
                    health.failed(Instant::now(), error.kind(), cause);
                });
                false
            }
        }
    }

    async fn narinfo(
        &self,
        public: &PublicCache,
        info: &PathInfo,
    ) -> Result<Option<Bytes>, FetchError> {
        let settings = &self.local.config.pull_through;
        let deadline = settings.deadline;
        let client = self.client.get_or_init(|| {
            let tls = client_config(Vec::new());
            Client::new(tls, settings.proxies.clone(), deadline, deadline)
        });
        let mut url = public.url.clone();
        let folder = public.url.path().trim_end_matches('/');
        url.set_path(&format!("{folder}/{}.narinfo", info.path.hash()));
        timeout(deadline, client.small(&url, NarInfo::LEN_MAX))
            .await
            .unwrap_or(Err(FetchError::Timeout(deadline)))
    }

    fn with_health<T>(&self, public: &PublicCache, work: impl FnOnce(&mut Health) -> T) -> T {
        work(self.health.lock().entry(public.url.clone()).or_default())
    }
}

/// The substituter of one of `keys` that a Nix with these settings trusts, and asks after the node's
/// cache of this name and priority. Pure.
fn next_substituter(
    lines: &[Assignment],
    name: &str,
    priority: i32,
    keys: &[PublicKey],
) -> Option<PublicCache> {
    if !matches!(
        words(lines, &SWITCH_SETTINGS, "true")[..],
        ["true" | "yes" | "1"]
    ) {
        return None;
    }
    let (local, remote): (Vec<Url>, Vec<Url>) = words(lines, &URL_SETTINGS, NIXOS_URL)
        .into_iter()
        .filter_map(|word| Url::parse(word).ok())
        .partition(is_loopback);
    let priority = local
        .iter()
        .find(|url| url.path().trim_matches('/') == name)
        .and_then(priority_in)
        .unwrap_or(priority);
    let trusted = words(lines, &KEY_SETTINGS, NIXOS_KEY);
    keys.iter()
        .filter(|key| is_trusted(key, &trusted))
        .find_map(|key| {
            let mut url = remote
                .iter()
                .filter(|url| priority_in(url).unwrap_or(PUBLIC_PRIORITY) > priority)
                .find(|url| is_plain_http(url) && is_named_after(key, url))?
                .clone();
            url.set_query(None);
            let key = key.clone();
            Some(PublicCache { url, key })
        })
}

/// Nix keeps only the first key of each name.
fn is_trusted(key: &PublicKey, trusted: &[&str]) -> bool {
    let first = trusted
        .iter()
        .find(|word| word.split(':').next() == Some(key.name()));
    first.is_some_and(|word| word.parse::<PublicKey>().is_ok_and(|first| first == *key))
}

fn is_named_after(key: &PublicKey, url: &Url) -> bool {
    let host = match key.name().rsplit_once('-') {
        Some((host, number)) if number.parse::<u32>().is_ok() => host,
        Some(_) | None => key.name(),
    };
    url.host_str() == Some(host)
}

/// Whether the node's request shows what Nix would get: a login or a parameter may change that.
fn is_plain_http(url: &Url) -> bool {
    is_http(url) && !has_credentials(url) && url.query_pairs().all(|(name, _)| name == "priority")
}

fn is_same_build(narinfo: &[u8], info: &PathInfo, key: &PublicKey) -> bool {
    NarInfo::parse(narinfo, &StoreDir::default()).is_ok_and(|found| {
        found.info.path == info.path
            && found.info.nar_hash == info.nar_hash
            && has_signed(key, &found.info)
    })
}

fn has_signed(key: &PublicKey, info: &PathInfo) -> bool {
    let fingerprint = info.fingerprint(&StoreDir::default());
    info.signatures
        .iter()
        .any(|signature| key.verify(fingerprint.as_ref(), signature))
}

const URL_SETTINGS: [&str; 2] = ["substituters", "binary-caches"];
const SWITCH_SETTINGS: [&str; 2] = ["substitute", "build-use-substitutes"];
/// Nix's default substituter.
const NIXOS_URL: &str = "https://cache.nixos.org/";
/// That of cache.nixos.org, assumed for all.
const PUBLIC_PRIORITY: i32 = 40;

#[cfg(test)]
mod tests {
    use attic_store::narinfo::Compression;
    use attic_store::signature::SecretKey;
    use attic_store::{NarHash, StorePath, StorePathHash};

    use super::*;
    use crate::nix_conf::assignments_in;

    fn key(name: &str, seed: u8) -> SecretKey {
        SecretKey::generate(name, [seed; 32]).unwrap()
    }

    /// Where a path of `main` that `signer` has signed is left to.
    fn next(conf: &str, signer: &PublicKey) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("nix.conf");
        std::fs::write(&file, conf).unwrap();
        let lines = assignments_in(&file).unwrap();
        let found = next_substituter(&lines, "main", 30, std::slice::from_ref(signer))?;
        Some(found.url.into())
    }

    #[test]
    fn the_default_cache_counts_until_a_line_takes_it_from_nix() {
        let nixos: PublicKey = NIXOS_KEY.parse().unwrap();
        let namesake = key("cache.nixos.org-1", 1).public();
        for conf in [
            "",
            "extra-substituters = http://127.0.0.1:7745/main\nextra-trusted-public-keys = main:A",
            "substituters =\nextra-substituters = https://cache.nixos.org?priority=31",
            "substitute = false\nsubstitute = true",
            "extra-substituters = http://127.0.0.1:7745/other?priority=50",
            &format!("extra-trusted-public-keys = {namesake}"),
        ] {
            assert_eq!(next(conf, &nixos).as_deref(), Some(NIXOS_URL), "{conf}");
        }
        for conf in [
            "substituters =",
            "binary-caches = http://127.0.0.1:7745/main",
            "extra-substituters = https://cache.nixos.org\nsubstituters = https://mirror.example",
            "trusted-public-keys = main:A",
            "substitute = false",
            "substituters = https://cache.nixos.org?priority=30",
            "extra-substituters = http://localhost:7745/main/?priority=50",
            "substituters = https://cache.nixos.org?store=/other",
            "substituters = https://me:secret@cache.nixos.org",
            "substituters = ssh://cache.nixos.org",
            &format!("trusted-public-keys = {namesake} {NIXOS_KEY}"),
        ] {
            assert_eq!(next(conf, &nixos), None, "{conf}");
        }
    }

    #[test]
    fn a_key_belongs_only_to_the_host_in_its_name() {
        for (name, url, is_its) in [
            ("a-b.example-12", "https://a-b.example/x", true),
            ("a-b.example", "http://a-b.example:81/", true),
            ("a.example-1", "https://b.example/", false),
            ("a.example-1", "https://a.example.org/", false),
            ("a.example-org", "https://a.example/", false),
            ("localhost-1", "http://localhost:7745/team", false),
        ] {
            let signer = key(name, 1).public();
            let conf = format!("extra-substituters = {url}\nextra-trusted-public-keys = {signer}");
            let expected = is_its.then_some(url);
            assert_eq!(next(&conf, &signer).as_deref(), expected, "{name} {url}");
        }
    }

    #[test]
    fn only_a_signed_narinfo_of_the_same_build_confirms_a_path() {
        let store_dir = StoreDir::default();
        let public = key("a.example-1", 1);
        let build = |path: u8, nar: u8, key: &SecretKey| {
            let path = StorePath::new(StorePathHash::from_bytes([path; 20]), "tool").unwrap();
            let mut info = PathInfo::new(path, NarHash::from_bytes([nar; 32]), 8);
            let signature = key.sign(info.fingerprint(&store_dir).as_ref());
            info.signatures.push(signature);
            info
        };
        let wanted = build(1, 1, &public);
        let confirms = |info: PathInfo| {
            let narinfo = NarInfo {
                url: "nar/tool.nar".to_owned(),
                compression: Compression::None,
                file_hash: None,
                file_size: None,
                info,
            };
            is_same_build(
                narinfo.print(&store_dir).as_ref(),
                &wanted,
                &public.public(),
            )
        };
        assert!(confirms(wanted.clone()));
        assert!(!confirms(build(2, 1, &public)));
        assert!(!confirms(build(1, 2, &public)));
        assert!(!confirms(build(1, 1, &key("a.example-1", 2))));
        assert!(!is_same_build(b"<html>", &wanted, &public.public()));
    }
}
