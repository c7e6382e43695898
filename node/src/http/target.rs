//! Parses the request target `/<cache>/<object>` of Nix's binary cache protocol, strictly.
//!
//! Targets never become file names. Still, only well-formed names pass, so everything looked up,
//! stored or logged has a known shape.

use attic_store::{StorePath, StorePathHash};
use data_encoding::HEXLOWER_PERMISSIVE;

use crate::caches::blob::{BlobKey, BlobKind};
use crate::caches::nar_file::{NarFileName, PATH_PARAMETER};
use crate::service::caches::pinning::is_pin_name;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestTarget<'a> {
    /// The cache name segment, unvalidated.
    pub(crate) cache: &'a str,
    /// The requested object; `None` if its name is invalid.
    pub(crate) object: Option<CacheObject>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CacheObject {
    /// `nix-cache-info`
    CacheInfo,
    /// `<hash>.narinfo`
    NarInfo(StorePathHash),
    /// `nar/<file>`, optionally with its store path: `?hash=<hash>`, or nix-serve's `nar/<hash>-<file>`
    Nar {
        file: NarFileName,
        path: Option<StorePathHash>,
    },
    /// `nar/<hash of a path>.nar`, the URL form of the original Attic server. Its clients cache it for a month.
    AtticNar(StorePathHash),
    /// `<hash>.ls`
    Listing(StorePathHash),
    /// `log/…`, `realisations/…`, `build-trace-v2/…`, `debuginfo/…`
    Blob(BlobKey),
    /// `pins/<name>`, which gives the store path that was pinned under that name.
    Pin(String),
}

