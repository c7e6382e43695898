//! Reads a file-based binary cache for `import nix-cache`: narinfos and NARs in a directory or on an HTTP server.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::path::{Component, Path, PathBuf};

use attic_node_core::is_content_addressed;
use attic_node_core::sys::decode::{decompress, sniff};
use attic_node_core::sys::web::WebClient;
use attic_store::cache_info::NixCacheInfo;
use attic_store::narinfo::{Compression, NarInfo, PathInfo};
use attic_store::signature::TrustedKeys;
use attic_store::store_path::{StoreDir, StorePathHash};
use reqwest::Url;
use tokio::task::{JoinSet, spawn_blocking};

use crate::import::{
    ImportError, NarSink, NarSource, Result, SourcePaths, copy_to_sink, open_directory, read_error,
};
use crate::nix::LocalPath;

#[derive(Clone, Debug)]
pub(crate) struct StaticCache {
    location: CacheLocation,
    pub(crate) store_dir: StoreDir,
}

#[derive(Clone, Debug)]
enum CacheLocation {
    Directory(PathBuf),
    /// Its URL ends in a slash.
    Web(Box<WebClient>, Url),
}

/// Which paths may be imported. The destination signs them, so all of its users will trust them.
pub(crate) enum ImportTrust {
    All,
    /// The keys of `--signed-by`.
    SignedBy(TrustedKeys),
    /// The keys that this machine's Nix trusts. As in Nix, a content-addressed path needs no signature.
    LikeNix(TrustedKeys),
}

impl StaticCache {
    /// The cache in a directory, or at an `http://`, `https://` or `file://` URL.
    pub(crate) async fn open(location: &str, web: WebClient) -> Result<Self> {
        let cache_location = match Url::parse(location) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => {
                CacheLocation::Web(Box::new(web), with_slash(url))
            }
            _ => CacheLocation::Directory(open_directory(location)?),
        };
        let store_dir = StoreDir::default();
        let mut cache = Self {
            location: cache_location,
            store_dir,
        };
        if let Some(text) = cache.read_file(CACHE_INFO, NixCacheInfo::LEN_MAX).await? {
            let info = NixCacheInfo::parse(&text, &cache.store_dir)
                .map_err(|error| ImportError::Malformed(error.to_string()))?;
            cache.store_dir = info.store_dir;
        } else if let CacheLocation::Directory(dir) = &cache.location
            && cache.all_hashes()?.is_empty()
        {
            return Err(not_a_cache_error(dir));
        }
        Ok(cache)
    }

    pub(crate) fn is_listable(&self) -> bool {
        matches!(self.location, CacheLocation::Directory(_))
    }

    /// The hash parts of all paths in a directory; empty for an HTTP cache.
    pub(crate) fn all_hashes(&self) -> Result<BTreeSet<StorePathHash>> {
        let CacheLocation::Directory(dir) = &self.location else {
            return Ok(BTreeSet::new());
        };
        let mut hashes = BTreeSet::new();
        for entry in dir.read_dir().map_err(read_error(dir))? {
            let name = entry.map_err(read_error(dir))?.file_name();
            let hash = name.to_str().and_then(|name| name.strip_suffix(".narinfo"));
            hashes.extend(hash.and_then(|hash| hash.parse::<StorePathHash>().ok()));
        }
        Ok(hashes)
    }

    /// Returns the closure of `roots`, without the paths in `seen`, and the hash parts of missing paths. Paths that
    /// `trust` refuses are unusable. Keeps the narinfos in memory, about a KiB each.
    ///
    /// **Errors**: the first narinfo that cannot be read, unless it is merely malformed.
    pub(crate) async fn closure(
        &self,
        roots: &[StorePathHash],
        seen: &mut BTreeSet<StorePathHash>,
        trust: &ImportTrust,
    ) -> Result<(SourcePaths, BTreeSet<StorePathHash>)> {
        let mut found = BTreeMap::new();
        let mut absent = BTreeSet::new();
        let mut unusable = Vec::new();
        let mut todo = roots.to_vec();
        todo.retain(|hash| seen.insert(*hash));
        let mut requests = JoinSet::new();
        loop {
            while requests.len() < REQUESTS_MAX
                && let Some(hash) = todo.pop()
            {
                let cache = self.clone();
                requests.spawn(async move { (hash, cache.narinfo(&hash).await) });
            }
            let Some(result) = requests.join_next().await else {
                break;
            };
            let (hash, result) = result.map_err(|_| stopping_error())?;
            let narinfo = match result {
                Ok(Some(narinfo)) => narinfo,
                Ok(None) => {
                    absent.insert(hash);
                    continue;
                }
                Err(ImportError::NarInfo(error)) => {
                    unusable.push((format!("{hash}.narinfo"), error.to_string()));
                    continue;
                }
                Err(error) => return Err(error),
            };
            let info = &narinfo.info;
            let references = info.references.iter().map(|path| *path.hash());
            todo.extend(references.filter(|hash| seen.insert(*hash)));
            let mut refuse = |why: &str| unusable.push((info.path.to_string(), why.to_owned()));
            if *info.path.hash() != hash {
                refuse("its narinfo is about another path");
            } else if let Err(reason) = trust.check(info, &self.store_dir) {
                refuse(reason);
            } else {
                let info = narinfo.info;
                let location = narinfo.url.into();
                found.insert(info.path.clone(), LocalPath::new(info, location));
            }
        }
        let paths = found.into_values().collect();
        Ok((SourcePaths { paths, unusable }, absent))
    }

    async fn narinfo(&self, hash: &StorePathHash) -> Result<Option<NarInfo>> {
        let name = format!("{hash}.narinfo");
        let text = self.read_file(&name, NarInfo::LEN_MAX).await?;
        let parse = |text: Vec<u8>| NarInfo::parse(&text, &self.store_dir);
        Ok(text.map(parse).transpose()?)
    }

    /// Reads a small file of the cache into memory. Returns `None` if it does not exist.
    async fn read_file(&self, name: &str, len_max: usize) -> Result<Option<Vec<u8>>> {
        match &self.location {
            CacheLocation::Directory(dir) => {
                let path = dir.join(name);
                let read = spawn_blocking(move || read_small(&path, len_max)).await;
                read.map_err(|_| stopping_error())?
            }
            CacheLocation::Web(web, base) => {
                let url = join(base, name)?;
                let result = web
                    .fetch(&url, len_max)
                    .await
                    .map_err(|source| ImportError::Web(url.to_string(), source))?;
                Ok(result.map(|bytes| bytes.to_vec()))
            }
        }
    }

    /// Opens the file of a NAR, as its narinfo names it. Refuses a name that could lead out of the cache's directory.
    fn open_nar(&self, url: &Path) -> Result<Box<dyn Read + Send>> {
        let url = url.to_str().unwrap_or_default();
        match &self.location {
            CacheLocation::Directory(dir) => {
                let name = Path::new(url.split('?').next().unwrap_or(url));
                let is_name = |part| matches!(part, Component::Normal(_));
                if !name.components().all(is_name) {
                    let message = format!("its NAR is not in the cache, but at {url}");
                    return Err(ImportError::Malformed(message));
                }
                let path = dir.join(name);
                Ok(Box::new(File::open(&path).map_err(read_error(&path))?))
            }
            CacheLocation::Web(web, base) => Ok(Box::new(web.open(&join(base, url)?))),
        }
    }
}

