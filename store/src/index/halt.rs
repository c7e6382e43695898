//! Keeps a failed write from blocking sled for ever.
//!
//! sled stores a page above 128 KiB in a file of its own, for which no space can be reserved. If that write fails,
//! version 0.34.7 records no error and never completes the log entry. Every later flush then waits for it, and so does
//! closing the database. A *halted* database fails those calls instead, and can be reopened.

use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::Duration;

use sled::Db;

/// Puts the database into the state that follows a failed write of its log, and wakes all threads that wait for it.
/// sled offers no way into that state but a failpoint, which the next large write of this process triggers once.
pub(super) fn halt(db: &Db) {
    if db.context.global_error().is_ok() {
        sled::fail::set("blob blob write", 1);
        let _ = db.insert("halt", vec![0; LARGE_VALUE_LEN]);
        sled::fail::reset();
    }
}

/// Flushes, and halts the database after `time_limit`. A write of sled's own thread fails without any other sign.
pub(super) fn flush_or_halt(db: &Db, time_limit: Duration) -> sled::Result<()> {
    let (done, outcome) = sync_channel(1);
    thread::scope(|scope| {
        scope.spawn(move || done.send(db.flush().map(drop)));
        outcome.recv_timeout(time_limit).unwrap_or_else(|_| {
            tracing::warn!("the index is not written in time; it will be reopened");
            halt(db);
            Err(sled::Error::FailPoint)
        })
    })
}

/// Long enough to get a file of its own.
const LARGE_VALUE_LEN: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_flush_after_an_unnoticed_failure_ends_and_the_database_closes() {
        let dir = tempfile::tempdir().expect("temporary folder");
        let db = sled::open(dir.path()).expect("opens");
        fs::remove_dir(dir.path().join("blobs")).expect("removes");
        assert!(db.insert("large", vec![1; LARGE_VALUE_LEN]).is_err());
        assert!(flush_or_halt(&db, Duration::from_millis(100)).is_err());
        assert!(db.context.global_error().is_err());
        drop(db);
    }
}
