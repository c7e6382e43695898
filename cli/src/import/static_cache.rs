//! File-based binary caches: narinfos and NARs in a directory or on an HTTP server.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::ops::ControlFlow;
use std::path::{Component, Path, PathBuf};

use attic_node_core::sys::decode::{Decoder, Encoding};
use attic_node_core::sys::web::Web;
use attic_store::cache_info::CacheInfo;
use attic_store::narinfo::NarInfo;
use attic_store::signature::TrustedKeys;
use attic_store::store_path::{StoreDir, StorePathHash};
use reqwest::Url;
use tokio::task::{JoinSet, spawn_blocking};

use super::{Found, ImportError, Unusable, pass};
use crate::nix::LocalPath;
use crate::push::Nars;

/// A read-only binary cache.
#[derive(Clone, Debug)]
pub struct StaticCache {
    place: Place,
    store_dir: StoreDir,
}

#[derive(Clone, Debug)]
enum Place {
    Directory(PathBuf),
    /// Its URL ends in a slash.
    Web(Box<Web>, Url),
}

impl StaticCache {
    /// The cache in a directory, or at an `http://`, `https://` or `file://` URL.
    ///
    /// **Errors**: the cache is unreachable, or its `nix-cache-info` is malformed.
    pub async fn open(location: &str) -> Result<StaticCache, ImportError> {
        let place = match Url::parse(location) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => {
                let web = spawn_blocking(Web::new).await;
                Place::Web(Box::new(web.map_err(|_| stopping())?), with_slash(url))
            }
            Ok(url) if url.scheme() == "file" => Place::Directory(url.path().into()),
            _ => Place::Directory(location.into()),
        };
        if let Place::Directory(dir) = &place {
            dir.read_dir().map_err(|source| file(dir, source))?;
        }
        let mut cache = StaticCache {
            place,
            store_dir: StoreDir::default(),
        };
        if let Some(text) = cache.small("nix-cache-info", CacheInfo::LEN_MAX).await? {
            let info = CacheInfo::parse(&text, &cache.store_dir);
            let info = info.map_err(|error| ImportError::Malformed(error.to_string()))?;
            cache.store_dir = info.store_dir;
        }
        Ok(cache)
    }

    /// The store directory of the cache's paths.
    pub fn store_dir(&self) -> &StoreDir {
        &self.store_dir
    }

    /// Whether the cache's paths can be listed.
    pub fn is_listable(&self) -> bool {
        matches!(self.place, Place::Directory(_))
    }

    /// The hash parts of all paths in a directory; empty for an HTTP cache.
    ///
    /// **Errors**: [`ImportError::File`].
    pub fn all(&self) -> Result<BTreeSet<StorePathHash>, ImportError> {
        let Place::Directory(dir) = &self.place else {
            return Ok(BTreeSet::new());
        };
        let mut hashes = BTreeSet::new();
        for entry in dir.read_dir().map_err(|source| file(dir, source))? {
            let name = entry.map_err(|source| file(dir, source))?.file_name();
            let hash = name.to_str().and_then(|name| name.strip_suffix(".narinfo"));
            hashes.extend(hash.and_then(|hash| hash.parse::<StorePathHash>().ok()));
        }
        Ok(hashes)
    }

    /// The closure of `roots` in this cache, and the hash parts of missing paths. Holds all
    /// narinfos in memory, about a KiB each.
    ///
    /// **Errors**: the first narinfo that cannot be read, unless it is merely malformed.
    pub async fn closure(
        &self,
        roots: BTreeSet<StorePathHash>,
        trusted: &TrustedKeys,
    ) -> Result<(Found, BTreeSet<StorePathHash>), ImportError> {
        let (mut found, mut absent) = (BTreeMap::new(), BTreeSet::new());
        let mut unusable = Vec::new();
        let mut todo: Vec<StorePathHash> = roots.iter().copied().collect();
        let mut seen = roots;
        let mut asking = JoinSet::new();
        loop {
            while asking.len() < ASKING_MAX
                && let Some(hash) = todo.pop()
            {
                let cache = self.clone();
                asking.spawn(async move { (hash, cache.narinfo(&hash).await) });
            }
            let Some(answer) = asking.join_next().await else {
                break;
            };
            let (hash, answer) = answer.map_err(|_| stopping())?;
            let narinfo = match answer {
                Ok(Some(narinfo)) => narinfo,
                Ok(None) => {
                    absent.insert(hash);
                    continue;
                }
                Err(ImportError::NarInfo(error)) => {
                    unusable.push(Unusable {
                        name: format!("{hash}.narinfo"),
                        reason: error.to_string(),
                    });
                    continue;
                }
                Err(error) => return Err(error),
            };
            let info = &narinfo.info;
            let references = info.references.iter().map(|path| *path.hash());
            todo.extend(references.filter(|hash| seen.insert(*hash)));
            if let Err(reason) = self.check(&hash, &narinfo, trusted) {
                unusable.push(Unusable {
                    name: info.path.to_string(),
                    reason: reason.to_owned(),
                });
                continue;
            }
            let location = narinfo.url.into();
            let info = narinfo.info;
            found.insert(info.path.clone(), LocalPath { info, location });
        }
        let paths = found.into_values().collect();
        Ok((Found { paths, unusable }, absent))
    }

    /// Checks that the narinfo matches `hash` and, unless `trusted` is empty, has a trusted
    /// signature.
    fn check(
        &self,
        hash: &StorePathHash,
        narinfo: &NarInfo,
        trusted: &TrustedKeys,
    ) -> Result<(), &'static str> {
        let info = &narinfo.info;
        if info.path.hash() != hash {
            return Err("its narinfo is about another path");
        }
        let fingerprint = info.fingerprint(&self.store_dir);
        let verified = || trusted.verify(&fingerprint, &info.signatures).is_some();
        match trusted.keys().is_empty() || verified() {
            true => Ok(()),
            false => Err("no key that was named signed it"),
        }
    }

    async fn narinfo(&self, hash: &StorePathHash) -> Result<Option<NarInfo>, ImportError> {
        let name = format!("{hash}.narinfo");
        let text = self.small(&name, NarInfo::LEN_MAX).await?;
        let parse = |text: Vec<u8>| NarInfo::parse(&text, &self.store_dir);
        Ok(text.map(parse).transpose()?)
    }

    /// A file of the cache, if it is there.
    async fn small(&self, name: &str, len_max: usize) -> Result<Option<Vec<u8>>, ImportError> {
        match &self.place {
            Place::Directory(dir) => {
                let path = dir.join(name);
                let read = spawn_blocking(move || read_small(&path, len_max)).await;
                read.map_err(|_| stopping())?
            }
            Place::Web(web, base) => {
                let url = join(base, name)?;
                let answer = web.small(&url, len_max).await;
                let answer = answer.map_err(|source| ImportError::Web {
                    url: url.to_string(),
                    source,
                })?;
                Ok(answer.map(|bytes| bytes.to_vec()))
            }
        }
    }

    /// Opens the file of a NAR, as its narinfo names it.
    fn open_nar(&self, url: &Path) -> Result<Box<dyn Read>, ImportError> {
        let url = url.to_str().unwrap_or_default();
        match &self.place {
            Place::Directory(dir) => {
                let name = Path::new(url.split('?').next().unwrap_or(url));
                let is_name = |part| matches!(part, Component::Normal(_));
                if !name.components().all(is_name) {
                    let message = format!("its NAR is not in the cache, but at {url}");
                    return Err(ImportError::Malformed(message));
                }
                let path = dir.join(name);
                let opened = File::open(&path).map_err(|source| file(&path, source))?;
                Ok(Box::new(opened))
            }
            Place::Web(web, base) => Ok(Box::new(web.open(&join(base, url)?))),
        }
    }
}

