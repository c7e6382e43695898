//! A reimplementation of attic's client for compatibility tests.
//!
//! The real client needs Nix's C++ libraries and is not available everywhere. This version shares
//! no code with it or with the node. It sends the same requests, makes the same decisions in the
//! same order, writes the same files, and accepts exactly the same responses.
//!
//! **Source**: attic `b7c9056`, `client` and `attic/src/api`. Omits `watch-store`, which sends the
//! same requests as `push`.

use std::path::PathBuf;

use tempfile::TempDir;

use self::api::Result;
pub use self::api::{
    AtticApiClient, AtticError, AtticErrorBody, CacheConfig, CreateCacheRequest, KeypairConfig,
    RetentionPeriod, UploadNarInfo, UploadResult, UploadResultKind,
};
use self::config::AtticClientConfig;
pub use self::push::{AtticPushOptions, AtticPushSummary};
use crate::http::Request;
use crate::netns::NetnsHandle;
use crate::node::TestNode;
use crate::sys::temp_dir;

mod api;
mod config;
mod nix;
mod push;

/// A user of attic's client, with an empty home at first.
///
/// Caches are named as in attic: `cache` on the default server, or `server:cache`.
#[derive(Debug)]
pub struct AtticClient {
    home: TempDir,
    netns: NetnsHandle,
}

impl AtticClient {
    /// A user on the host of `node`.
    pub fn on_host_of(node: &TestNode) -> AtticClient {
        let home = temp_dir();
        let netns = node.netns().clone();
        AtticClient { home, netns }
    }

    /// The user's configuration directory (`XDG_CONFIG_HOME`).
    pub fn user_config(&self) -> PathBuf {
        self.home.path().join(".config")
    }

    /// `attic login server endpoint [token]`. The first server is the default one.
    pub fn login(&self, server: &str, node: &TestNode, token: Option<&str>) -> Result<()> {
        self.login_at(server, &format!("http://{}", node.address()), token)
    }

    /// As [`login`](AtticClient::login), with any `http://` URL. Like attic, requests drop the last
    /// segment of its path unless a slash follows it.
    pub fn login_at(&self, server: &str, endpoint: &str, token: Option<&str>) -> Result<()> {
        let mut config = AtticClientConfig::load(&self.user_config())?;
        config.login(server, endpoint, token);
        config.save(&self.user_config())
    }

    /// `attic use cache`: adds the substituter to the user's `nix.conf` and `netrc`.
    pub fn use_cache(&self, cache: &str) -> Result<()> {
        let config = self.info(cache)?;
        let substituter = config
            .substituter_endpoint
            .ok_or(AtticError::Missing("substituter_endpoint"))?;
        let public_key = config.public_key.ok_or(AtticError::Missing("public_key"))?;
        let (api, _) = self.resolve(cache)?;
        nix::use_cache(&self.user_config(), &substituter, &public_key, api.token())
    }

    /// `attic push cache paths…`.
    pub fn push<P: AsRef<str>>(&self, cache: &str, paths: &[P]) -> Result<AtticPushSummary> {
        self.push_as(&AtticPushOptions::default(), cache, paths)
    }

    /// `attic push options… cache paths…`, of the machine's store.
    ///
    /// **Errors**: a planning error, or the first failed upload after all paths were tried.
    pub fn push_as<P: AsRef<str>>(
        &self,
        push: &AtticPushOptions,
        cache: &str,
        paths: &[P],
    ) -> Result<AtticPushSummary> {
        let paths: Vec<&str> = paths.iter().map(AsRef::as_ref).collect();
        let (api, cache) = self.resolve(cache)?;
        self.netns.enter(|| push::push(push, api, cache, &paths))
    }

    /// `attic cache create cache`.
    pub fn create(&self, cache: &str, request: &CreateCacheRequest) -> Result<()> {
        let (api, cache) = self.resolve(cache)?;
        let post = |target: &str| Request::json("POST", target, request);
        self.netns.enter(|| api.cache_route(cache, post).map(drop))
    }

    /// `attic cache configure cache`. Like attic, resets the retention period to the server's
    /// default unless `change` sets it.
    pub fn configure(&self, cache: &str, mut change: CacheConfig) -> Result<()> {
        let (api, cache) = self.resolve(cache)?;
        change.retention_period = change.retention_period.or(Some(RetentionPeriod::Global));
        let patch = |target: &str| Request::json("PATCH", target, &change);
        self.netns.enter(|| api.cache_route(cache, patch).map(drop))
    }

    /// `attic cache destroy --no-confirm cache`.
    pub fn destroy(&self, cache: &str) -> Result<()> {
        let (api, cache) = self.resolve(cache)?;
        let request = |target: &str| Request::new("DELETE", target);
        self.netns.enter(|| api.cache_route(cache, request))?;
        Ok(())
    }

    /// `attic cache info cache`.
    pub fn info(&self, cache: &str) -> Result<CacheConfig> {
        let (api, cache) = self.resolve(cache)?;
        self.netns.enter(|| api.cache_config(cache))
    }

    /// The server of a cache, and the cache's name there.
    fn resolve<'a>(&self, cache: &'a str) -> Result<(AtticApiClient, &'a str)> {
        let config = AtticClientConfig::load(&self.user_config())?;
        let (server, cache) = match cache.split_once(':') {
            Some((server, cache)) => (config.server(server)?, cache),
            None => (config.default_server()?, cache),
        };
        Ok((
            AtticApiClient::new(&server.endpoint, server.token.as_deref())?,
            cache,
        ))
    }
}