impl<'a> RequestTarget<'a> {
    /// Reads path and query of a request as they were sent; `None` for a target that is not below any cache.
    pub(crate) fn parse(target: &'a str) -> Option<RequestTarget<'a>> {
        let (cache, rest) = target.strip_prefix('/')?.split_once('/')?;
        let object = CacheObject::parse(rest);
        Some(RequestTarget { cache, object })
    }
}

impl CacheObject {
    fn parse(rest: &str) -> Option<Self> {
        if let Some(name) = rest.strip_prefix("log/") {
            return parse_log_name(name);
        }
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        if path == "nix-cache-info" {
            return Some(Self::CacheInfo);
        }
        // Pins are matched first, because a pin's name may end in `.narinfo` or `.ls`.
        if let Some(name) = path.strip_prefix("pins/") {
            let name = percent_decode(name)?;
            return is_pin_name(&name).then_some(Self::Pin(name));
        }
        if let Some(hash) = path.strip_suffix(".narinfo") {
            return hash.parse().ok().map(Self::NarInfo);
        }
        if let Some(hash) = path.strip_suffix(".ls") {
            return hash.parse().ok().map(Self::Listing);
        }
        let (folder, name) = path.split_once('/')?;
        match folder {
            "nar" if name.len() == ATTIC_NAR_NAME_LEN => {
                let hash = name.strip_suffix(".nar")?.parse();
                hash.ok().map(Self::AtticNar)
            }
            "nar" => {
                let (path, file) = match name.split_once('-') {
                    Some((hash, file)) => (Some(hash.parse().ok()?), file),
                    None => (path_in_query(query), name),
                };
                NarFileName::parse(file).map(|file| Self::Nar { file, path })
            }
            "realisations" => blob(BlobKind::Realisation, name, realisation_key),
            "build-trace-v2" => blob(BlobKind::BuildTrace, name, build_trace_key),
            "debuginfo" => blob(BlobKind::DebugInfo, name, debug_info_key),
            _ => None,
        }
    }
}

/// The length of a store path's hash, plus `.nar`.
const ATTIC_NAR_NAME_LEN: usize = 32 + 4;

/// The path that a query names, if any. Unknown parameters are ignored.
fn path_in_query(query: &str) -> Option<StorePathHash> {
    let mut parameters = query.split('&').filter_map(|pair| pair.split_once('='));
    let (_, hash) = parameters.find(|(name, _)| *name == PATH_PARAMETER)?;
    hash.parse().ok()
}

/// A log's name may contain `?`, which some clients do not escape. The rest is part of the name if
/// it ends in `.drv`, and a query otherwise.
fn parse_log_name(name: &str) -> Option<CacheObject> {
    let name = match name.split_once('?') {
        Some((path, _)) if !name.ends_with(".drv") => path,
        _ => name,
    };
    blob(BlobKind::Log, name, |name| {
        is_derivation(name).then(|| format!("log/{name}"))
    })
}

fn realisation_key(name: &str) -> Option<String> {
    let (hash, output) = name.strip_prefix("sha256:")?.split_once('!')?;
    let well_formed = is_hex(hash, 64) && is_output(output.strip_suffix(".doi")?);
    well_formed.then(|| format!("realisations/{name}"))
}

fn build_trace_key(name: &str) -> Option<String> {
    let (drv, output) = name.split_once('/')?;
    let well_formed = is_derivation(drv) && is_output(output.strip_suffix(".doi")?);
    well_formed.then(|| format!("build-trace-v2/{name}"))
}

/// The `.debug` suffix is optional; clients use both forms.
fn debug_info_key(name: &str) -> Option<String> {
    let id = name.trim_suffix(".debug");
    is_hex(id, 40).then(|| format!("debuginfo/{id}"))
}

fn blob(kind: BlobKind, name: &str, canonical: fn(&str) -> Option<String>) -> Option<CacheObject> {
    let text = canonical(&percent_decode(name)?)?;
    Some(CacheObject::Blob(BlobKey { kind, text }))
}

fn is_derivation(name: &str) -> bool {
    name.ends_with(".drv") && name.parse::<StorePath>().is_ok()
}

fn is_hex(text: &str, len: usize) -> bool {
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.len() == len && text.bytes().all(is_digit)
}

/// Returns whether `text` can name an output. Nix's characters and length limit for store path names apply.
fn is_output(text: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"+-._?=".contains(&byte);
    (1..=OUTPUT_LEN_MAX).contains(&text.len()) && text.bytes().all(fits) && !text.starts_with('.')
}

const OUTPUT_LEN_MAX: usize = 211;

/// Decodes once; `None` for a bad escape or invalid UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.split('%').map(str::as_bytes);
    let mut bytes = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.extend(HEXLOWER_PERMISSIVE.decode(digits).ok()?);
        bytes.extend(rest);
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "0c5b8vw40d1178xlpddw65q9gf1h2186";
    const DRV: &str = "0c5b8vw40d1178xlpddw65q9gf1h2186-a.drv";

    fn object(target: &str) -> Option<CacheObject> {
        let parsed = RequestTarget::parse(target)?;
        assert_eq!(parsed.cache, "main", "{target}");
        parsed.object
    }

    fn nar(file: &str, path: Option<StorePathHash>) -> CacheObject {
        let file = NarFileName::parse(file).unwrap();
        CacheObject::Nar { file, path }
    }

