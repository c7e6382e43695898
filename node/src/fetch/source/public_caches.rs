//! The *public caches*: the substituters that this machine's Nix uses, such as cache.nixos.org.
//!
//! They come from nix.conf, whereas upstreams are configured for the node. They are read alike, but a public cache only
//! in a [`race`](crate::fetch::source::race), and its NARs are never stored. A key belongs to the substituter after
//! whose host it is named, as `cache.nixos.org-1` is.
//!
//! Only the system's nix.conf is read, and no mirror is used. The bytes are passed on before their hash is known, so
//! wrong ones give Nix a hash mismatch, as they would without a node.

use std::collections::HashMap;
use std::sync::Arc;

use attic_store::{PathInfo, PublicKey, StoreDir};
use parking_lot::Mutex;
use url::Url;

use crate::caches::Cache;
use crate::config::keys::NIXOS_KEY;
use crate::config::nix_conf::{
    self, KEY_SETTINGS, NIXOS_URL, SettingAssignment, URL_SETTINGS, host_of_key, words,
};
use crate::config::value::{has_credentials, is_http, is_loopback};
use crate::fetch::source::upstream::UpstreamSource;
use crate::local_node::LocalNode;
use crate::sys::task::blocking;

/// Finds the public cache that has signed a path, for the `RaceSourceFinder`. It returns only caches that Nix itself
/// uses.
pub(super) struct PublicCacheFinder {
    local: Arc<LocalNode>,
    upstreams: Arc<UpstreamSource>,
    /// The trusted public keys. The list is empty if public caches are turned off.
    keys: Vec<Arc<PublicKey>>,
    /// The public caches that are in use, by URL and by the local id of the cache that they fetch for.
    opened: Mutex<HashMap<(Url, u32), Arc<UpstreamSource>>>,
}

impl PublicCacheFinder {
    pub(super) fn new(local: Arc<LocalNode>, upstreams: Arc<UpstreamSource>) -> Self {
        let mut keys = Vec::new();
        if local.config.pull_through.public_caches {
            let trusted = &local.config.nix_store.public_keys;
            keys.extend(trusted.iter().cloned().map(Arc::new));
        }
        Self {
            local,
            upstreams,
            keys,
            opened: Mutex::default(),
        }
    }

    /// Returns the keys of the public caches that have signed a path.
    pub(super) fn signing_keys_of(&self, info: &PathInfo) -> Vec<Arc<PublicKey>> {
        let signed = self.keys.iter().filter(|key| has_signed(key, info));
        signed.cloned().collect()
    }

    /// Returns the public cache of one of `keys`, if Nix uses and trusts it. This reads nix.conf, and sends no request.
    pub(super) async fn open_for_keys(
        &self,
        cache: &Cache,
        keys: Vec<Arc<PublicKey>>,
    ) -> Option<Arc<UpstreamSource>> {
        if keys.is_empty() {
            return None;
        }
        let url = blocking(move || {
            let lines = nix_conf::system_assignments()?;
            keys.iter().find_map(|key| substituter_of(key, &lines))
        })
        .await?;
        let mut opened = self.opened.lock();
        let public = opened
            .entry((url.clone(), cache.serial))
            .or_insert_with(|| {
                let mut keys = self.local.config.nix_store.public_keys.clone();
                keys.retain(|key| is_named_after(key, &url));
                Arc::new(self.upstreams.public_cache(&self.local, cache, url, keys))
            });
        Some(Arc::clone(public))
    }
}

/// Returns the root URL of the substituter of `key`, if a Nix with these settings uses and trusts it. A loopback URL
/// may be this node itself. `words` returns the value of a setting, or else its last argument, Nix's default.
fn substituter_of(key: &PublicKey, lines: &[SettingAssignment]) -> Option<Url> {
    let substitute = words(lines, &SWITCH_SETTINGS, "true");
    if !matches!(substitute[..], ["true" | "yes" | "1"]) {
        return None;
    }
    if !is_trusted(key, &words(lines, &KEY_SETTINGS, NIXOS_KEY)) {
        return None;
    }
    let mut url = words(lines, &URL_SETTINGS, NIXOS_URL)
        .into_iter()
        .filter_map(|word| Url::parse(word).ok())
        .find(|url| !is_loopback(url) && is_plain_http(url) && is_named_after(key, url))?;
    url.set_query(None);
    url.path_segments_mut().ok()?.pop_if_empty().push("");
    Some(url)
}

/// Returns whether Nix trusts the key. Nix keeps only the first key of each name.
fn is_trusted(key: &PublicKey, trusted: &[&str]) -> bool {
    let mut words = trusted.iter();
    let first = words.find(|word| word.split(':').next() == Some(key.name()));
    first.is_some_and(|word| nix_conf::parse_key(word).as_ref() == Some(key))
}

fn is_named_after(key: &PublicKey, url: &Url) -> bool {
    url.host_str() == Some(host_of_key(key.name()))
}

/// Returns whether the node would get the same response as Nix. A login or a URL parameter may change the response.
fn is_plain_http(url: &Url) -> bool {
    is_http(url) && !has_credentials(url) && url.query_pairs().all(|(name, _)| name == "priority")
}

fn has_signed(key: &PublicKey, info: &PathInfo) -> bool {
    let fingerprint = info.fingerprint(&StoreDir::default());
    let mut signatures = info.signatures.iter();
    signatures.any(|signature| key.verify(fingerprint.as_ref(), signature))
}

/// The current and the older name of this setting of nix.conf.
const SWITCH_SETTINGS: [&str; 2] = ["substitute", "build-use-substitutes"];

#[cfg(test)]
mod tests {
    use attic_store::signature::SecretKey;

    use super::*;
    use crate::config::nix_conf::assignments_in;

    fn key(name: &str, seed: u8) -> SecretKey {
        SecretKey::generate(name, [seed; 32]).unwrap()
    }

    fn url_of(conf: &str, key: &PublicKey) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("nix.conf");
        std::fs::write(&file, conf).unwrap();
        let lines = assignments_in(&file).unwrap();
        substituter_of(key, &lines).map(String::from)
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
            assert_eq!(url_of(conf, &nixos).as_deref(), Some(NIXOS_URL), "{conf}");
        }
        for conf in [
            "substituters =",
            "binary-caches = http://127.0.0.1:7745/main",
            "extra-substituters = https://cache.nixos.org\nsubstituters = https://mirror.example",
            "trusted-public-keys = main:A",
            "substitute = false",
            "substituters = https://cache.nixos.org?store=/other",
            "substituters = https://me:secret@cache.nixos.org",
            "substituters = ssh://cache.nixos.org",
            &format!("trusted-public-keys = {namesake} {NIXOS_KEY}"),
        ] {
            assert_eq!(url_of(conf, &nixos), None, "{conf}");
        }
    }

    #[test]
    fn a_key_belongs_only_to_the_host_in_its_name() {
        for (name, url, is_match) in [
            ("a-b.example-12", "https://a-b.example/x/", true),
            ("a-b.example", "http://a-b.example:81/", true),
            ("a.example-1", "https://b.example/", false),
            ("a.example-1", "https://a.example.org/", false),
            ("a.example-org", "https://a.example/", false),
            ("localhost-1", "http://localhost:7745/team", false),
        ] {
            let key = key(name, 1).public();
            let conf = format!("extra-substituters = {url}\nextra-trusted-public-keys = {key}");
            let expected = is_match.then_some(url);
            assert_eq!(url_of(&conf, &key).as_deref(), expected, "{name} {url}");
        }
    }
}
