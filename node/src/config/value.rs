//! Parses the text of configuration values: durations, sizes, paths, addresses, URLs and so on.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::membership::scopes::CachePattern;
use attic_p2p::network::is_node_address;
use attic_p2p::record::CopyPolicy;
use attic_store::{CacheName, PublicKey};
use bytesize::ByteSize;
use hyper::Uri;
use url::{Host, Url};

/// The parsed value, or the accepted values as a phrase that completes the message "`key` is `text`, wanted …".
pub(super) type ParseResult<T> = Result<T, String>;

fn require<T>(value: T, is_valid: bool, expected: &str) -> ParseResult<T> {
    is_valid.then_some(value).ok_or_else(|| expected.to_owned())
}

/// Reads a duration, such as `90s`, `3 months` or `1h 30m`. A month is 30.44 days, a year 365.25.
pub fn duration(text: &str) -> ParseResult<Duration> {
    match humantime::parse_duration(text) {
        // A longer one would overflow when it is added to a time.
        Ok(duration) if duration <= Duration::from_millis(u64::MAX) => Ok(duration),
        _ => Err("a duration such as \"90s\", \"15m\", \"24h\", \"7d\" or \"2y\"".to_owned()),
    }
}

/// Reads a size: a whole number of bytes, or a number and a unit such as `MB` or `GiB`. It is rounded down to bytes.
pub fn size(text: &str) -> ParseResult<u64> {
    let text = text.trim();
    // `bytesize` would also guess at `50G`, which Nix reads as GiB, at `100 Mb`, which are bits, and at `1.000`.
    let is_unambiguous = text.ends_with('B') || text.parse::<u64>().is_ok();
    match text.parse::<ByteSize>() {
        // It saturates on overflow.
        Ok(ByteSize(bytes)) if is_unambiguous && bytes < u64::MAX => Ok(bytes),
        _ => Err("a size such as \"500 MB\", \"1.5 GiB\" or \"1 TiB\"".to_owned()),
    }
}

pub(crate) fn timeout(text: &str) -> ParseResult<Duration> {
    let timeout = duration(text)?;
    require(timeout, !timeout.is_zero(), "more than zero")
}

/// Reads a time for which Nix is kept waiting. Nix stops using a cache that takes longer than 30 s.
pub(crate) fn deadline(text: &str) -> ParseResult<Duration> {
    let time = duration(text)?;
    let fits = !time.is_zero() && time <= Duration::from_secs(30);
    require(time, fits, "more than zero, at most 30s: Nix waits for it")
}

/// Reads a size cap of at least 1 MiB. Nothing would fit under a smaller one.
pub fn size_cap(text: &str) -> ParseResult<u64> {
    let expected = "1 MiB or more; leave it out for no limit";
    size(text).and_then(|cap| require(cap, cap >= 1 << 20, expected))
}

/// Reads a rate of at least 64 KiB a second. At lower rates, peers time out on a single chunk.
pub(crate) fn upload_rate(text: &str) -> ParseResult<u64> {
    size(text).and_then(|rate| require(rate, rate >= 65536, "65536 bytes a second or more"))
}

pub(crate) fn threads(text: &str) -> ParseResult<usize> {
    match count(text, 0, 1024)? {
        0 => Ok(std::thread::available_parallelism().map_or(1, usize::from)),
        threads => Ok(threads),
    }
}

/// Reads the priority of a substituter. Nix reads it as a signed number, which sets the upper limit.
pub(crate) fn priority(text: &str) -> ParseResult<i32> {
    Ok(count(text, 0, i32::MAX as usize)? as i32)
}

pub(crate) fn text(text: &str) -> ParseResult<String> {
    Ok(text.to_owned())
}

pub(crate) fn trimmed(text: &str) -> ParseResult<String> {
    Ok(text.trim().to_owned())
}

/// Reads a filter of log lines: a level, or a list of levels and `target=level`.
///
/// `tracing` itself takes a misspelt level for a target, and would log nothing else.
pub(crate) fn log_filter(text: &str) -> ParseResult<String> {
    let is_level = |text: &str| LEVELS.iter().any(|level| level.eq_ignore_ascii_case(text));
    let in_target = |c: char| c.is_ascii_alphanumeric() || "_-:".contains(c);
    let is_target = |text: &str| !text.is_empty() && text.chars().all(in_target);
    let mut parts = text.split(',').map(str::trim);
    let fits = parts.all(|part| match part.split_once('=') {
        Some((target, level)) => is_target(target) && is_level(level),
        None => is_level(part),
    });
    let expected =
        "off, error, warn, info, debug or trace, or a list such as \"info,attic_store=debug\"";
    require(text.to_owned(), fits, expected)
}

