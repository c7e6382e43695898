//! Node configuration: one TOML file, overlaid by `ATTIC_NODE_…` variables and flags.
//!
//! [`keys`] declares every key once. [`ConfigLayers`] tracks each value and the layer that set it; [`Config`] is the
//! validated result. An unknown key is refused with a suggestion of the nearest known name, so a typo is never ignored.
//!
//! Nothing here reads the process environment: the caller hands it in.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use attic_p2p::record::CopyPolicy;
use attic_store::CacheName;
use attic_store::bucket::s3::{S3Credentials, S3OptionsError};
use attic_store::http_client::ProxySettings;
use url::Url;

use crate::api::name_pattern::{NamePattern, RegexLikePattern};
use crate::api::token::{CachePattern, CacheRights, Rights};
use crate::config::error::SettingOrigin;
use crate::config::table::{RawSetting, SettingsTable};
use crate::config::value::bucket_location;
use crate::sys::http_client::{LoginSource, ServerLogin};

pub use self::error::ConfigError;
pub(crate) use self::keys::TlsConfig;
pub use self::keys::{
    AuthConfig, BuildOnceConfig, CacheConfig, ClusterConfig, GcConfig, HttpConfig, LogConfig,
    NixStoreConfig, OidcConfig, PullThroughConfig, PushConfig, S3Config, StoreConfig,
    UpstreamConfig,
};
pub use self::value::{UnixSocketSetting, duration, path, size, size_cap, url_priority};

pub mod data_dir;
mod error;
pub mod keys;
pub mod nix_conf;
pub mod pasted_secrets;
mod read;
pub(crate) mod s3;
mod show;
mod table;
pub(crate) mod value;

/// The validated configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub data_dir: PathBuf,
    pub http: HttpConfig,
    pub(crate) store: StoreConfig,
    pub(crate) push: PushConfig,
    pub(crate) auth: AuthConfig,
    pub(crate) gc: GcConfig,
    pub(crate) cluster: ClusterConfig,
    pub nix_store: NixStoreConfig,
    /// The error about a pattern of `nix-store.exclude` that cannot match any name, or looks like a regular expression.
    /// The node then shares no path of its Nix store, since it cannot tell which were meant to stay secret. It still
    /// starts, because Nix relies on it.
    pub(crate) exclude_error: Option<ConfigError>,
    /// The glob patterns that look like regular expressions and so are probably mistakes, each with its key.
    pub regex_like: Vec<(&'static str, RegexLikePattern)>,
    pub(crate) build_once: BuildOnceConfig,
    pub(crate) s3: Option<S3Config>,
    pub(crate) pull_through: PullThroughConfig,
    /// Every `[[upstream]]`, in the order of the file.
    pub upstreams: Vec<UpstreamConfig>,
    pub(crate) oidc: Vec<OidcConfig>,
    pub caches: Vec<CacheConfig>,
    pub log: LogConfig,
}

impl Config {
    /// Which copies of paths this node takes for other members (`mesh.copies`).
    pub fn copies(&self) -> CopyPolicy {
        self.cluster.copies
    }

    /// `store.size-cap`, in bytes.
    pub fn size_cap(&self) -> Option<u64> {
        self.store.size_cap
    }

    /// Whether the node is a service for all local users. Only such a node has a guest socket, which needs no token.
    pub(crate) fn is_system_service(&self) -> bool {
        self.http.guest_socket.is_some()
    }

    /// The proxies for requests to servers other than the bucket, and for members' public URLs.
    pub fn proxies(&self) -> ProxySettings {
        self.pull_through.proxies.clone()
    }

    /// Reads, overlays and validates the settings. Fails with the first error.
    pub fn load(sources: &ConfigSources) -> Result<Self, ConfigError> {
        ConfigLayers::read(sources)?.validate()
    }
}

impl HttpConfig {
    /// The public URL, if this machine's Nix should use it. It should not if the URL names the node's own HTTP port and
    /// that listens on loopback only, because the URL's host name may resolve to another address.
    pub(crate) fn url_for_nix(&self) -> Option<&Url> {
        let is_loopback = self.listen.ip().is_loopback();
        self.public_url
            .as_ref()
            .filter(|url| !(is_loopback && self.is_plain_port(url)))
    }

    /// The public URL, unless it names one of the node's own ports.
    pub(crate) fn proxy_url(&self) -> Option<&Url> {
        let tls_port = self.tls.as_ref().map(|tls| tls.listen.port());
        let is_tls_port =
            |url: &Url| url.scheme() == "https" && url.port_or_known_default() == tls_port;
        self.public_url
            .as_ref()
            .filter(|url| !self.is_plain_port(url) && !is_tls_port(url))
    }