impl Nars for StaticCache {
    fn look(&self, path: &LocalPath) -> Result<(), ImportError> {
        // Over HTTP, existence is only checked on read.
        match &self.place {
            Place::Directory(_) => self.open_nar(&path.location).map(drop),
            Place::Web(..) => Ok(()),
        }
    }

    fn read(
        &self,
        path: &LocalPath,
        sink: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), ImportError> {
        let broken = |source| ImportError::Nar {
            file: path.location.display().to_string(),
            source,
        };
        let mut file = self.open_nar(&path.location)?;
        let mut start = Vec::new();
        let begun = (&mut file).take(START_LEN as u64).read_to_end(&mut start);
        begun.map_err(broken)?;
        let encoding = recognise(&start);
        let whole = BufReader::with_capacity(BUFFER_LEN, Cursor::new(start).chain(file));
        let plain = Decoder::new(encoding, whole).map_err(broken)?;
        pass(plain, sink).map(drop).map_err(broken)
    }
}

/// Detects a NAR's compression from its first bytes, which are more reliable than its narinfo. Only
/// Brotli has no magic number.
fn recognise(start: &[u8]) -> Encoding {
    let plain = [&13u64.to_le_bytes()[..], b"nix-archive-1"].concat();
    match Encoding::sniff(start) {
        Some(encoding) => encoding,
        None if start.starts_with(&plain) => Encoding::Identity,
        None => Encoding::Br,
    }
}

fn read_small(path: &Path, len_max: usize) -> Result<Option<Vec<u8>>, ImportError> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(|source| self::file(path, source))?,
    };
    let mut bytes = Vec::new();
    let read = file.take(len_max as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|source| self::file(path, source))?;
    // The parser reports oversized input.
    Ok(Some(bytes))
}

fn file(path: &Path, source: io::Error) -> ImportError {
    ImportError::File {
        path: path.to_owned(),
        source,
    }
}

fn join(base: &Url, name: &str) -> Result<Url, ImportError> {
    let joined = base.join(name);
    joined.map_err(|error| ImportError::Malformed(format!("{name}: {error}")))
}

/// Without a trailing slash, `Url::join` would replace the last segment.
fn with_slash(mut url: Url) -> Url {
    if !url.path().ends_with('/') {
        url.set_path(&format!("{}/", url.path()));
    }
    url
}

fn stopping() -> ImportError {
    ImportError::Malformed("the program is stopping".to_owned())
}

/// Maximum narinfo requests in flight.
const ASKING_MAX: usize = 16;
const BUFFER_LEN: usize = 64 << 10;
/// Bytes that tell a plain NAR from a compressed one.
const START_LEN: usize = 21;