pub(crate) fn count(text: &str, min: usize, max: usize) -> ParseResult<usize> {
    match text.trim().parse() {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => Err(format!("a whole number from {min} to {max}")),
    }
}

pub(crate) fn percent(text: &str) -> ParseResult<f64> {
    let number = text.trim().strip_suffix('%');
    match number.map(|number| number.trim_end().parse::<u8>()) {
        Some(Ok(number @ 0..=100)) => Ok(f64::from(number) / 100.0),
        _ => Err("a share from 0% to 100%".to_owned()),
    }
}

/// Reads the path of a file or folder. `~` stands for `home`, as in a shell; nothing else is expanded.
pub fn path(text: &str, home: Option<&Path>) -> ParseResult<PathBuf> {
    let text = text.trim();
    let (first, rest) = text.split_once('/').unwrap_or((text, ""));
    if first == "~" {
        let home =
            home.ok_or("a path that is written out: HOME is not set, so \"~\" means nothing")?;
        return Ok(home.join(rest.trim_start_matches('/')));
    }
    let expected = match text.chars().next() {
        None => "a path",
        Some('~') => "a path that is written out: only \"~/\" is expanded",
        Some('$' | '%') => "a path that is written out: variables are not expanded",
        Some('"' | '\'') => "a path without quotes around it",
        // A list, as the configuration shows it.
        Some('[') => "one path",
        Some(_) if text.contains("://") => "a path on this machine, not a URL",
        Some(_) => return Ok(PathBuf::from(text)),
    };
    Err(expected.to_owned())
}

/// Whether and where a unix socket is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnixSocketSetting {
    /// `node.sock` in the data directory; left out when that path is too long for a socket.
    InDataDir,
    /// This path, or the node does not start.
    At(PathBuf),
    Off,
}

pub(crate) fn socket(text: &str, home: Option<&Path>) -> ParseResult<UnixSocketSetting> {
    let is_switch = |word: &&str| text.trim().eq_ignore_ascii_case(word);
    match text.trim() {
        "off" => Ok(UnixSocketSetting::Off),
        _ if SWITCHES.iter().any(is_switch) => Err("a path, or \"off\" for none".to_owned()),
        path_text => path(path_text, home).map(UnixSocketSetting::At),
    }
}

pub(crate) fn switch(text: &str) -> ParseResult<bool> {
    text.trim().parse().map_err(|_| "true or false".to_owned())
}

pub(crate) fn copy_policy(text: &str) -> ParseResult<CopyPolicy> {
    match text.trim() {
        "all" => Ok(CopyPolicy::All),
        "some" => Ok(CopyPolicy::Some),
        "own" => Ok(CopyPolicy::Own),
        _ => Err(r#""all", "some" or "own""#.to_owned()),
    }
}

/// Reads the name of a TCP congestion control algorithm; `None` for the system's.
pub(crate) fn congestion_control(text: &str) -> ParseResult<Option<String>> {
    let name = text.trim();
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    let fits = (1..=ALGORITHM_LEN_MAX).contains(&name.len()) && name.chars().all(is_allowed);
    let expected = r#"an algorithm in lower case, such as "bbr" or "cubic", or "system""#;
    let algorithm = (name != "system").then(|| name.to_owned());
    require(algorithm, fits && !SWITCHES.contains(&name), expected)
}

pub(crate) fn cache_name(text: &str) -> ParseResult<CacheName> {
    Ok(text.trim().parse().or(Err(
        "the name of a cache: up to 50 letters, digits, -, _ or +, with a letter or digit first",
    ))?)
}

pub(crate) fn address(text: &str) -> ParseResult<SocketAddr> {
    text.parse()
        .map_err(|_| "an address and port, \"127.0.0.1:7745\"".to_owned())
}

pub(crate) fn address_or_off(text: &str) -> ParseResult<Option<SocketAddr>> {
    let address = text.parse().ok();
    let expected = "an address and port such as \"[::]:7746\", or \"off\"";
    require(address, address.is_some() || text == "off", expected)
}

pub(crate) fn host_name(text: &str) -> ParseResult<String> {
    let name = text.to_ascii_lowercase();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
    let fits = (1..=253).contains(&name.len()) && name.chars().all(is_allowed);
    require(name, fits, "a host name without a port")
}

pub(crate) fn cache_pattern(text: &str) -> ParseResult<CachePattern> {
    let expected = |error| format!("the name of a cache: {error}");
    text.trim().parse().map_err(expected)
}

pub(crate) fn name_pattern(text: &str) -> ParseResult<String> {
    let expected = "a name without /nix/store/ and hash, as \"secret-*\"";
    require(text.trim().to_owned(), !text.contains('/'), expected)
}

/// Reads the multiaddr of a node and keeps it as text.
pub(crate) fn multiaddr(text: &str) -> ParseResult<String> {
    let address: Option<Multiaddr> = text.trim().parse().ok();
    let address = address
        .filter(is_node_address)
        .ok_or("the multiaddr of a TCP port, \"/ip4/192.0.2.7/tcp/7746\"")?;
    Ok(address.to_string())
}

pub(crate) fn node_name(text: &str) -> ParseResult<String> {
    let name = text.trim();
    let fits = (1..=NAME_LEN_MAX).contains(&name.len()) && name.chars().all(is_name_char);
    let expected = format!("1 to {NAME_LEN_MAX} of [0-9A-Za-z ._-]");
    require(name.to_owned(), fits, &expected)
}

pub(crate) fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || " ._-".contains(c)
}

