//! A proxy between Nix clients and their daemon, with which `exec` notices the derivations that are built for them.
//!
//! The daemon takes a post-build-hook from trusted users only, but tells every client of the builds that it runs for
//! it. All bytes pass unchanged, so any protocol version works.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::mem;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

use attic_store::nix_wire::NixWireReader;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};

/// A build that has ended, successfully or not.
pub(crate) struct EndedBuild {
    pub(crate) derivation: String,
    /// The daemon protects the outputs from garbage collection for as long as this connection stays open.
    _connection: Arc<OwnedFd>,
    /// The relay pauses until this is dropped (the build is handled) or sent on (report it again). So the client cannot
    /// learn of the build's end and garbage-collect the outputs first.
    again: oneshot::Sender<String>,
}

impl EndedBuild {
    /// Has the build reported once more, when the daemon has finished the client's request. Since
    /// 2.94, Lix reports the end of a build before its outputs are valid.
    pub(crate) fn report_again(self) {
        let _ = self.again.send(self.derivation);
    }
}

#[derive(Clone)]
pub(crate) struct BuildReportChannels {
    /// Gets each derivation as soon as its build is seen.
    pub(crate) begun: Option<UnboundedSender<String>>,
    pub(crate) ended: UnboundedSender<EndedBuild>,
    /// The number of builds that have begun, and have yet to be reported for the last time.
    pub(crate) running: watch::Sender<usize>,
}

/// Accepts connections and relays each to `daemon`. The relays outlive this future.
pub(crate) async fn serve(
    listener: UnixListener,
    daemon: PathBuf,
    reports: BuildReportChannels,
) -> io::Error {
    loop {
        match listener.accept().await {
            // The client reports a broken connection itself.
            Ok((client, _)) => drop(tokio::spawn(relay(client, daemon.clone(), reports.clone()))),
            Err(error) => return error,
        }
    }
}

/// Relays one connection. Holds the daemon's bytes back until each build that they end has been handled.
async fn relay(
    mut client: UnixStream,
    daemon: PathBuf,
    reports: BuildReportChannels,
) -> io::Result<()> {
    let mut daemon = UnixStream::connect(daemon).await?;
    let connection = Arc::new(daemon.as_fd().try_clone_to_owned()?);
    let report = |derivation| {
        let (again, handled) = oneshot::channel();
        let _ = reports.ended.send(EndedBuild {
            derivation,
            _connection: Arc::clone(&connection),
            again,
        });
        handled
    };
    let mut builds = BuildMessageScanner::default();
    // Builds that have ended without valid outputs so far.
    let mut awaiting_outputs = BTreeSet::new();
    let mut running_here = 0;
    let mut reported_as_begun = BTreeSet::new();
    let (mut from_client, mut to_client) = client.split();
    let (mut from_daemon, mut to_daemon) = daemon.split();
    let replies = async {
        let mut buffer = vec![0; 64 << 10];
        while let len @ 1.. = from_daemon.read(&mut buffer).await? {
            let mut ended = BTreeSet::new();
            let is_finished = builds.scan(&buffer[..len], |derivation| {
                ended.insert(derivation);
            });
            if let Some(begun_sender) = &reports.begun {
                for derivation in builds.running.values().chain(&ended) {
                    if !reported_as_begun.contains(derivation) {
                        reported_as_begun.insert(derivation.clone());
                        let _ = begun_sender.send(derivation.clone());
                    }
                }
            }
            if is_finished {
                ended.append(&mut awaiting_outputs);
            }
            let handled: Vec<_> = ended.into_iter().map(report).collect();
            for handled in handled {
                if let Ok(derivation) = handled.await
                    && !is_finished
                {
                    awaiting_outputs.insert(derivation);
                }
            }
            let open = builds.running.len() + awaiting_outputs.len();
            let before = mem::replace(&mut running_here, open);
            if open != before {
                let running = &reports.running;
                running.send_modify(|count| *count = *count + open - before);
            }
            to_client.write_all(&buffer[..len]).await?;
        }
        Ok(())
    };
    // The daemon stops building when its client hangs up.
    let relayed = tokio::select! {
        sent = copy(&mut from_client, &mut to_daemon) => sent.map(drop),
        received = replies => received,
    };
    for derivation in builds.running.into_values().chain(awaiting_outputs) {
        drop(report(derivation));
    }
    reports.running.send_modify(|count| *count -= running_here);
    relayed
}

