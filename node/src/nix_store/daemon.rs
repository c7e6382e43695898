//! The four operations of the Nix daemon's protocol that sharing needs. Blocking.
//!
//! **Shape**: numbers are 64 bits, little-endian; a text is its length, its bytes, and zeros up to a
//! multiple of 8. **Source**: `worker-protocol.hh` and `daemon.cc` of Nix.

use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use attic_store::StorePathHash;

use crate::nix_store::entry::{Details, Entry};

/// A connection. It must not be used after an error.
pub(super) struct Daemon(BufReader<UnixStream>);

impl Daemon {
    pub(super) fn connect(socket: &Path) -> io::Result<Daemon> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut daemon = Daemon(BufReader::new(stream));
        daemon.send(&[CLIENT_MAGIC], "")?;
        if daemon.number()? != DAEMON_MAGIC {
            return Err(io::Error::other("not a Nix daemon"));
        }
        let version = daemon.number()?;
        // The zeros decline two obsolete options.
        daemon.send(&[VERSION, 0, 0], "")?;
        if version >= SENDS_RELEASE {
            daemon.text()?;
        }
        if version >= SENDS_TRUST {
            daemon.number()?;
        }
        daemon.skip_log()?;
        Ok(daemon)
    }

    /// Returns when the daemon's worker has exited, so that a process that waits for the worker's
    /// locks gets them before the next worker does.
    pub(super) fn close(mut self) {
        let _ = self.0.get_ref().shutdown(Shutdown::Write);
        let _ = io::copy(&mut self.0, &mut io::sink());
    }

    /// Keeps Nix from collecting `path` while this connection is open.
    pub(super) fn add_temp_root(&mut self, path: &str) -> io::Result<()> {
        self.call(ADD_TEMP_ROOT, path)?;
        self.number().map(drop)
    }

    pub(super) fn all_paths(&mut self) -> io::Result<Vec<String>> {
        self.send(&[QUERY_ALL_VALID_PATHS], "")?;
        self.skip_log()?;
        self.texts()
    }

    pub(super) fn find(&mut self, hash: &StorePathHash) -> io::Result<Option<Details>> {
        self.call(QUERY_PATH_FROM_HASH_PART, &hash.to_string())?;
        match self.text()? {
            path if path.is_empty() => Ok(None),
            path => self.details(path),
        }
    }

    pub(super) fn details(&mut self, path: String) -> io::Result<Option<Details>> {
        self.call(QUERY_PATH_INFO, &path)?;
        if self.number()? == 0 {
            return Ok(None);
        }
        let deriver = self.text()?;
        let nar_hash = format!("sha256:{}", self.text()?);
        let references = self.texts()?;
        let _registered_at = self.number()?;
        let nar_size = self.number()?;
        let entry = Entry {
            path,
            built_here: self.number()? != 0,
            signatures: self.texts()?.join(" "),
            content_address: self.text()?,
        };
        Ok(Some(Details {
            entry,
            nar_hash,
            nar_size,
            deriver,
            references,
        }))
    }

    fn call(&mut self, operation: u64, argument: &str) -> io::Result<()> {
        self.send(&[operation, argument.len() as u64], argument)?;
        self.skip_log()
    }

    fn send(&mut self, numbers: &[u64], text: &str) -> io::Result<()> {
        let numbers = numbers.iter().flat_map(|number| number.to_le_bytes());
        let mut bytes: Vec<u8> = numbers.chain(text.bytes()).collect();
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        self.0.get_mut().write_all(&bytes)
    }

    fn skip_log(&mut self) -> io::Result<()> {
        loop {
            match self.number()? {
                LOG_END => return Ok(()),
                LOG_LINE => self.text()?,
                _ => return Err(io::Error::other("the Nix daemon refused a request")),
            };
        }
    }

    fn number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn text(&mut self) -> io::Result<String> {
        let len = usize::from(u16::try_from(self.number()?).map_err(io::Error::other)?);
        let mut bytes = vec![0; len.next_multiple_of(8)];
        self.0.read_exact(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes[..len]).into_owned())
    }

    fn texts(&mut self) -> io::Result<Vec<String>> {
        (0..self.number()?).map(|_| self.text()).collect()
    }
}

const CLIENT_MAGIC: u64 = 0x6e69_7863;
const DAEMON_MAGIC: u64 = 0x6478_696f;
/// 1.35, the version of Nix 2.18 and of Lix.
const VERSION: u64 = 256 + 35;
const SENDS_RELEASE: u64 = 256 + 33;
const SENDS_TRUST: u64 = 256 + 35;
const LOG_LINE: u64 = 0x6f6c_6d67;
const LOG_END: u64 = 0x616c_7473;
const ADD_TEMP_ROOT: u64 = 11;
const QUERY_ALL_VALID_PATHS: u64 = 23;
const QUERY_PATH_INFO: u64 = 26;
const QUERY_PATH_FROM_HASH_PART: u64 = 29;
const TIMEOUT: Duration = Duration::from_secs(10);
