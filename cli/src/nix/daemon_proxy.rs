//! Stands between Nix clients and their daemon, and notices the derivations that are built for them.
//!
//! The daemon takes a post-build-hook from trusted users only, but it tells every client of the
//! builds that it runs for that client. All bytes pass unchanged, so the protocol's version does not
//! matter.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedSender;

/// Relays connections to `daemon`, and sends the path of each derivation whose build has ended, well
/// or not. Connections outlive this future.
pub(crate) async fn serve(
    listener: UnixListener,
    daemon: PathBuf,
    ended: UnboundedSender<String>,
) -> io::Error {
    loop {
        let client = match listener.accept().await {
            Ok((client, _)) => client,
            Err(error) => return error,
        };
        let (daemon, ended) = (daemon.clone(), ended.clone());
        tokio::spawn(async move {
            let mut builds = Builds::default();
            // The client reports a broken connection itself.
            let _ = relay(client, daemon, |bytes| {
                builds.scan(bytes, |path| drop(ended.send(path)))
            })
            .await;
            builds
                .running
                .into_values()
                .for_each(|path| drop(ended.send(path)));
        });
    }
}

async fn relay(
    mut client: UnixStream,
    daemon: PathBuf,
    mut observe: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut daemon = UnixStream::connect(daemon).await?;
    let ((mut from_client, mut to_client), (mut from_daemon, mut to_daemon)) =
        (client.split(), daemon.split());
    let replies = async {
        let mut buffer = vec![0; 64 << 10];
        while let len @ 1.. = from_daemon.read(&mut buffer).await? {
            observe(&buffer[..len]);
            to_client.write_all(&buffer[..len]).await?;
        }
        Ok(())
    };
    // The daemon stops building when its client hangs up.
    tokio::select! {
        sent = copy(&mut from_client, &mut to_daemon) => sent.map(drop),
        received = replies => received,
    }
}

/// Finds the messages about builds among the daemon's bytes.
///
/// **Source**: `TunnelLogger` in Nix's `daemon.cc`. All is made of 64-bit words, in little endian.
#[derive(Default)]
struct Builds {
    unread: Vec<u8>,
    /// Derivations by the id of their activity.
    running: BTreeMap<u64, String>,
}

impl Builds {
    fn scan(&mut self, bytes: &[u8], mut ended: impl FnMut(String)) {
        self.unread.extend(bytes);
        let mut rest = Words(&self.unread);
        loop {
            let mut message = rest;
            let read = match message.number() {
                Some(START_ACTIVITY) => message.build().map(|build| self.running.extend(build)),
                Some(STOP_ACTIVITY) => message
                    .number()
                    .map(|id| self.running.remove(&id).into_iter().for_each(&mut ended)),
                other => other.map(drop),
            };
            if read.is_none() {
                break;
            }
            // Data may look like the start of a message, so only one word is certain to be done.
            rest.number();
        }
        let done = self.unread.len() - rest.0.len();
        self.unread.drain(..done);
    }
}

/// Its methods return `None` if more bytes are needed.
#[derive(Clone, Copy)]
struct Words<'a>(&'a [u8]);

impl Words<'_> {
    fn number(&mut self) -> Option<u64> {
        let (word, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*word))
    }

    /// Empty if the length is none that Nix would send.
    fn text(&mut self) -> Option<String> {
        let len = Some(self.number()?)
            .filter(|len| *len <= TEXT_LEN_MAX)
            .unwrap_or(0) as usize;
        let (padded, rest) = self.0.split_at_checked(len.next_multiple_of(8))?;
        self.0 = rest;
        Some(String::from_utf8_lossy(&padded[..len]).into_owned())
    }

    /// The id and the derivation of an activity, if it is a build.
    fn build(&mut self) -> Option<Option<(u64, String)>> {
        let (id, _level, kind) = (self.number()?, self.number()?, self.number()?);
        if kind != BUILD {
            return Some(None);
        }
        let (_message, _fields, _field_type) = (self.text()?, self.number()?, self.number()?);
        Some(Some((id, self.text()?)).filter(|(_, path)| path.ends_with(".drv")))
    }
}

const START_ACTIVITY: u64 = 0x5354_5254;
const STOP_ACTIVITY: u64 = 0x5354_4f50;
const BUILD: u64 = 105;
const TEXT_LEN_MAX: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn words(numbers: &[u64]) -> Vec<u8> {
        numbers.iter().flat_map(|it| it.to_le_bytes()).collect()
    }

    fn start(id: u64, kind: u64, path: &[u8; 8]) -> Vec<u8> {
        [
            words(&[START_ACTIVITY, id, 3, kind, 0, 1, 1, 6]),
            path.to_vec(),
            words(&[0]),
        ]
        .concat()
    }

    #[test]
    fn a_build_ends_with_its_activity_however_the_bytes_are_cut() {
        let stream = [
            start(1, BUILD, b"/a.drv\0\0"),
            start(2, 108, b"/b.drv\0\0"),
            start(3, BUILD, b"/c.drv\0\0"),
            words(&[STOP_ACTIVITY, 2, STOP_ACTIVITY, 1]),
        ]
        .concat();
        for len in 1..stream.len() {
            let (mut builds, mut ended) = (Builds::default(), Vec::new());
            stream
                .chunks(len)
                .for_each(|bytes| builds.scan(bytes, |path| ended.push(path)));
            assert_eq!(ended, ["/a.drv"]);
            assert_eq!(Vec::from_iter(builds.running.into_values()), ["/c.drv"]);
        }
    }
}