/// Longest name of a node, in characters.
pub(crate) const NAME_LEN_MAX: usize = 64;

/// Reads a multiaddr that ends in a peer id, and keeps it as text.
pub(crate) fn relay(text: &str) -> ParseResult<String> {
    let text = multiaddr(text)?;
    let has_peer_id = (text.parse::<Multiaddr>().ok())
        .and_then(|address| address.iter().last().map(|part| part.tag() == "p2p"));
    let expected = "a multiaddr that ends in the peer id of the relay, \"…/p2p/12D3Koo…\"";
    require(text, has_peer_id == Some(true), expected)
}

/// Reads the URL of a server that speaks HTTP.
pub(crate) fn server_url(text: &str) -> ParseResult<String> {
    let text = text.trim();
    let fits = Url::parse(text).is_ok_and(|url| is_http(&url) && !has_credentials(&url));
    let expected = "the URL of a server, \"https://s3.example.org\"";
    require(text.trim_end_matches('/').to_owned(), fits, expected)
}

/// Reads the URL of an S3 server. The SDK uses the text as it is, so it must need no escaping.
pub(crate) fn s3_endpoint(text: &str) -> ParseResult<String> {
    let url = server_url(text)?;
    let fits = url.parse::<Uri>().is_ok();
    let expected = "a URL with only the characters that URLs may have";
    require(url, fits, expected)
}

pub(crate) fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https") && url.has_host()
}

pub(crate) fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        Some(Host::Domain(name)) => name == "localhost",
        None => false,
    }
}