    pub(crate) fn is_plain_port(&self, url: &Url) -> bool {
        url.scheme() == "http" && url.port_or_known_default() == Some(self.listen.port())
    }

    /// The host names requests may use: the allowed hosts and the public URL's host.
    pub(crate) fn allowed_host_names(&self) -> Vec<String> {
        let own = self.public_url.as_ref().and_then(Url::host_str);
        let own = own.map(str::to_owned);
        self.allowed_hosts.iter().cloned().chain(own).collect()
    }
}

impl UpstreamConfig {
    /// Whether a cache looks up missing paths at this upstream. By default the public caches do. The paths of an
    /// upstream that needs a login reach a public cache only with `allow-public`.
    pub(crate) fn serves(&self, cache: &CacheName, is_public: bool) -> bool {
        match &*self.caches {
            [] => is_public,
            named => {
                named.contains(cache) && !(is_public && self.is_private() && !self.allow_public)
            }
        }
    }

    /// The HTTP URL of the upstream's files, and the credentials for them.
    pub(crate) fn root_and_login(&self) -> (Url, Option<ServerLogin>) {
        let (root, source) = if self.url.scheme() == "s3" {
            let (root, region) = bucket_location(&self.url).expect("the configuration was checked");
            let key_files = match (&self.access_key_id_file, &self.secret_access_key_file) {
                (Some(id), Some(secret)) => Some((id.clone(), secret.clone())),
                _ => None,
            };
            (root, Some(LoginSource::S3 { region, key_files }))
        } else {
            let netrc = self.netrc_file.clone().map(LoginSource::Netrc);
            let token = self.token_file.clone().map(LoginSource::Token);
            (self.url.clone(), netrc.or(token))
        };
        let login = source.map(|source| ServerLogin::new(root.clone(), source));
        (root, login)
    }

    pub(crate) fn is_private(&self) -> bool {
        self.netrc_file.is_some() || self.token_file.is_some() || self.url.scheme() == "s3"
    }
}

/// The inputs of the configuration: a file, the environment and flags.
#[derive(Clone, Debug, Default)]
pub struct ConfigSources {
    /// The file named on the command line, which must exist. `None` searches the default locations.
    pub file: Option<PathBuf>,
    /// The process environment.
    pub env: BTreeMap<OsString, OsString>,
    /// Keys set on the command line, by full name: (`http.listen`, `127.0.0.1:0`).
    pub flags: Vec<(&'static str, String)>,
}

impl ConfigSources {
    /// Uses only the defaults and `flags`, without an environment. For tests and tools.
    pub fn from_flags(flags: Vec<(&'static str, String)>) -> Self {
        Self {
            file: None,
            env: BTreeMap::new(),
            flags,
        }
    }

    fn chosen_file(&self) -> Option<PathBuf> {
        let variable = self.env.get(OsStr::new("ATTIC_NODE_CONFIG"));
        let Some(named) = self.file.clone().or(variable.map(PathBuf::from)) else {
            let user = self.config_dir();
            let dirs = user.into_iter().chain(["/etc/attic-node".into()]);
            let mut files = dirs.map(|dir| dir.join("config.toml"));
            return files.find(|file| file.exists());
        };
        // A shell expands `~` in `--config ~/x`, and not in `--config=~/x`.
        match (named.strip_prefix("~"), self.env_path("HOME")) {
            (Ok(rest), Some(home)) => Some(home.join(rest)),
            _ => Some(named),
        }
    }

    /// The folder of this user's configuration.
    pub fn config_dir(&self) -> Option<PathBuf> {
        self.own_dir(XdgBaseDir::CONFIG)
    }

    /// The program's folder in an XDG base directory.
    pub fn own_dir(&self, base: XdgBaseDir) -> Option<PathBuf> {
        let default = self.env_path("HOME").map(|home| home.join(base.in_home));
        Some(self.env_path(base.variable).or(default)?.join("attic-node"))
    }

    /// The proxies that the environment names, in lower or upper case.
    fn proxies(&self) -> ProxySettings {
        let variable = |name: &str| {
            let values =
                [name.to_owned(), name.to_uppercase()].map(|name| self.env.get(OsStr::new(&name)));
            values.into_iter().flatten().find_map(|value| {
                Some(value.to_str()?.trim().to_owned()).filter(|text| !text.is_empty())
            })
        };
        let proxy = |name| {
            variable(name)
                .or_else(|| variable("all_proxy"))
                .unwrap_or_default()
        };
        ProxySettings {
            http: proxy("http_proxy"),
            https: proxy("https_proxy"),
            except: Vec::from_iter(variable("no_proxy")),
        }
    }

    /// Ignores a relative path, as the XDG specification requires.
    fn env_path(&self, name: &str) -> Option<PathBuf> {
        let path = PathBuf::from(self.env.get(OsStr::new(name))?);
        path.is_absolute().then_some(path)
    }
}

/// An XDG base directory in which the program has a default.
#[derive(Clone, Copy, Debug)]
pub struct XdgBaseDir {
    /// The environment variable that names the directory.
    pub variable: &'static str,
    /// The path below the home directory that is used if the variable is unset.
    pub in_home: &'static str,
}

impl XdgBaseDir {
    /// The directories of the configuration and of the data.
    pub const ALL: [XdgBaseDir; 2] = [XdgBaseDir::CONFIG, XdgBaseDir::DATA];
    const CONFIG: XdgBaseDir = XdgBaseDir {
        variable: "XDG_CONFIG_HOME",
        in_home: ".config",
    };
    const DATA: XdgBaseDir = XdgBaseDir {
        variable: "XDG_DATA_HOME",
        in_home: ".local/share",
    };
}

/// The value and origin of every key that is set.
#[derive(Debug, Default)]
pub struct ConfigLayers {
    /// The settings of all sections except the repeated `[[table]]`s.
    top: SettingsTable,
    /// Each `[[table]]` with its name, in the order of the file.
    tables: Vec<(&'static str, SettingsTable)>,
    /// Values overridden by later layers. The layers are the file, the environment and the flags, in that order.
    replaced: Vec<(String, (RawSetting, SettingOrigin))>,
    /// Errors other than invalid values.
    errors: Vec<ConfigError>,
    file: Option<PathBuf>,
    default_data_dir: Option<PathBuf>,
    /// The proxies that the environment names.
    proxies: ProxySettings,
}

impl ConfigLayers {
    /// Reads the file, and overlays the environment and the flags. It checks the keys, but not yet the values.
    pub fn read(sources: &ConfigSources) -> Result<Self, ConfigError> {
        let layers = Self::read_all(sources)?;
        layers.errors.first().cloned().map_or(Ok(layers), Err)
    }

