//! Bounds the memory of the build logs from members and upstreams. They are not stored, so a response keeps its whole
//! log until the client has read it.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

/// The logs of the responses in flight, with one copy of each.
pub(super) struct SharedLogs {
    logs: Mutex<Vec<Weak<Bytes>>>,
    bytes_max: usize,
}

impl SharedLogs {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            logs: Mutex::new(Vec::new()),
            bytes_max,
        }
    }

    /// Returns the same bytes, which count until their last reader has dropped them. `None` if they do not fit.
    pub(super) fn share(&self, log: Bytes) -> Option<Bytes> {
        let mut logs = self.logs.lock();
        logs.retain(|other| other.strong_count() > 0);
        let mut total = log.len();
        for other in logs.iter().filter_map(Weak::upgrade) {
            if *other == log {
                return Some(Bytes::from_owner(SharedLog(other)));
            }
            total += other.len();
        }
        if total > self.bytes_max {
            return None;
        }
        let log = Arc::new(log);
        logs.push(Arc::downgrade(&log));
        Some(Bytes::from_owner(SharedLog(log)))
    }
}

struct SharedLog(Arc<Bytes>);

impl AsRef<[u8]> for SharedLog {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_share_a_log_and_another_fits_only_once_they_are_done() {
        let logs = SharedLogs::new(100);
        let share = |byte: u8| logs.share(vec![byte; 60].into());
        let first = share(1).unwrap();
        let second = share(1).unwrap();
        assert_eq!(first.as_ptr(), second.as_ptr());
        drop(first);
        assert!(share(2).is_none());
        drop(second);
        assert_eq!(share(2).unwrap(), vec![2u8; 60]);
    }
}