pub(crate) fn has_credentials(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

/// Reads the URL of an OpenTelemetry collector. It must be `http://`, because spans are sent without TLS.
pub(crate) fn collector_url(text: &str) -> ParseResult<String> {
    let url = server_url(text)
        .ok()
        .filter(|url| url.starts_with("http://"));
    url.ok_or_else(|| "a URL without TLS, \"http://127.0.0.1:4318\"".to_owned())
}

/// Reads the URL by which others reach this node; it ends with a `/`.
pub(crate) fn public_url(text: &str) -> ParseResult<Url> {
    let text = server_url(text).map_err(|_| "a URL, \"https://cache.example.org\"".to_owned())?;
    Url::parse(&format!("{text}/")).map_err(|error| error.to_string())
}

/// Reads the URL of an OpenID Connect provider, and keeps its spelling. Plain HTTP is allowed only on this machine.
pub(crate) fn issuer(text: &str) -> ParseResult<String> {
    let text = text.trim();
    let url = Url::parse(text).ok().filter(Url::has_host);
    let good =
        url.filter(|url| url.scheme() == "https" || (url.scheme() == "http" && is_loopback(url)));
    good.map(|_| text.to_owned())
        .ok_or_else(|| "an https URL, \"https://token.actions.githubusercontent.com\"".to_owned())
}

/// Reads a claim that an OpenID Connect token must have, as `name=pattern`.
pub(crate) fn claim(text: &str) -> ParseResult<(String, String)> {
    let parts = text
        .split_once('=')
        .filter(|(name, pattern)| !name.trim().is_empty() && !pattern.is_empty());
    let (name, pattern) = parts.ok_or_else(|| "\"name=pattern\"".to_owned())?;
    Ok((name.trim().to_owned(), pattern.to_owned()))
}

/// Reads the URL of a binary cache, adding a trailing `/` so names can be joined to it.
pub(crate) fn upstream_url(text: &str) -> ParseResult<Url> {
    let expected = "the URL of a binary cache, \"https://cache.nixos.org\"";
    let is_known = |url: &Url| is_http(url) || (url.scheme() == "s3" && url.has_host());
    let url = Url::parse(text.trim()).ok().filter(is_known);
    let mut url = url.ok_or(expected)?;
    if has_credentials(&url) {
        return Err(format!("{expected}: put the credentials into netrc-file"));
    }
    if url.scheme() == "s3" {
        bucket_location(&url)?;
        check_bucket_parameters(&url)?;
    } else if url.query().is_some() || url.fragment().is_some() {
        return Err(format!("{expected}: without parameters"));
    }
    if !url.path().ends_with('/') {
        let folder = format!("{}/", url.path());
        url.set_path(&folder);
    }
    Ok(url)
}

/// Refuses the parameters of an `s3://` URL that would change what Nix reads, but that a node does not implement.
///
/// **Source**: "S3 Binary Cache Store" in Nix's manual.
fn check_bucket_parameters(url: &Url) -> ParseResult<()> {
    for (name, value) in url.query_pairs() {
        let is_fine = match &*name {
            "region" | "scheme" | "endpoint" => true,
            "priority" => value.parse::<i32>().is_ok(),
            "addressing-style" => value != "virtual",
            "store" => value == "/nix/store",
            "trusted" => matches!(&*value, "false" | "0" | "no"),
            name => IGNORED_PARAMETERS.contains(&name),
        };
        if !is_fine {
            return Err(format!(
                "a URL without its parameter {name}, which a node cannot follow"
            ));
        }
    }
    Ok(())
}

/// These parameters concern only writing, or Nix's own caching and scheduling.
const IGNORED_PARAMETERS: [&str; 19] = [
    "buffer-size",
    "compression",
    "compression-level",
    "index-debug-info",
    "local-nar-cache",
    "log-compression",
    "ls-compression",
    "multipart-chunk-size",
    "multipart-threshold",
    "multipart-upload",
    "narinfo-compression",
    "parallel-compression",
    "path-info-cache-size",
    "secret-key",
    "secret-keys",
    "storage-class",
    "system-features",
    "want-mass-query",
    "write-nar-listing",
];

/// The parameter `priority` of an upstream's URL.
pub fn url_priority(url: &Url) -> Option<i32> {
    let (_, value) = url.query_pairs().find(|(name, _)| name == "priority")?;
    value.parse().ok()
}

/// The http URL and the region of a binary cache at an `s3://` URL.
///
/// **Source**: the store settings of Nix's `S3BinaryCacheStore`. Those for writing are ignored.
pub(crate) fn bucket_location(url: &Url) -> ParseResult<(Url, String)> {
    let parameter = |name: &str| {
        url.query_pairs()
            .find_map(|(key, value)| (key == name).then(|| value.into_owned()))
    };
    if parameter("profile").is_some() {
        return Err("a URL without profile: set AWS_PROFILE, or access-key-id-file".to_owned());
    }
    let region = parameter("region").unwrap_or_else(|| "us-east-1".to_owned());
    // The region is sent in a header of each request.
    if region.is_empty() || !region.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("a URL with a region such as eu-central-1".to_owned());
    }
    let scheme = parameter("scheme").unwrap_or_else(|| "https".to_owned());
    let endpoint = parameter("endpoint").unwrap_or_else(|| format!("s3.{region}.amazonaws.com"));
    let server = if endpoint.contains("://") {
        endpoint
    } else {
        format!("{scheme}://{endpoint}")
    };
    let bucket = url.host_str().unwrap_or_default();
    let location = format!("{}/{}{}", server_url(&server)?, bucket, url.path());
    let root = Url::parse(&location).map_err(|error| error.to_string())?;
    Ok((root, region))
}

/// Reads the URL of a proxy, which may have a password, or `off`.
pub(crate) fn proxy(text: &str) -> ParseResult<String> {
    let text = text.trim();
    let fits =
        text == "off" || Url::parse(text).is_ok_and(|url| url.scheme() == "http" && url.has_host());
    let expected = "the URL of an HTTP proxy, \"http://proxy.example.org:3128\", or \"off\"";
    require(text.to_owned(), fits, expected)
}