    fn blob_text(target: &str) -> Option<String> {
        match object(target)? {
            CacheObject::Blob(key) => Some(key.text),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn known_objects() {
        let hash: StorePathHash = HASH.parse().unwrap();
        let file = format!("{}.nar.zst", "1".repeat(52));
        let rows = [
            ("/main/nix-cache-info".to_owned(), CacheObject::CacheInfo),
            (
                "/main/nix-cache-info?x=1".to_owned(),
                CacheObject::CacheInfo,
            ),
            (format!("/main/{HASH}.narinfo"), CacheObject::NarInfo(hash)),
            (
                format!("/main/{HASH}.narinfo?x=/../"),
                CacheObject::NarInfo(hash),
            ),
            (format!("/main/{HASH}.ls"), CacheObject::Listing(hash)),
            (
                "/main/pins/g%2B+.ls?x".to_owned(),
                CacheObject::Pin("g++.ls".to_owned()),
            ),
            (format!("/main/nar/{HASH}.nar"), CacheObject::AtticNar(hash)),
            (format!("/main/nar/{file}"), nar(&file, None)),
            (format!("/main/nar/{HASH}-{file}"), nar(&file, Some(hash))),
            (
                format!("/main/nar/{file}?hash={HASH}"),
                nar(&file, Some(hash)),
            ),
            (
                format!("/main/nar/{file}?x&a=b&hash={HASH}&c=d"),
                nar(&file, Some(hash)),
            ),
            (
                format!("/main/nar/{file}?hash={}", &HASH[1..]),
                nar(&file, None),
            ),
            (format!("/main/nar/{file}?rehash={HASH}"), nar(&file, None)),
        ];
        for (target, expected) in rows {
            assert_eq!(object(&target), Some(expected), "{target}");
        }
    }

    #[test]
    fn small_objects_have_one_spelling() {
        let hex = "a1".repeat(32);
        let id = "0f".repeat(20);
        let (parse_log_name, odd_log) = (format!("log/{DRV}"), format!("log/{HASH}-a?b=c.drv"));
        let doi = format!("realisations/sha256:{hex}!out.doi");
        let trace = format!("build-trace-v2/{DRV}/out.doi");
        let debug_info_key = format!("debuginfo/{id}");
        let canonical = [&parse_log_name, &odd_log, &doi, &trace, &debug_info_key]
            .map(|target| (target.clone(), target));
        let others = [
            (format!("{parse_log_name}?download=1"), &parse_log_name),
            (format!("log/{HASH}-a%3Fb%3dc.drv"), &odd_log),
            (format!("realisations/sha256%3A{hex}%21out.doi"), &doi),
            (format!("{debug_info_key}.debug"), &debug_info_key),
        ];
        for (name, expected) in canonical.into_iter().chain(others) {
            let text = blob_text(&format!("/main/{name}"));
            assert_eq!(text.as_ref(), Some(expected), "{name}");
        }
    }

    #[test]
    fn nothing_else_is_an_object() {
        let rows = [
            "/main/".to_owned(),
            "/main//nix-cache-info".to_owned(),
            "/main/./nix-cache-info".to_owned(),
            "/main/../main/nix-cache-info".to_owned(),
            "/main/nix-cache-info/".to_owned(),
            "/main/NIX-CACHE-INFO".to_owned(),
            "/main/nix%2dcache-info".to_owned(),
            format!("/main/{}.narinfo", &HASH[1..]),
            format!("/main/{HASH}a.narinfo"),
            format!("/main/{}.narinfo", HASH.to_uppercase()),
            format!("/main/{}e.narinfo", &HASH[1..]),
            format!("/main/{HASH}%00.narinfo"),
            format!("/main/%30{}.narinfo", &HASH[1..]),
            format!("/main/{HASH}.narinfo.tmp"),
            format!("/main/nar/{}-{}.nar", &HASH[1..], "1".repeat(52)),
            "/main/nar/../admin-token".to_owned(),
            "/main/nar/..%2f..%2fadmin-token".to_owned(),
            "/main/log/..%2f..%2fadmin-token".to_owned(),
            format!("/main/log/{HASH}-a"),
            format!("/main/log/{DRV}/x"),
            format!("/main/log/{DRV}%00"),
            format!("/main/log/{DRV}%"),
            format!("/main/log/{DRV}%ff"),
            format!("/main/log/{DRV}%252e"),
            format!("/main/realisations/sha256:{}!out.doi", "A1".repeat(32)),
            format!("/main/realisations/sha256:{}!../x.doi", "a1".repeat(32)),
            format!("/main/build-trace-v2/{DRV}/..doi"),
            format!("/main/build-trace-v2/{DRV}/out"),
            "/main/debuginfo/xyz".to_owned(),
            "/main/pins/".to_owned(),
            "/main/pins/x/y".to_owned(),
        ];
        for target in rows {
            assert_eq!(object(&target), None, "{target}");
        }
        for target in ["", "/", "*", "main", "/main", "//", "/nix-cache-info"] {
            let parsed = RequestTarget::parse(target);
            assert!(
                parsed.is_none_or(|parsed| parsed.object.is_none()),
                "{target}"
            );
        }
    }
}