impl NarSource for StaticCache {
    fn check_exists(&self, path: &LocalPath) -> Result<()> {
        // Over HTTP, existence is only checked on read.
        match &self.location {
            CacheLocation::Directory(_) => self.open_nar(&path.location).map(drop),
            CacheLocation::Web(..) => Ok(()),
        }
    }

    fn read(&self, path: &LocalPath, sink: &mut NarSink<'_>) -> Result<()> {
        let broken = read_error(&path.location);
        let mut file = self.open_nar(&path.location)?;
        let mut start = Vec::new();
        let begun = (&mut file).take(START_LEN as u64).read_to_end(&mut start);
        begun.map_err(broken)?;
        let encoding = detect_encoding(&start);
        let reader = BufReader::with_capacity(BUFFER_LEN, Cursor::new(start).chain(file));
        let plain = decompress(encoding, reader).map_err(broken)?;
        copy_to_sink(plain, sink).map(drop).map_err(broken)
    }
}

impl ImportTrust {
    /// **Errors**: the reason why the path is refused.
    fn check(&self, info: &PathInfo, store_dir: &StoreDir) -> Result<(), &'static str> {
        let (keys, refusal) = match self {
            Self::All => return Ok(()),
            Self::LikeNix(_) if is_content_addressed(info, store_dir) => return Ok(()),
            Self::LikeNix(keys) => (keys, UNTRUSTED),
            Self::SignedBy(keys) => (keys, "no key that was named signed it"),
        };
        match keys.verify(&info.fingerprint(store_dir), &info.signatures) {
            Some(_) => Ok(()),
            None => Err(refusal),
        }
    }
}

/// Detects a NAR's compression from its first bytes, which are more reliable than its narinfo. Only
/// Brotli has no magic number.
fn detect_encoding(start: &[u8]) -> Compression {
    let plain = [&13u64.to_le_bytes()[..], b"nix-archive-1"].concat();
    match sniff(start) {
        Some(encoding) => encoding,
        None if start.starts_with(&plain) => Compression::None,
        None => Compression::Br,
    }
}

fn not_a_cache_error(dir: &Path) -> ImportError {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    ImportError::NoCache {
        dir: dir.to_owned(),
        below: paths.filter(|path| path.join(CACHE_INFO).exists()).min(),
    }
}

fn read_small(path: &Path, len_max: usize) -> Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(read_error(path))?,
    };
    let mut bytes = Vec::new();
    let read = file.take(len_max as u64 + 1).read_to_end(&mut bytes);
    read.map_err(read_error(path))?;
    // The parser reports oversized input.
    Ok(Some(bytes))
}

fn join(base: &Url, name: &str) -> Result<Url> {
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

fn stopping_error() -> ImportError {
    ImportError::Malformed("the program is stopping".to_owned())
}

const UNTRUSTED: &str = "no key that this machine's Nix trusts signed it: name the source's public key with --signed-by";
const CACHE_INFO: &str = "nix-cache-info";
const REQUESTS_MAX: usize = 16;
const BUFFER_LEN: usize = 64 << 10;
/// Enough bytes to distinguish a plain NAR from a compressed one.
const START_LEN: usize = 21;