    /// All errors, in line order, including errors in values that a later layer overrides.
    pub fn all_errors(sources: &ConfigSources) -> Vec<ConfigError> {
        let layers = match Self::read_all(sources) {
            Ok(layers) => layers,
            Err(error) => return vec![error],
        };
        let mut errors = layers.errors.clone();
        let mut single_key = Self::default();
        single_key.top.home = layers.top.home.clone();
        single_key.default_data_dir = Some(PathBuf::new());
        let replaced = layers.replaced.iter().cloned();
        for setting in replaced.chain(layers.top.set.clone()) {
            // Parsing stops at the first error, so each key is parsed alone among the defaults, which are all valid.
            single_key.top.set = BTreeMap::from([setting]);
            let parsed = single_key.parse_values();
            errors.extend(parsed.map_or_else(Some, |config| config.exclude_error));
        }
        errors.extend(layers.upstreams().filter_map(Result::err));
        errors.extend(layers.listed("oidc").map(oidc).filter_map(Result::err));
        errors.extend(layers.caches().filter_map(Result::err));
        errors.sort_by_key(|error| error.line);
        errors
    }

    /// The file that was read, if any.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Whether a data directory is named, or follows from the home directory.
    pub fn has_data_dir(&self) -> bool {
        self.default_data_dir.is_some() || self.top.set.contains_key("data-dir")
    }

    /// Uses `dir` as the data directory, unless a variable or a flag names one. An invalid value in the file is left in
    /// place, so that `validate` still reports it.
    pub fn replace_data_dir(&mut self, dir: &Path) {
        match self.top.set.get_mut("data-dir") {
            None => self.default_data_dir = Some(dir.to_owned()),
            Some((RawSetting::Text(text), SettingOrigin::Line(..)))
                if path(text, Some(dir)).is_ok() =>
            {
                *text = dir.display().to_string();
            }
            Some(_) => {}
        }
    }

