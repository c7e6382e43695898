//! A binary cache as `nix copy --to file://` writes it, served over HTTP.
//!
//! A plain file server. Inject network faults with a [`FaultProxy`](crate::proxy::FaultProxy), and
//! content faults by editing the files.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::http::serve_http;
use crate::nix::{NixClient, NixKeyPair, quick_compression};
use crate::sys::{hash_part, temp_dir};

/// A cache in a directory of its own. Its server ends with the process.
#[derive(Debug)]
pub struct StaticCache {
    dir: TempDir,
    /// The signing key.
    pub key: NixKeyPair,
    address: SocketAddr,
}

impl StaticCache {
    /// An empty cache that signs with a key of this name.
    #[track_caller]
    pub fn serve(key: &str) -> StaticCache {
        let dir = temp_dir();
        let root = dir.path().to_owned();
        let address = serve_http(move |head, _| answer(head, &root));
        StaticCache {
            dir,
            key: NixKeyPair::generate(key),
            address,
        }
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The cache directory.
    pub fn directory(&self) -> &Path {
        self.dir.path()
    }

    /// Copies the closure of `paths` from the machine's store into the cache.
    #[track_caller]
    pub fn add(&self, paths: &[&str], compression: &str) {
        let dir = self.dir.path().display();
        let key = self.key.secret_file();
        let compression = quick_compression(compression);
        let url = format!("file://{dir}?{compression}&secret-key={key}");
        NixClient::host().copy_to(&url, paths).succeeds();
    }

    /// The file of the NAR of a path that it holds.
    #[track_caller]
    pub fn nar_file(&self, path: &str) -> PathBuf {
        let narinfo = self.dir.path().join(format!("{}.narinfo", hash_part(path)));
        let text = fs::read_to_string(narinfo).expect("read a narinfo");
        let mut lines = text.lines();
        let url = lines.find_map(|line| line.strip_prefix("URL: "));
        self.dir.path().join(url.expect("a narinfo has a URL"))
    }
}

fn answer(head: &str, root: &Path) -> (String, Vec<u8>) {
    let name = head.split(' ').nth(1).filter(|name| !name.contains(".."));
    let file = name.and_then(|name| fs::read(root.join(name.trim_start_matches('/'))).ok());
    let range = head.to_lowercase().lines().find_map(|line| {
        let begin = line.strip_prefix("range: bytes=")?.strip_suffix('-')?;
        begin.parse::<usize>().ok()
    });
    let (status, body) = match (file, range) {
        (None, _) => ("404 Not Found".to_owned(), Vec::new()),
        (Some(file), Some(begin)) if begin < file.len() => {
            let last = file.len() - 1;
            let len = file.len();
            let status =
                format!("206 Partial Content\r\nContent-Range: bytes {begin}-{last}/{len}");
            (status, file[begin..].to_vec())
        }
        (Some(file), _) => ("200 OK".to_owned(), file),
    };
    (status + "\r\nAccept-Ranges: bytes", body)
}
