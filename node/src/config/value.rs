//! Text forms of configuration values: durations, sizes, counts. Pure.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::network::is_node_address;
use attic_store::{CacheName, PublicKey};
use url::{Host, Url};

/// Reads a duration: a whole number and one of `ms s m h d w month y` or the name of a unit, with or without a
/// space between. A month is 30.44 days, a year 365.25.
///
/// **Errors**: a phrase describing the expected format.
pub fn duration(text: &str) -> Result<Duration, String> {
    let scaled = with_unit(text, |unit| match unit {
        "ms" => Some(1),
        "s" | "sec" | "second" | "seconds" => Some(1000),
        "m" | "min" | "minute" | "minutes" => Some(60_000),
        "h" | "hour" | "hours" => Some(3_600_000),
        "d" | "day" | "days" => Some(DAY),
        "w" | "week" | "weeks" => Some(7 * DAY),
        "month" | "months" => Some(DAY * 3044 / 100),
        "y" | "year" | "years" => Some(DAY * 36525 / 100),
        _ => None,
    });
    let millis = scaled.ok_or("a duration such as \"90s\", \"15m\", \"24h\", \"7d\" or \"2y\"")?;
    Ok(Duration::from_millis(millis))
}

/// Reads a size in bytes: a number and one of `B KiB MiB GiB TiB kB KB MB GB TB`, or none. A decimal
/// fraction of a unit is rounded down to whole bytes.
///
/// **Errors**: a phrase describing the expected format.
pub fn size(text: &str) -> Result<u64, String> {
    let scaled = size_of_number(text.trim());
    scaled.ok_or_else(|| "a size such as \"500 MB\", \"1.5 GiB\" or \"1 TiB\"".to_owned())
}

fn size_of_number(text: &str) -> Option<u64> {
    let Some((whole, rest)) = text.split_once('.') else {
        return with_unit(text, size_unit);
    };
    let digits = rest
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(rest.len());
    let (fraction, unit) = rest.split_at(digits);
    // Fractions need a unit larger than a byte.
    let factor = size_unit(unit.trim_start()).filter(|factor| *factor > 1)?;
    let is_number = whole.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number || !(1..=FRACTION_DIGITS_MAX).contains(&fraction.len()) {
        return None;
    }
    let whole = whole.parse::<u64>().ok()?.checked_mul(factor)?;
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let part = fraction.parse::<u128>().ok()? * u128::from(factor) / scale;
    whole.checked_add(u64::try_from(part).ok()?)
}

fn size_unit(unit: &str) -> Option<u64> {
    match unit {
        "" | "B" => Some(1),
        "KiB" => Some(1 << 10),
        "MiB" => Some(1 << 20),
        "GiB" => Some(1 << 30),
        "TiB" => Some(1 << 40),
        "kB" | "KB" => Some(1000),
        "MB" => Some(1_000_000),
        "GB" => Some(1_000_000_000),
        "TB" => Some(1_000_000_000_000),
        _ => None,
    }
}

/// Reads a filter of log lines: a level, or a list of levels and `target=level`.
///
/// `tracing` itself takes a misspelt level for a target, and would log nothing else.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn log_filter(text: &str) -> Result<String, String> {
    let is_level = |text: &str| LEVELS.iter().any(|level| level.eq_ignore_ascii_case(text));
    let in_target = |c: char| c.is_ascii_alphanumeric() || "_-:".contains(c);
    let is_target = |text: &str| !text.is_empty() && text.chars().all(in_target);
    let mut parts = text.split(',').map(str::trim);
    let fits = parts.all(|part| match part.split_once('=') {
        Some((target, level)) => is_target(target) && is_level(level),
        None => is_level(part),
    });
    let wanted =
        "off, error, warn, info, debug or trace, or a list such as \"info,attic_store=debug\"";
    fits.then(|| text.to_owned())
        .ok_or_else(|| wanted.to_owned())
}

/// Reads a whole number between `min` and `max`.
///
/// **Errors**: the range, as a phrase.
pub(crate) fn count(text: &str, min: usize, max: usize) -> Result<usize, String> {
    let number = text
        .trim()
        .parse()
        .ok()
        .filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("a whole number from {min} to {max}"))
}

/// Reads a share as `0%` to `100%`.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn percent(text: &str) -> Result<f64, String> {
    let number = with_unit(text, |unit| (unit == "%").then_some(1));
    let number = number
        .and_then(|number| u8::try_from(number).ok())
        .filter(|n| *n <= 100);
    number
        .map(|n| f64::from(n) / 100.0)
        .ok_or_else(|| "a share from 0% to 100%".to_owned())
}