/// Finds the messages about builds among the daemon's bytes.
///
/// **Source**: `TunnelLogger` in Nix's `daemon.cc`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BuildMessageScanner {
    unread: Vec<u8>,
    /// Derivations by the id of their activity.
    running: BTreeMap<u64, String>,
}

impl BuildMessageScanner {
    /// Scans further bytes, and calls `ended` for each build that ends. Returns whether a request has finished.
    pub(crate) fn scan(&mut self, bytes: &[u8], mut ended: impl FnMut(String)) -> bool {
        self.unread.extend(bytes);
        let mut done = 0;
        let mut is_finished = false;
        loop {
            match read_message(&self.unread[done..]) {
                Ok(DaemonMessage::Started(id, path)) => drop(self.running.insert(id, path)),
                Ok(DaemonMessage::Stopped(id)) => {
                    if let Some(path) = self.running.remove(&id) {
                        ended(path);
                    }
                }
                // Nix may end the activity only with the request, but the outputs are valid by now.
                Ok(DaemonMessage::HookStarted(path)) => {
                    let before = self.running.len();
                    self.running.retain(|_, running| *running != path);
                    if self.running.len() < before {
                        ended(path);
                    }
                }
                Ok(DaemonMessage::Finished) => is_finished = true,
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                Ok(DaemonMessage::Other) | Err(_) => {}
            }
            // Other data may look like the start of a message, so the scan advances by only one word.
            done += size_of::<u64>();
        }
        self.unread.drain(..done);
        is_finished
    }
}

enum DaemonMessage {
    /// The id of an activity, and the derivation that it builds.
    Started(u64, String),
    Stopped(u64),
    /// The post-build hook runs for this derivation.
    HookStarted(String),
    /// The result of a request follows, or its error.
    Finished,
    Other,
}

fn read_message(bytes: &[u8]) -> io::Result<DaemonMessage> {
    let mut reader = NixWireReader::new(bytes, TEXT_LEN_MAX);
    match reader.read_number()? {
        START_ACTIVITY => {}
        STOP_ACTIVITY => return Ok(DaemonMessage::Stopped(reader.read_number()?)),
        LAST | ERROR => return Ok(DaemonMessage::Finished),
        _ => return Ok(DaemonMessage::Other),
    }
    let id = reader.read_number()?;
    let _level = reader.read_number()?;
    let kind = reader.read_number()?;
    if kind != BUILD && kind != POST_BUILD_HOOK {
        return Ok(DaemonMessage::Other);
    }
    let _message = reader.read_text()?;
    let _fields = reader.read_number()?;
    let _field_type = reader.read_number()?;
    let path = reader.read_text()?;
    Ok(match kind {
        _ if !path.ends_with(".drv") => DaemonMessage::Other,
        BUILD => DaemonMessage::Started(id, path),
        _ => DaemonMessage::HookStarted(path),
    })
}

// These four are Nix's `STDERR_*` message tags. `BUILD` and `POST_BUILD_HOOK` are values of its `ActivityType`.
const START_ACTIVITY: u64 = 0x5354_5254;
const STOP_ACTIVITY: u64 = 0x5354_4f50;
const LAST: u64 = 0x616c_7473;
const ERROR: u64 = 0x6378_7470;
const BUILD: u64 = 105;
const POST_BUILD_HOOK: u64 = 110;
const TEXT_LEN_MAX: u32 = 4096;

