//! The URL and public keys by which Nix's settings name a binary cache, and the comparison of such URLs.

use attic_node_core::config::nix_conf::syntax::is_word;
use reqwest::Url;

/// The settings Nix needs to use a cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Substituter {
    pub url: String,
    /// The keys that sign its paths, as `name:base64`, with the current one first.
    pub public_keys: Vec<String>,
}

impl Substituter {
    /// Returns the two lines that add this cache to a `nix.conf`.
    pub fn nix_conf_lines(&self) -> String {
        let url = &self.url;
        let keys = self.writable_keys().join(" ");
        format!("{URLS_SETTING} = {url}\n{KEYS_SETTING} = {keys}\n")
    }

    /// Returns the same two settings as a NixOS module.
    pub fn nixos_module(&self) -> String {
        let keys = self.writable_keys().into_iter().map(nix_string);
        let url = nix_string(&self.url);
        let keys = keys.collect::<Vec<_>>().join(" ");
        format!(
            "{{\n  nix.settings = {{\n    {URLS_SETTING} = [ {url} ];\n    {KEYS_SETTING} = [ {keys} ];\n  }};\n}}\n"
        )
    }

    /// Returns the keys that a `nix.conf` can hold. It has no quoting, so a key with a `#` or a space is left out.
    pub(crate) fn writable_keys(&self) -> Vec<&str> {
        let keys = self.public_keys.iter().map(String::as_str);
        keys.filter(|key| is_word(key)).collect()
    }

    /// Why Nix cannot be told to trust the current key, and what to do about it.
    pub(crate) fn key_error(&self) -> Option<String> {
        let key = self.public_keys.first().filter(|key| !is_word(key))?;
        Some(format!(
            "nix.conf cannot hold the key {:?}, as its name has a `#` or a space: give the cache \
             another one with `attic-node key rotate` or `key import`",
            key_name(key)
        ))
    }
}

/// Whether two URLs name the same binary cache, whatever their parameters and spelling.
pub(crate) fn is_same_cache(one: &str, other: &str) -> bool {
    one == other || normalised(one).is_some_and(|one| Some(one) == normalised(other))
}

/// The last part of the URL's path, which is the name of a node's cache.
pub(crate) fn cache_name(url: &str) -> &str {
    let base = url.split('?').next().unwrap_or(url).trim_end_matches('/');
    base.rsplit('/').next().unwrap_or(base)
}

/// Returns the URL of the node that serves a cache: the cache's URL without its last part.
pub(crate) fn node_url(url: &str) -> &str {
    let base = url.split('?').next().unwrap_or(url).trim_end_matches('/');
    base.rsplit_once('/').map_or(base, |(node, _)| node)
}

pub(super) fn key_name(key: &str) -> &str {
    key.split(':').next().unwrap_or(key)
}

fn normalised(url: &str) -> Option<String> {
    let url = Url::parse(url).ok()?;
    let host = match url.host_str()? {
        "127.0.0.1" | "[::1]" => "localhost",
        host => host,
    };
    let scheme = url.scheme();
    let port = url.port_or_known_default()?;
    let path = url.path().trim_end_matches('/');
    Some(format!("{scheme}://{host}:{port}{path}"))
}

fn nix_string(text: &str) -> String {
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace("${", r"\${"))
}

pub(crate) const URLS_SETTING: &str = "extra-substituters";
pub(crate) const KEYS_SETTING: &str = "extra-trusted-public-keys";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_url_name_the_same_cache() {
        let is_main = |url| is_same_cache(url, "http://127.0.0.1:80/main");
        for url in [
            "http://127.0.0.1/main/",
            "http://LOCALHOST:80/main?priority=10&trusted=1",
            "http://me:secret@[::1]/main/?priority=10",
        ] {
            assert!(is_main(url) && cache_name(url) == "main", "{url}");
        }
        for url in [
            "https://127.0.0.1:80/main",
            "http://127.0.0.1:81/main",
            "http://127.0.0.2/main",
            "http://127.0.0.1/Main",
            "http://127.0.0.1/main-2",
            "daemon",
        ] {
            assert!(!is_main(url), "{url}");
        }
    }
}
