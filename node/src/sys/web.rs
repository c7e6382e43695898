//! Downloads files over HTTP for `attic-node import`. It wraps the node's `DownloadClient` with a blocking reader, and
//! with retries that may take minutes, since no Nix client is waiting.
//!
//! ```no_run
//! use std::io::Read;
//!
//! use attic_node_core::sys::tls::client_config;
//! use attic_node_core::sys::web::WebClient;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let web = WebClient::new(client_config(Vec::new()), Default::default());
//! let url = "https://cache.nixos.org/nix-cache-info".parse()?;
//! println!("{:?}", web.fetch(&url, 4096).await?);
//! let mut whole = Vec::new();
//! let mut file = web.open(&url);
//! tokio::task::spawn_blocking(move || file.read_to_end(&mut whole)).await??;
//! # Ok(())
//! # }
//! ```

use std::io::{self, BufRead, Read};
use std::time::Duration;

use attic_store::http_client::ProxySettings;
use bytes::{Buf, Bytes};
use rustls::ClientConfig;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::time::sleep;
use url::Url;

use crate::sys::decode::decompress;
use crate::sys::http_client::{DownloadBody, DownloadClient, FetchError, ResumeState, RetryState};

/// An HTTP client. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub struct WebClient(DownloadClient);

#[derive(Debug, Error)]
#[error(transparent)]
pub struct WebError(#[from] FetchError);

impl WebClient {
    pub fn new(tls: ClientConfig, proxies: ProxySettings) -> Self {
        Self(DownloadClient::new(tls, proxies, TIMEOUT, TIMEOUT))
    }

    /// Fetches a file of at most `len_max` bytes; `None` if it is missing. Retries server and network errors.
    pub async fn fetch(&self, url: &Url, len_max: usize) -> Result<Option<Bytes>, WebError> {
        let mut retries = RetryState::within(RETRY_TIME_MAX);
        loop {
            match self.0.fetch(url, len_max).await {
                Err(error) if wait_to_retry(&error, &mut retries).await => {}
                result => return Ok(result?),
            }
        }
    }

    /// Opens a file of any length, requested on first read. Interrupted downloads are resumed.
    ///
    /// Read it on a blocking thread, while the calling runtime is still running.
    pub fn open(&self, url: &Url) -> WebFile {
        let transfer = RawDownload {
            client: self.0.clone(),
            url: url.clone(),
            runtime: Handle::current(),
            resume: ResumeState::default(),
            body: None,
            part: Bytes::new(),
        };
        WebFile {
            unread: Some(transfer),
            decoder: None,
        }
    }
}

/// A download being read, without its content encoding.
pub struct WebFile {
    /// The download until the first read. Only its response tells which `decoder` it needs.
    unread: Option<RawDownload>,
    decoder: Option<Box<dyn Read + Send>>,
}

impl Read for WebFile {
    /// **Errors**: a [`WebError`] inside, unless the file does not match its encoding.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(transfer) = &mut self.unread {
            transfer.fill_buf()?;
        }
        if let Some(transfer) = self.unread.take() {
            self.decoder = Some(decompress(transfer.resume.encoding, transfer)?);
        }
        let decoder = self.decoder.as_mut().ok_or(io::ErrorKind::InvalidData)?;
        decoder.read(buffer)
    }
}

/// A reader of a download's bytes, before their content encoding is decoded.
struct RawDownload {
    client: DownloadClient,
    url: Url,
    runtime: Handle,
    resume: ResumeState,
    body: Option<DownloadBody>,
    /// Bytes received but not yet read.
    part: Bytes,
}

impl BufRead for RawDownload {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.part.is_empty() {
            let runtime = self.runtime.clone();
            let part = runtime.block_on(self.next_part());
            self.part = part.map_err(|error| io::Error::other(WebError(error)))?;
        }
        Ok(&self.part)
    }

    fn consume(&mut self, amount: usize) {
        self.part.advance(amount);
    }
}

impl Read for RawDownload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

impl RawDownload {
    /// The next bytes; empty at the end of the file.
    async fn next_part(&mut self) -> Result<Bytes, FetchError> {
        let mut retries = RetryState::within(RETRY_TIME_MAX);
        loop {
            match self.attempt().await {
                Err(error) if wait_to_retry(&error, &mut retries).await => self.body = None,
                result => return result,
            }
        }
    }

    /// Reads the next bytes, and sends a request first if none is open. A server may resend bytes, which are skipped.
    async fn attempt(&mut self) -> Result<Bytes, FetchError> {
        let opened = match &mut self.body {
            Some(opened) => opened,
            none => none.insert(self.client.open(&self.url, &mut self.resume).await?),
        };
        while let Some(part) = self.client.next_part(&mut opened.body).await? {
            let part = opened.new_bytes(part);
            if !part.is_empty() {
                self.resume.offset += part.len() as u64;
                return Ok(part);
            }
        }
        Ok(Bytes::new())
    }
}

/// Whether to retry after a failure. Backs off before returning true.
async fn wait_to_retry(error: &FetchError, retries: &mut RetryState) -> bool {
    let Some(pause) = retries.pause_after(error) else {
        return false;
    };
    sleep(pause).await;
    true
}

/// Connect and read timeout.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_TIME_MAX: Duration = Duration::from_mins(2);
