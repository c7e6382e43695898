//! HTTP downloads for importing a binary cache. Uses the upstream client, but from a blocking
//! thread and with no Nix client waiting.
//!
//! ```no_run
//! use std::io::Read;
//!
//! use attic_node_core::sys::web::Web;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let web = Web::new();
//! let url = "https://cache.nixos.org/nix-cache-info".parse()?;
//! println!("{:?}", web.small(&url, 4096).await?);
//! let mut whole = Vec::new();
//! let mut file = web.open(&url);
//! tokio::task::spawn_blocking(move || file.read_to_end(&mut whole)).await??;
//! # Ok(())
//! # }
//! ```

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::time::sleep;
use url::Url;

use crate::sys::http_client::{Client, FetchError, Resume};

/// An HTTP client. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub struct Web(Client);

/// Why a download failed.
#[derive(Debug, Error)]
#[error(transparent)]
pub struct WebError(#[from] FetchError);

impl Web {
    /// Loads the system's root certificates and creates a client.
    pub fn new() -> Web {
        Web(Client::new(SILENCE_MAX, SILENCE_MAX))
    }

    /// Fetches a file of at most `len_max` bytes; `None` if it is missing. Retries server and
    /// network errors.
    pub async fn small(&self, url: &Url, len_max: usize) -> Result<Option<Bytes>, WebError> {
        let mut failures = 0;
        loop {
            match self.0.small(url, len_max).await {
                Err(error) if again(&error, &mut failures).await => {}
                answer => return Ok(answer?),
            }
        }
    }

    /// Opens a file of any length, requested on first read. Interrupted downloads are resumed.
    ///
    /// Read it on a blocking thread, while the calling runtime is still running.
    pub fn open(&self, url: &Url) -> WebFile {
        WebFile {
            client: self.0.clone(),
            url: url.clone(),
            runtime: Handle::current(),
            resume: Resume::default(),
            body: None,
            piece: Bytes::new(),
        }
    }
}

impl Default for Web {
    fn default() -> Web {
        Web::new()
    }
}

/// A download being read.
pub struct WebFile {
    client: Client,
    url: Url,
    runtime: Handle,
    resume: Resume,
    body: Option<Incoming>,
    /// Bytes received but not yet read.
    piece: Bytes,
}

impl Read for WebFile {
    /// **Errors**: a [`WebError`] inside.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() {
            let runtime = self.runtime.clone();
            let piece = runtime.block_on(self.next());
            self.piece = piece.map_err(|error| io::Error::other(WebError(error)))?;
        }
        let len = self.piece.len().min(buffer.len());
        buffer[..len].copy_from_slice(&self.piece.split_to(len));
        Ok(len)
    }
}

impl WebFile {
    /// The next bytes; empty at the end of the file.
    async fn next(&mut self) -> Result<Bytes, FetchError> {
        let mut failures = 0;
        loop {
            match self.attempt().await {
                Err(error) if again(&error, &mut failures).await => self.body = None,
                answer => return answer,
            }
        }
    }

    async fn attempt(&mut self) -> Result<Bytes, FetchError> {
        let mut skip = 0;
        let body = match &mut self.body {
            Some(body) => body,
            none => {
                let opened = self.client.open(&self.url, &self.resume).await?;
                skip = self.resume.at - opened.at;
                (self.resume.etag, self.resume.len) = (opened.etag, opened.len);
                none.insert(opened.body)
            }
        };
        while let Some(mut piece) = self.client.next_piece(body).await? {
            let skipped = skip.min(piece.len() as u64);
            skip -= skipped;
            let piece = piece.split_off(skipped as usize);
            if !piece.is_empty() {
                self.resume.at += piece.len() as u64;
                return Ok(piece);
            }
        }
        Ok(Bytes::new())
    }
}

/// Whether to retry after a failure. Backs off before returning true.
async fn again(error: &FetchError, failures: &mut u32) -> bool {
    *failures += 1;
    if !error.is_passing() || *failures > RETRIES_MAX {
        return false;
    }
    sleep(RETRY_AFTER * (1 << *failures)).await;
    true
}

/// Connect and read timeout.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Most consecutive retries.
const RETRIES_MAX: u32 = 4;
const RETRY_AFTER: Duration = Duration::from_millis(125);
