//! Watches a push queue with Linux's inotify, for writes to its file of incoming records.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;

use crate::queue::INCOMING_FILE;

#[derive(Debug)]
pub(crate) struct InotifyWatch(AsyncFd<OwnedFd>);

impl InotifyWatch {
    /// Watches `dir`. Needs a runtime.
    ///
    /// **Errors**: `dir` is unreadable, or an inotify limit is reached.
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        inotify::add_watch(&inotify, dir, WatchFlags::CLOSE_WRITE | WatchFlags::ONLYDIR)?;
        #[allow(
            deprecated,
            reason = "sound for a descriptor that is owned and never replaced; its successor is unsafe"
        )]
        let inotify = AsyncFd::new(inotify)?;
        Ok(Self(inotify))
    }

    /// Waits for a write, or for an overflow, which may hide one. Cancel safe.
    ///
    /// **Errors**: [`io::ErrorKind::NotFound`] when the directory is gone.
    pub(super) async fn next(&self) -> io::Result<()> {
        loop {
            let mut ready = self.0.readable().await?;
            if let Ok(may_be_written) = ready.try_io(|inotify| read(inotify.get_ref()))
                && may_be_written?
            {
                return Ok(());
            }
        }
    }
}

/// Reads one buffer of events, and returns whether the file may have been written. The event `IGNORED` means that the
/// watch has ended, because the directory is gone.
///
/// **Errors**: [`io::ErrorKind::WouldBlock`] when there are no events.
fn read(inotify: &OwnedFd) -> io::Result<bool> {
    let mut buffer = vec![MaybeUninit::uninit(); EVENTS_LEN];
    let mut reader = Reader::new(inotify, &mut buffer);
    let mut may_be_written = false;
    loop {
        let event = match reader.next() {
            Err(Errno::INTR) => continue,
            event => event?,
        };
        if event.events().contains(ReadFlags::IGNORED) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let name = event.file_name().and_then(|name| name.to_str().ok());
        may_be_written |=
            name == Some(INCOMING_FILE) || event.events().contains(ReadFlags::QUEUE_OVERFLOW);
        if reader.is_buffer_empty() {
            return Ok(may_be_written);
        }
    }
}

/// Read buffer size in bytes, on the order of a thousand events.
const EVENTS_LEN: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_write_that_an_overflow_has_hidden_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let watch = InotifyWatch::new(dir.path()).unwrap();
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
        // The kernel merges equal events that follow each other, so two files take turns.
        for number in 0..limit.trim().parse::<u64>().unwrap() + 10 {
            fs::write(dir.path().join((number % 2).to_string()), "").unwrap();
        }
        fs::write(dir.path().join(INCOMING_FILE), "").unwrap();
        watch.next().await.unwrap();
    }
}
