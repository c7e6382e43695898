//! Read-only access to other programs' SQLite databases.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rusqlite::{Connection, OpenFlags};
use thiserror::Error;
use url::Url;

#[derive(Debug, Error)]
pub enum SqliteOpenError {
    #[error(transparent)]
    File(#[from] io::Error),
    #[error("not an SQLite database")]
    NotSqlite,
    /// SQLite rejected the file.
    #[error("open database")]
    Open {
        /// Whether a write-ahead log exists next to the database.
        has_log: bool,
        source: rusqlite::Error,
    },
}

/// Opens a database without changing it.
///
/// In WAL mode SQLite creates two extra files even for readers. Without a log file, no process has
/// the database open, so it is opened as immutable. With a log file, its writer is running or was
/// killed: the extra files already exist, and the log must be read.
pub fn open(path: &Path) -> Result<Connection, SqliteOpenError> {
    let path = std::path::absolute(path)?;
    let uses_log = uses_log(&path)?;
    let mut log = path.clone().into_os_string();
    log.push("-wal");
    let has_log = Path::new(&log).try_exists()?;
    let mut url =
        Url::from_file_path(&path).map_err(|()| io::Error::from(io::ErrorKind::InvalidInput))?;
    if uses_log && !has_log {
        url.set_query(Some("immutable=1"));
    }
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
        | OpenFlags::SQLITE_OPEN_URI
        | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let opened = Connection::open_with_flags(url.as_str(), flags).and_then(|connection| {
        // The log is not opened until the first query.
        connection.query_row("SELECT count(*) FROM sqlite_master", [], |_| Ok(()))?;
        Ok(connection)
    });
    opened.map_err(|source| SqliteOpenError::Open { has_log, source })
}

/// Whether the database is in WAL (write-ahead log) mode, which its header states with a 2 in byte 19.
///
/// **Source**: section 1.3 of SQLite's file format.
fn uses_log(path: &Path) -> Result<bool, SqliteOpenError> {
    let mut header = [0; 20];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut header));
    match read {
        Ok(()) if header.starts_with(b"SQLite format 3\0") => Ok(header[19] == 2),
        Err(source) if source.kind() != io::ErrorKind::UnexpectedEof => Err(source.into()),
        Ok(()) | Err(_) => Err(SqliteOpenError::NotSqlite),
    }
}