/// Reads the path of a file or folder. `~` stands for `home`, as in a shell; nothing else is expanded.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn path(text: &str, home: Option<&Path>) -> Result<PathBuf, String> {
    let text = text.trim();
    let (first, rest) = text.split_once('/').unwrap_or((text, ""));
    if first == "~" {
        let home =
            home.ok_or("a path that is written out: HOME is not set, so \"~\" means nothing")?;
        return Ok(home.join(rest.trim_start_matches('/')));
    }
    let wanted = match text.chars().next() {
        None => "a path",
        Some('~') => "a path that is written out: only \"~/\" is expanded",
        Some('$' | '%') => "a path that is written out: variables are not expanded",
        Some('"' | '\'') => "a path without quotes around it",
        // A list, as the configuration shows it.
        Some('[') => "one path",
        Some(_) if text.contains("://") => "a path on this machine, not a URL",
        Some(_) => return Ok(PathBuf::from(text)),
    };
    Err(wanted.to_owned())
}

/// Reads a unix socket path; `None` for "off".
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn socket(text: &str, home: Option<&Path>) -> Result<Option<PathBuf>, String> {
    let is_switch = |word: &&str| text.trim().eq_ignore_ascii_case(word);
    match text.trim() {
        "off" => Ok(None),
        _ if SWITCHES.iter().any(is_switch) => Err("a path, or \"off\" for none".to_owned()),
        path_text => path(path_text, home).map(Some),
    }
}

/// Reads `true` or `false`.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn switch(text: &str) -> Result<bool, String> {
    text.trim().parse().map_err(|_| "true or false".to_owned())
}

pub(crate) fn cache_name(text: &str) -> Result<CacheName, String> {
    text.trim()
        .parse()
        .map_err(|_| "the name of a cache".to_owned())
}

pub(crate) fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse()
        .map_err(|_| "an address and port, \"127.0.0.1:7745\"".to_owned())
}

/// Reads the multiaddr of a node and keeps it as text.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn multiaddr(text: &str) -> Result<String, String> {
    let address: Option<Multiaddr> = text.trim().parse().ok();
    let address = address.filter(is_node_address);
    let address = address.ok_or("the multiaddr of a TCP port, \"/ip4/192.0.2.7/tcp/7746\"")?;
    Ok(address.to_string())
}

/// Reads a node name.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn node_name(text: &str) -> Result<String, String> {
    let name = text.trim();
    let is_name = !name.is_empty() && name.len() <= NAME_LEN_MAX;
    match is_name && name.chars().all(is_name_char) {
        true => Ok(name.to_owned()),
        false => Err(format!("1 to {NAME_LEN_MAX} of [0-9A-Za-z ._-]")),
    }
}

/// Whether a character may be in a node's name.
pub(crate) fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || " ._-".contains(c)
}

/// Longest name of a node, in characters.
pub(crate) const NAME_LEN_MAX: usize = 64;

/// Reads a multiaddr that ends in a peer id, and keeps it as text.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn relay(text: &str) -> Result<String, String> {
    let text = multiaddr(text)?;
    let named = (text.parse::<Multiaddr>().ok())
        .and_then(|address| address.iter().last().map(|part| part.tag() == "p2p"));
    match named {
        Some(true) => Ok(text),
        _ => {
            Err("a multiaddr that ends in the peer id of the relay, \"…/p2p/12D3Koo…\"".to_owned())
        }
    }
}

/// Reads the URL of a server that speaks HTTP.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn server_url(text: &str) -> Result<String, String> {
    let text = text.trim();
    let url = Url::parse(text).ok();
    let good = url.filter(|url| {
        matches!(url.scheme(), "http" | "https")
            && url.has_host()
            && url.username().is_empty()
            && url.password().is_none()
    });
    match good {
        Some(_) => Ok(text.trim_end_matches('/').to_owned()),
        None => Err("the URL of a server, \"https://s3.example.org\"".to_owned()),
    }
}

/// Reads the URL of a span collector. Spans are sent without TLS.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn collector_url(text: &str) -> Result<String, String> {
    let url = server_url(text).ok();
    let url = url.filter(|url| url.starts_with("http://"));
    url.ok_or_else(|| "a URL without TLS, \"http://127.0.0.1:4318\"".to_owned())
}

/// Reads the URL by which others reach this node; it ends with a `/`.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn public_url(text: &str) -> Result<Url, String> {
    let text = server_url(text).map_err(|_| "a URL, \"https://cache.example.org\"".to_owned())?;
    Url::parse(&format!("{text}/")).map_err(|error| error.to_string())
}