    /// Checks every value and that the values agree with each other, and fills in the fields that derive from them.
    pub fn validate(&self) -> Result<Config, ConfigError> {
        let mut config = self.parse_values()?;
        let top = &self.top;
        let cluster = &config.cluster;
        let client = "mesh.relay-client";
        if !cluster.relays.is_empty() && !cluster.relay_client {
            return Err(top.bad_value(client, "false", "true where mesh.relays names some"));
        }
        top.check_pair("s3.access-key-id-file", "s3.secret-access-key-file")?;
        top.check_pair("http.tls-certificate", "http.tls-key")?;

        let http = &mut config.http;
        let nix = &mut config.nix_store;
        if let Some(certificate) = &http.tls_certificate
            && let Some(key) = &http.tls_key
        {
            http.tls = Some(TlsConfig {
                listen: http.tls_listen,
                certificate: certificate.clone(),
                key: key.clone(),
            });
        }

        for (_, pattern) in config.oidc.iter().flat_map(|oidc| &oidc.claims) {
            if let Some(found) = RegexLikePattern::detect(pattern) {
                config.regex_like.push(("oidc.claims", found));
            }
        }
        if config.exclude_error.is_some() {
            nix.exclude = vec!["*".to_owned()];
        }
        config.cluster.is_listen_set = top.set.contains_key("mesh.listen");
        config.store.compact_below = config.gc.compact_below;
        config.pull_through.proxies = effective_proxies(&config.pull_through, &self.proxies);
        Ok(config)
    }

    fn parse_values(&self) -> Result<Config, ConfigError> {
        let top = &self.top;
        let named = keys::TopConfig::read(top)?.data_dir;
        let data_dir = named.or(self.default_data_dir.clone()).ok_or(ConfigError {
            line: None,
            message: NO_DATA_DIR.to_owned(),
        })?;
        let nix_store = NixStoreConfig::read(top)?;
        Ok(Config {
            data_dir,
            http: HttpConfig::read(top)?,
            store: StoreConfig::read(top)?,
            push: PushConfig::read(top)?,
            auth: AuthConfig::read(top)?,
            gc: GcConfig::read(top)?,
            cluster: ClusterConfig::read(top)?,
            exclude_error: find_exclude_error(top, &nix_store.exclude),
            regex_like: Vec::new(),
            nix_store,
            build_once: BuildOnceConfig::read(top)?,
            s3: parse_bucket(top)?,
            pull_through: PullThroughConfig::read(top)?,
            upstreams: self.upstreams().collect::<Result<_, _>>()?,
            oidc: self.listed("oidc").map(oidc).collect::<Result<_, _>>()?,
            caches: self.caches().collect::<Result<_, _>>()?,
            log: LogConfig::read(top)?,
        })
    }

    fn listed(&self, list: &'static str) -> impl Iterator<Item = &SettingsTable> {
        let tables = self.tables.iter().filter(move |(name, _)| *name == list);
        tables.map(|(_, table)| table)
    }

    fn caches(&self) -> impl Iterator<Item = Result<CacheConfig, ConfigError>> {
        let mut seen = Vec::new();
        self.listed("cache").map(move |table| {
            let cache = CacheConfig::read(table)?;
            if seen.contains(&cache.name) {
                let expected = "a name that no other [[cache]] table has";
                return Err(table.bad_value("cache.name", cache.name.as_str(), expected));
            }
            seen.push(cache.name.clone());
            Ok(cache)
        })
    }

