//! A client for the few operations of the Nix daemon's protocol that the node needs. Its calls block.
//!
//! **Source**: `worker-protocol.hh` and `daemon.cc` of Nix.

use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use attic_store::StorePathHash;
use attic_store::nix_wire::{NixMessage, NixWireReader};

use crate::nix_store::entry::{CatalogEntry, FullCatalogEntry};

/// A connection to the Nix daemon. It must not be used after an error.
pub(super) struct NixDaemon<S = UnixStream>(NixWireReader<BufReader<S>>);

impl NixDaemon {
    pub(super) fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Self::handshake(stream)
    }

    /// Closes the connection, and waits until the daemon's process for it has exited and released its lock on the
    /// store. A Nix that waits for that lock then gets it before our next connection does.
    pub(super) fn close(mut self) {
        let _ = self.0.source.get_ref().shutdown(Shutdown::Write);
        let _ = io::copy(&mut self.0.source, &mut io::sink());
    }
}

impl<S: Read + Write> NixDaemon<S> {
    fn handshake(stream: S) -> io::Result<NixDaemon<S>> {
        let mut daemon = NixDaemon(NixWireReader::new(BufReader::new(stream), TEXT_LEN_MAX));
        daemon.send(NixMessage::default().number(CLIENT_MAGIC))?;
        if daemon.0.read_number()? != DAEMON_MAGIC {
            return Err(io::Error::other("not a Nix daemon"));
        }
        let version = daemon.0.read_number()?;
        // The zeros decline two obsolete options.
        daemon.send(NixMessage::default().number(VERSION).number(0).number(0))?;
        if version >= SENDS_RELEASE {
            daemon.0.read_text()?;
        }
        if version >= SENDS_TRUST {
            daemon.0.read_number()?;
        }
        daemon.skip_log()?;
        Ok(daemon)
    }

    /// Keeps Nix from collecting `path` while this connection is open.
    pub(super) fn add_temp_root(&mut self, path: &str) -> io::Result<()> {
        self.call(ADD_TEMP_ROOT, path)?;
        self.0.read_number().map(drop)
    }

    pub(super) fn all_paths(&mut self) -> io::Result<Vec<String>> {
        self.send(NixMessage::default().number(QUERY_ALL_VALID_PATHS))?;
        self.skip_log()?;
        self.0.read_texts()
    }

    pub(super) fn find(&mut self, hash: &StorePathHash) -> io::Result<Option<FullCatalogEntry>> {
        self.call(QUERY_PATH_FROM_HASH_PART, &hash.to_string())?;
        match self.0.read_text()? {
            path if path.is_empty() => Ok(None),
            path => self.query_details(path),
        }
    }

    pub(super) fn query_details(&mut self, path: String) -> io::Result<Option<FullCatalogEntry>> {
        self.call(QUERY_PATH_INFO, &path)?;
        if self.0.read_number()? == 0 {
            return Ok(None);
        }
        let deriver = self.0.read_text()?;
        let nar_hash = format!("sha256:{}", self.0.read_text()?);
        let references = self.0.read_texts()?;
        let registered_at = self.0.read_number()?;
        let nar_size = self.0.read_number()?;
        let entry = CatalogEntry {
            path,
            built_here: self.0.read_number()? != 0,
            signatures: self.0.read_texts()?.join(" "),
            content_address: self.0.read_text()?,
        };
        Ok(Some(FullCatalogEntry {
            entry,
            nar_hash,
            nar_size,
            deriver,
            references,
            registered_at,
        }))
    }

    pub(super) fn derivations_of(&mut self, output: &str) -> io::Result<Vec<String>> {
        self.call(QUERY_VALID_DERIVERS, output)?;
        self.0.read_texts()
    }

    pub(super) fn referrers(&mut self, path: &str) -> io::Result<Vec<String>> {
        self.call(QUERY_REFERRERS, path)?;
        self.0.read_texts()
    }