/// Reads an identity provider's URL, without adding a trailing `/`.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn issuer(text: &str) -> Result<String, String> {
    let text = text.trim();
    let url = Url::parse(text).ok().filter(Url::has_host);
    let is_here = |url: &Url| match url.host() {
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        Some(Host::Domain(name)) => name == "localhost",
        None => false,
    };
    let good =
        url.filter(|url| url.scheme() == "https" || (url.scheme() == "http" && is_here(url)));
    good.map(|_| text.to_owned())
        .ok_or_else(|| "an https URL, \"https://token.actions.githubusercontent.com\"".to_owned())
}

/// Reads a required claim, `name=pattern`.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn claim(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=');
    let parts = parts.filter(|(name, pattern)| !name.trim().is_empty() && !pattern.is_empty());
    let (name, pattern) = parts.ok_or_else(|| "\"name=pattern\"".to_owned())?;
    Ok((name.trim().to_owned(), pattern.to_owned()))
}

/// Reads the URL of a binary cache, adding a trailing `/` so names can be joined to it.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn upstream_url(text: &str) -> Result<Url, String> {
    let wanted = "the URL of a binary cache, \"https://cache.nixos.org\"";
    let mut url = Url::parse(text.trim()).map_err(|_| wanted.to_owned())?;
    if !matches!(url.scheme(), "http" | "https") || !url.has_host() {
        return Err(wanted.to_owned());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(format!("{wanted}: credentials are not sent to upstreams"));
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err(format!("{wanted}: without parameters"));
    }
    if !url.path().ends_with('/') {
        let folder = format!("{}/", url.path());
        url.set_path(&folder);
    }
    Ok(url)
}

/// Reads a public key.
///
/// **Errors**: a phrase describing the expected format.
pub(crate) fn public_key(text: &str) -> Result<PublicKey, String> {
    let wanted = |error| format!("a key, \"name:base64\" ({error})");
    text.trim().parse().map_err(wanted)
}

/// Splits `text` into number and unit and multiplies; `None` for anything else and on overflow.
fn with_unit(text: &str, factor: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    let text = text.trim();
    let digits = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    number
        .parse::<u64>()
        .ok()?
        .checked_mul(factor(unit.trim_start())?)
}

/// Decimal places allowed in a size.
const FRACTION_DIGITS_MAX: usize = 18;
/// In milliseconds.
const DAY: u64 = 86_400_000;
/// Words a user may mean as a switch rather than a socket path.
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
            ("1.5h", None),
            ("1h30m", None),
            ("1M", None),
            ("99999999999999999999s", None),
            ("18446744073709551615d", None),
        ];
        for (text, millis) in rows {
            assert_eq!(
                duration(text).ok(),
                millis.map(Duration::from_millis),
                "{text}"
            );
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
        for (text, wanted) in rows {
            assert_eq!(path(text, home).ok(), wanted.map(PathBuf::from), "{text}");
        }
        assert!(path("~/cache", None).is_err_and(|wanted| wanted.contains("HOME")));
    }

    #[test]
    fn boolean_words_are_not_socket_paths() {
        let at = |path: &str| Ok(Some(PathBuf::from(path)));
        assert_eq!(socket("off", None), Ok(None));
        assert_eq!(socket("/run/node.sock", None), at("/run/node.sock"));
        assert_eq!(socket("~/s", Some(Path::new("/home/a"))), at("/home/a/s"));
        for text in ["", "true", "False", "OFF", "none", "$XDG_RUNTIME_DIR/s"] {
            assert!(socket(text, None).is_err(), "{text}");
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
            ("1 PiB", None),
            ("1.5 GiB", Some(3 << 29)),
            ("0.5MiB", Some(512 << 10)),
            ("1.50 MB", Some(1_500_000)),
            // 104,857.6 bytes.
            ("0.1 MiB", Some(104_857)),
            ("0.3 GB", Some(300_000_000)),
            ("0.000000000000000001 TiB", Some(0)),
            ("0.0000000000000000001 TiB", None),
            ("16777215.999999999999 TiB", Some(u64::MAX - 1)),
            ("16777216.0 TiB", None),
            ("1.5", None),
            ("1.5 B", None),
            ("1. GiB", None),
            (".5 GiB", None),
            ("1 .5 GiB", None),
            ("1. 5 GiB", None),
            ("1.5.5 GiB", None),
            ("1,5 GiB", None),
            ("-1.5 GiB", None),
            ("32 mib", None),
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