    fn upstreams(&self) -> impl Iterator<Item = Result<UpstreamConfig, ConfigError>> {
        let mut seen = Vec::new();
        self.listed("upstream").map(move |table| {
            let upstream = parse_upstream(table)?;
            let url = upstream.url.to_string();
            let refuse = |expected: &str| Err(table.origin.refuse("upstream.url", &url, expected));
            if seen.contains(&url) {
                return refuse("an upstream that is not there yet");
            }
            if seen.len() == UPSTREAMS_MAX {
                return refuse(&format!("no more than {UPSTREAMS_MAX} upstreams"));
            }
            seen.push(url);
            Ok(upstream)
        })
    }
}

fn effective_proxies(
    config: &PullThroughConfig,
    from_environment: &ProxySettings,
) -> ProxySettings {
    let mut proxies = from_environment.clone();
    match config.proxy.as_deref() {
        Some("off") => return ProxySettings::default(),
        Some(proxy) => (proxies.http, proxies.https) = (proxy.to_owned(), proxy.to_owned()),
        // The environment's proxy is meant for the internet, so this machine is reached without it.
        None => proxies
            .except
            .extend(["localhost", "127.0.0.0/8", "::1"].map(str::to_owned)),
    }
    proxies.except.extend(config.no_proxy.iter().cloned());
    proxies
}

fn parse_upstream(table: &SettingsTable) -> Result<UpstreamConfig, ConfigError> {
    let config = UpstreamConfig::read(table)?;
    table.check_pair(
        "upstream.access-key-id-file",
        "upstream.secret-access-key-file",
    )?;
    // An upstream has at most one kind of login, which must suit its URL. `unfit` lists the keys of the other kinds.
    let (unfit, expected) = if config.url.scheme() == "s3" {
        let unfit = &["upstream.netrc-file", "upstream.token-file"][..];
        (unfit, "access-key-id-file for an s3:// URL")
    } else if config.netrc_file.is_some() {
        let unfit = &["upstream.token-file", "upstream.access-key-id-file"][..];
        (unfit, "netrc-file alone")
    } else {
        let unfit = &["upstream.access-key-id-file"][..];
        (unfit, "netrc-file or token-file for an http URL")
    };
    if let Some(key) = unfit.iter().find(|key| table.set.contains_key(**key)) {
        return Err(table.bad_value(key, "set", expected));
    }
    if config.is_private() && config.caches.is_empty() {
        let expected = "the caches that get the paths of this private upstream";
        return Err(table.missing_value("upstream.caches", expected));
    }
    Ok(config)
}

fn find_exclude_error(table: &SettingsTable, patterns: &[String]) -> Option<ConfigError> {
    patterns.iter().find_map(|pattern| {
        let expected = match pattern.parse::<NamePattern>() {
            Ok(name) if name.regex_like().is_none() => return None,
            Ok(_) => "no regular expression: * stands for any characters, and .** for a dot and any characters",
            Err(_) => "one name for each item, without its hash, of letters, digits, +-._?= and *",
        };
        Some(table.bad_value("nix-store.exclude", pattern, expected))
    })
}

/// Parses section `[s3]`. Without a bucket it returns `None`, but still checks all keys except the two durations.
fn parse_bucket(table: &SettingsTable) -> Result<Option<S3Config>, ConfigError> {
    if !table.set.contains_key("s3.bucket") {
        let mut rest = table.clone();
        rest.set.remove("s3.grace");
        rest.set.remove("s3.scrub-period");
        return S3Config::read(&rest).map(|_| None);
    }
    let mut config = S3Config::read(table)?;
    if let Some(id) = &config.access_key_id_file
        && let Some(secret) = &config.secret_access_key_file
    {
        config.key_files = Some((id.clone(), secret.clone()));
    }
    // Only the form of the options is checked, so empty credentials suffice.
    let Err(error) = s3::options(&config, S3Credentials::new("", "")).check() else {
        return Ok(Some(config));
    };
    let (key, value, expected) = match &error {
        S3OptionsError::Endpoint(value) => ("s3.endpoint", value, "http:// or https:// and a host"),
        S3OptionsError::Bucket(value) => ("s3.bucket", value, "3 to 63 of a-z, 0-9, `-` and `.`"),
        S3OptionsError::Prefix(value) => (
            "s3.prefix",
            value,
            "a short prefix of letters, digits, `-`, `.`, `_` and `/` that does not begin with `/`",
        ),
        S3OptionsError::Region(value) => ("s3.region", value, "a region such as eu-central-1"),
    };
    Err(table.bad_value(key, value, expected))
}

/// Parses an `[[oidc]]` table, and merges its cache patterns, listed per right, into one set of rights of limited size.
fn oidc(table: &SettingsTable) -> Result<OidcConfig, ConfigError> {
    let mut config = OidcConfig::read(table)?;
    let mut entries = Vec::new();
    let mut grant = |patterns: &[CachePattern], right: fn(&mut Rights) -> &mut bool| {
        let mut rights = Rights::default();
        *right(&mut rights) = true;
        entries.extend(patterns.iter().map(|pattern| (pattern.clone(), rights)));
    };
    grant(&config.pull, |rights| &mut rights.pull);
    grant(&config.push, |rights| &mut rights.push);
    grant(&config.delete, |rights| &mut rights.delete);
    grant(&config.create_cache, |rights| &mut rights.create);
    grant(&config.configure_cache, |rights| &mut rights.configure);
    grant(&config.configure_cache_retention, |rights| {
        &mut rights.configure_retention
    });
    grant(&config.destroy_cache, |rights| &mut rights.destroy);
    let caches = CacheRights::cumulative(entries);
    config.caches = caches.ok_or_else(|| table.missing_value("oidc.pull", "fewer caches"))?;
    Ok(config)
}

/// All keys with their docs and defaults, as a configuration file that changes nothing.
pub fn defaults_text() -> String {
    ConfigLayers::default().text()
}

const NO_DATA_DIR: &str = "no data directory: neither `data-dir` nor XDG_DATA_HOME nor HOME is set";
/// The number is limited because every upstream may be queried for every path.
const UPSTREAMS_MAX: usize = 16;

#[cfg(test)]
mod tests;