    fn call(&mut self, operation: u64, argument: &str) -> io::Result<()> {
        self.send(NixMessage::default().number(operation).text(argument))?;
        self.skip_log()
    }

    fn send(&mut self, message: NixMessage) -> io::Result<()> {
        self.0.source.get_mut().write_all(&message.bytes)
    }

    /// Skips the log lines that precede each reply. Any other message, such as an error, fails the request.
    fn skip_log(&mut self) -> io::Result<()> {
        loop {
            match self.0.read_number()? {
                LOG_END => return Ok(()),
                LOG_LINE => self.0.read_text()?,
                _ => return Err(io::Error::other("the Nix daemon refused a request")),
            };
        }
    }
}

/// For the fuzz target: sends several requests to a fake daemon that returns `replies`. Returns the path that it finds.
#[cfg(feature = "testing")]
pub(crate) fn replay(replies: &[u8]) -> io::Result<Option<attic_store::PathInfo>> {
    struct ReplayStream<'a>(&'a [u8]);

    impl Read for ReplayStream<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(buffer)
        }
    }

    impl Write for ReplayStream<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut daemon = NixDaemon::handshake(ReplayStream(replies))?;
    daemon.all_paths()?;
    daemon.add_temp_root("")?;
    let details = daemon.find(&StorePathHash::from_bytes([0; 20]))?;
    Ok(details.and_then(|details| details.parse()))
}

const CLIENT_MAGIC: u64 = 0x6e69_7863;
const DAEMON_MAGIC: u64 = 0x6478_696f;
/// A protocol version is 256 × major + minor. We speak 1.35, as Nix 2.18 and Lix do. The daemon's handshake includes
/// its release name from `SENDS_RELEASE` on, and whether it trusts the client from `SENDS_TRUST` on.
const VERSION: u64 = 256 + 35;
const SENDS_RELEASE: u64 = 256 + 33;
const SENDS_TRUST: u64 = 256 + 35;
const LOG_LINE: u64 = 0x6f6c_6d67;
const LOG_END: u64 = 0x616c_7473;
const QUERY_REFERRERS: u64 = 6;
const ADD_TEMP_ROOT: u64 = 11;
const QUERY_ALL_VALID_PATHS: u64 = 23;
const QUERY_PATH_INFO: u64 = 26;
const QUERY_PATH_FROM_HASH_PART: u64 = 29;
const QUERY_VALID_DERIVERS: u64 = 33;
const TEXT_LEN_MAX: u32 = 1 << 16;
const TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_details_of_a_path_are_read_from_any_version_of_the_daemon(
            minor in 32..40u64,
            log in prop::collection::vec(".{0,20}", 0..3),
            name in "[a-z][a-z0-9.+-]{0,30}",
            nar_size in 1..u64::MAX,
            cut in any::<prop::sample::Index>(),
        ) {
            let path = format!("/nix/store/{}-{name}", "0".repeat(32));
            let paths = std::slice::from_ref(&path);
            let reply = |message: NixMessage| {
                let logged = log.iter().fold(message, |message, line| message.number(LOG_LINE).text(line));
                logged.number(LOG_END)
            };
            let mut message = NixMessage::default().number(DAEMON_MAGIC).number(256 + minor);
            if minor >= 33 {
                message = message.text("2.18.1");
            }
            if minor >= 35 {
                message = message.number(1);
            }
            message = reply(reply(message)).texts(paths);
            message = reply(message).number(1);
            message = reply(message).text(&path);
            message = reply(message).number(1).text("").text(&"ab".repeat(32)).texts(paths);
            let bytes = message.number(0).number(nar_size).number(1).texts(&[]).text("").bytes;
            let info = replay(&bytes).unwrap().unwrap();
            prop_assert_eq!((info.path.name(), info.nar_size), (name.as_str(), nar_size));
            prop_assert!(info.references.contains(&info.path));
            prop_assert!(replay(&bytes[..cut.index(bytes.len())]).is_err());
        }
    }
}