#[cfg(test)]
mod tests {
    use attic_store::nix_wire::NixMessage;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn words(numbers: &[u64]) -> Vec<u8> {
        numbers
            .iter()
            .flat_map(|number| number.to_le_bytes())
            .collect()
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
            let mut builds = BuildMessageScanner::default();
            let mut ended = Vec::new();
            for bytes in stream.chunks(len) {
                builds.scan(bytes, |path| ended.push(path));
            }
            assert_eq!(ended, ["/a.drv"]);
            assert_eq!(builds.running.into_values().collect::<Vec<_>>(), ["/c.drv"]);
        }
    }

    #[test]
    fn a_build_ends_once_when_its_post_build_hook_starts() {
        let mut builds = BuildMessageScanner::default();
        let mut ended = Vec::new();
        for (id, kind) in [(1, BUILD), (2, POST_BUILD_HOOK)] {
            builds.scan(&start(id, kind, b"/a.drv\0\0"), |path| ended.push(path));
        }
        assert_eq!(ended, ["/a.drv"]);
        builds.scan(&words(&[STOP_ACTIVITY, 1]), |path| ended.push(path));
        assert_eq!(ended, ["/a.drv"]);
    }

    #[tokio::test]
    async fn a_build_without_outputs_is_reported_again_when_its_request_ends() {
        for end in [Some(LAST), Some(ERROR), None] {
            let dir = tempfile::tempdir().unwrap();
            let socket = dir.path().join("socket");
            let listener = UnixListener::bind(&socket).unwrap();
            let (mut client, ours) = UnixStream::pair().unwrap();
            let (ended, mut builds) = tokio::sync::mpsc::unbounded_channel();
            let (running, mut count) = watch::channel(0);
            tokio::spawn(relay(
                ours,
                socket,
                BuildReportChannels {
                    begun: None,
                    ended,
                    running,
                },
            ));
            let (mut daemon, _) = listener.accept().await.unwrap();

            let mut build = [start(1, BUILD, b"/a.drv\0\0"), words(&[STOP_ACTIVITY, 1])].concat();
            daemon.write_all(&build).await.unwrap();
            builds.recv().await.unwrap().report_again();
            client.read_exact(&mut build).await.unwrap();
            assert!(builds.is_empty());
            assert_eq!(*count.borrow(), 1);

            match end {
                Some(word) => daemon.write_all(&words(&[word])).await.unwrap(),
                None => client.shutdown().await.unwrap(),
            }
            assert_eq!(builds.recv().await.unwrap().derivation, "/a.drv");
            count.wait_for(|count| *count == 0).await.unwrap();
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn builds_are_found_among_any_log_lines(
            builds in prop::collection::vec((".{0,40}", "/[a-z]{1,40}\\.drv"), 0..5),
            part_len in 1..100usize,
        ) {
            let mut message = NixMessage::default();
            for (id, (line, path)) in (0..).zip(&builds) {
                message = message.number(START_ACTIVITY).number(id).number(3).number(BUILD);
                message = message.text(line).number(1).number(1).text(path).number(0);
                message = message.number(0x6f6c_6d67).text(line).number(STOP_ACTIVITY).number(id);
            }
            let mut scanner = BuildMessageScanner::default();
            let mut ended = Vec::new();
            for part in message.bytes.chunks(part_len) {
                scanner.scan(part, |path| ended.push(path));
            }
            prop_assert!(ended.iter().eq(builds.iter().map(|(_, path)| path)));
            prop_assert_eq!(scanner, BuildMessageScanner::default());
        }

        #[test]
        fn any_words_give_the_same_builds_however_they_are_cut(
            numbers in prop::collection::vec(
                prop_oneof![Just(START_ACTIVITY), Just(STOP_ACTIVITY), Just(BUILD), Just(0x7672_642e), 0..9u64, any::<u64>()],
                0..60,
            ),
        ) {
            crate::fuzz::daemon_output(&words(&numbers));
        }
    }
}
