//! Watches a directory with Linux's inotify, for written files or for the removal of Nix's lock files.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;

use crate::ui::unix_now;
use crate::unattended::watch::event::{WatchEvents, WatchedChangeKind};

#[derive(Debug)]
pub(crate) struct InotifyWatch {
    inotify: AsyncFd<OwnedFd>,
    /// The last Unix time at which the kernel's event queue was seen empty. An overflow loses only later events.
    quiet_at: u64,
}

impl InotifyWatch {
    /// Watches `dir`. Needs a runtime.
    ///
    /// **Errors**: `dir` is unreadable, or an inotify limit is reached.
    pub(super) fn new(dir: &Path, change: WatchedChangeKind) -> io::Result<Self> {
        let flags = match change {
            WatchedChangeKind::Written => WatchFlags::CLOSE_WRITE,
            WatchedChangeKind::Unlocked => WatchFlags::DELETE,
        };
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        inotify::add_watch(&inotify, dir, flags | WatchFlags::ONLYDIR)?;
        #[allow(
            deprecated,
            reason = "sound for a descriptor that is owned and never replaced; its successor is unsafe"
        )]
        let inotify = AsyncFd::new(inotify)?;
        Ok(Self {
            inotify,
            quiet_at: unix_now(),
        })
    }

    /// Waits for events. Cancel safe: no event is lost.
    ///
    /// **Errors**: [`io::ErrorKind::NotFound`] when the directory is gone.
    pub(super) async fn next(&mut self) -> io::Result<WatchEvents> {
        loop {
            let mut ready = self.inotify.readable().await?;
            match ready.try_io(|inotify| read(inotify.get_ref(), self.quiet_at)) {
                Ok(events) => return events,
                Err(_would_block) => self.quiet_at = unix_now(),
            }
        }
    }

    /// Events that have happened already, if any. Never waits.
    pub(super) fn try_next(&mut self) -> io::Result<Option<WatchEvents>> {
        match read(self.inotify.get_ref(), self.quiet_at) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            events => events.map(Some),
        }
    }
}

/// Reads one buffer of events. The event `IGNORED` means that the watch has ended, because the directory is gone.
///
/// **Errors**: [`io::ErrorKind::WouldBlock`] when there are none.
fn read(inotify: &OwnedFd, quiet_at: u64) -> io::Result<WatchEvents> {
    let mut buffer = vec![MaybeUninit::uninit(); EVENTS_LEN];
    let mut reader = Reader::new(inotify, &mut buffer);
    let mut events = WatchEvents::default();
    loop {
        let event = match reader.next() {
            Err(Errno::INTR) => continue,
            event => event?,
        };
        if event.events().contains(ReadFlags::IGNORED) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
            events.missed_since = Some(quiet_at);
        }
        let name = event.file_name().and_then(|name| name.to_str().ok());
        events.names.extend(name.map(str::to_owned));
        if reader.is_buffer_empty() {
            return Ok(events);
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
    async fn an_overflow_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let unlock = |name: &str| {
            fs::write(dir.path().join(name), "").unwrap();
            fs::remove_file(dir.path().join(name)).unwrap();
        };
        let mut watch = InotifyWatch::new(dir.path(), WatchedChangeKind::Unlocked).unwrap();
        unlock("first.lock");
        let events = watch.next().await.unwrap();
        assert_eq!(events.names, ["first.lock"]);
        assert_eq!(events.missed_since, None);
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
        for number in 0..limit.trim().parse::<u64>().unwrap() + 10 {
            unlock(&format!("{number}.lock"));
        }
        while watch.next().await.unwrap().missed_since.is_none() {}
    }
}