pub(crate) fn public_key(text: &str) -> ParseResult<PublicKey> {
    let expected = |error| format!("a key, \"name:base64\" ({error})");
    text.trim().parse().map_err(expected)
}

/// Linux's `TCP_CA_NAME_MAX`, without the NUL.
const ALGORITHM_LEN_MAX: usize = 15;
/// Words that a user may mean as on or off. They are refused where they would be taken for a path or a name.
const SWITCHES: [&str; 8] = ["on", "off", "true", "false", "yes", "no", "none", "null"];
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        let rows = [
            ("90s", Some(90_000)),
            ("250ms", Some(250)),
            (" 15 m ", Some(900_000)),
            ("24h", Some(86_400_000)),
            ("7d", Some(604_800_000)),
            ("2w", Some(1_209_600_000)),
            ("3 months", Some(7_890_048_000)),
            ("2y", Some(63_115_200_000)),
            ("0s", Some(0)),
            ("90", None),
            ("", None),
            ("s", None),
            ("-1s", None),
            ("1.5h", Some(5_400_000)),
            ("1h 30m", Some(5_400_000)),
            ("1M", Some(2_630_016_000)),
            ("1,5h", None),
            ("18446744073709551615s", None),
            ("99999999999999999999s", None),
            ("18446744073709551615d", None),
        ];
        for (text, millis) in rows {
            let expected = millis.map(Duration::from_millis);
            assert_eq!(duration(text).ok(), expected, "{text}");
        }
    }

    #[test]
    fn paths_expand_tilde_but_not_variables() {
        let home = Some(Path::new("/home/somebody"));
        let rows = [
            ("/var/lib/x", Some("/var/lib/x")),
            (" /var/lib/x\n", Some("/var/lib/x")),
            ("cache", Some("cache")),
            ("a~b/$x", Some("a~b/$x")),
            ("~", Some("/home/somebody")),
            ("~/", Some("/home/somebody")),
            ("~/cache", Some("/home/somebody/cache")),
            ("~//cache", Some("/home/somebody/cache")),
            ("~other/cache", None),
            ("$HOME/cache", None),
            ("${HOME}/cache", None),
            ("%h/cache", None),
            ("'/var/lib/x'", None),
            ("\"/var/lib/x\"", None),
            ("file:///var/lib/x", None),
            ("s3://bucket", None),
            ("[\"/a\", \"/b\"]", None),
            ("", None),
            ("  ", None),
        ];
        for (text, expected) in rows {
            assert_eq!(path(text, home).ok(), expected.map(PathBuf::from), "{text}");
        }
        assert!(path("~/cache", None).is_err_and(|expected| expected.contains("HOME")));
    }

    #[test]
    fn boolean_words_are_not_socket_paths() {
        let at = |path: &str| Ok(UnixSocketSetting::At(path.into()));
        assert_eq!(socket("off", None), Ok(UnixSocketSetting::Off));
        assert_eq!(socket("/run/node.sock", None), at("/run/node.sock"));
        assert_eq!(socket("~/s", Some(Path::new("/home/a"))), at("/home/a/s"));
        for text in ["", "true", "False", "OFF", "none", "$XDG_RUNTIME_DIR/s"] {
            assert!(socket(text, None).is_err(), "{text}");
        }
    }

    #[test]
    fn congestion_control_is_one_name_or_the_systems() {
        assert_eq!(congestion_control(" bbr"), Ok(Some("bbr".to_owned())));
        assert_eq!(congestion_control("system"), Ok(None));
        for text in ["", "BBR", "off", "bbr cubic", "bbr\0", "sixteen_letters_"] {
            assert!(congestion_control(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes() {
        let rows = [
            ("0", Some(0)),
            ("1024", Some(1024)),
            ("32 MiB", Some(32 << 20)),
            ("32MiB", Some(32 << 20)),
            ("500 MB", Some(500_000_000)),
            ("1 TiB", Some(1 << 40)),
            ("1 PiB", Some(1 << 50)),
            ("1.5 GiB", Some(3 << 29)),
            ("0.5MiB", Some(512 << 10)),
            ("1.50 MB", Some(1_500_000)),
            // 104,857.6 bytes.
            ("0.1 MiB", Some(104_857)),
            ("0.3 GB", Some(300_000_000)),
            ("0.000000000000000001 TiB", Some(0)),
            ("0.0000000000000000001 TiB", Some(0)),
            ("16777215.999999999999 TiB", Some(u64::MAX - 1)),
            ("16777216.0 TiB", None),
            ("1.5", None),
            ("1.5 B", Some(1)),
            ("1. GiB", Some(1 << 30)),
            (".5 GiB", Some(1 << 29)),
            ("1 .5 GiB", None),
            ("1. 5 GiB", None),
            ("1.5.5 GiB", None),
            ("1,5 GiB", None),
            ("-1.5 GiB", None),
            ("32 mib", None),
            ("50G", None),
            ("100 Mb", None),
            ("MiB", None),
            ("20000000 TiB", None),
        ];
        for (text, bytes) in rows {
            assert_eq!(size(text).ok(), bytes, "{text}");
        }
    }

    #[test]
    fn addresses_are_of_tcp_ports() {
        let peer = "12D3KooWRYyfRQXYSSu1fyfQ8xLBbbWkBgBGx1y8Ao3nBqyDsSKh";
        let plain = "/ip4/192.0.2.7/tcp/7746".to_owned();
        let named = format!("/dns4/cache.example.org/tcp/7746/p2p/{peer}");
        let through = format!("{plain}/p2p/{peer}/p2p-circuit/p2p/{peer}");
        for text in [plain, named, through] {
            assert_eq!(multiaddr(&text), Ok(text.clone()));
        }
        for text in [
            "",
            "/ip4/192.0.2.7/udp/7746/quic-v1",
            "/ip4/192.0.2.7/tcp/0",
            "/ip4/0.0.0.0/tcp/7746",
            "/tcp/7746",
            "/ip4/192.0.2.7",
            "192.0.2.7:7746",
        ] {
            assert!(multiaddr(text).is_err(), "{text}");
        }
    }

    #[test]
    fn upstream_urls_are_http_and_end_in_a_slash() {
        let rows = [
            ("https://cache.nixos.org", "https://cache.nixos.org/"),
            ("http://[::1]:80/a/b", "http://[::1]/a/b/"),
            ("http://h:81/a/", "http://h:81/a/"),
        ];
        for (text, url) in rows {
            assert_eq!(upstream_url(text).unwrap().as_str(), url);
        }
        for text in [
            "",
            "cache.nixos.org",
            "ftp://h/",
            "file:///tmp",
            "https://user:secret@h/",
            "https://h/?priority=1",
            "https://h/#x",
        ] {
            let error = upstream_url(text).unwrap_err();
            assert!(!error.contains("secret"), "{text}");
        }
    }

    #[test]
    fn parameters_of_a_bucket_are_followed_harmless_or_refused() {
        let url =
            upstream_url("s3://b?region=eu&compression=zstd&priority=7&trusted=false").unwrap();
        assert_eq!(url_priority(&url), Some(7));
        for parameter in [
            "trusted=true",
            "addressing-style=virtual",
            "priority=x",
            "regoin=eu",
            "region=eu%0A&endpoint=h",
        ] {
            let error = upstream_url(&format!("s3://b?{parameter}")).unwrap_err();
            assert!(
                error.contains(parameter.split('=').next().unwrap()),
                "{error}"
            );
        }
    }

    #[test]
    fn a_relay_address_needs_a_peer_id() {
        let peer = "12D3KooWRYyfRQXYSSu1fyfQ8xLBbbWkBgBGx1y8Ao3nBqyDsSKh";
        let named = format!("/dns4/relay.example.org/tcp/7746/p2p/{peer}");
        assert_eq!(relay(&named), Ok(named.clone()));
        for text in [
            "",
            "/ip4/192.0.2.7/tcp/7746",
            &format!("{named}/p2p-circuit"),
            peer,
        ] {
            assert!(relay(text).is_err(), "{text}");
        }
    }

    #[test]
    fn shares() {
        assert_eq!(
            ["0%", "50 %", "100%"].map(percent),
            [Ok(0.0), Ok(0.5), Ok(1.0)]
        );
        for text in ["", "50", "101%", "300%", "-1%", "0.5"] {
            assert!(percent(text).is_err(), "{text}");
        }
    }

    #[test]
    fn counts_keep_their_range() {
        assert_eq!(count("4096", 1, 5000), Ok(4096));
        for text in ["0", "5001", "", "x", "-1", "1.0"] {
            assert_eq!(
                count(text, 1, 5000).unwrap_err(),
                "a whole number from 1 to 5000"
            );
        }
    }
}
