//! Finds the build logs that the local Nix keeps, and recompresses them for a push.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::PathBuf;
use std::time::Duration;

use attic_store::store_path::StorePath;
use bzip2::read::MultiBzDecoder;
use thiserror::Error;

/// The folder of build logs of a local store.
///
/// **Source**: `LocalFSStore::getBuildLogExact` in Nix's `local-fs-store.cc`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildLogs {
    dir: PathBuf,
}

#[derive(Debug, Error)]
pub(crate) enum BuildLogError {
    #[error("read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("{} is longer than {LOG_LEN_MAX} bytes", .0.display())]
    TooLong(PathBuf),
}

impl BuildLogs {
    pub fn at(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    /// Reads a derivation's log as one zstd frame; `None` if it was not built here. Blocks on the disk. Never has the
    /// uncompressed log in memory.
    pub(crate) fn read_as_zstd(
        &self,
        derivation: &StorePath,
    ) -> Result<Option<Vec<u8>>, BuildLogError> {
        let Some((path, bzip2)) = self.find(derivation) else {
            return Ok(None);
        };
        let recompressed = File::open(&path).and_then(|file| {
            if bzip2 {
                recompress(MultiBzDecoder::new(BufReader::new(file)))
            } else {
                recompress(file)
            }
        });
        match recompressed {
            Ok(Some(frame)) => Ok(Some(frame)),
            Ok(None) => Err(BuildLogError::TooLong(path)),
            Err(source) => Err(BuildLogError::Read(path, source)),
        }
    }

    /// The time since the log's file was created, if the file system knows that.
    pub(super) fn age(&self, derivation: &StorePath) -> Option<Duration> {
        let (path, _) = self.find(derivation)?;
        path.metadata().ok()?.created().ok()?.elapsed().ok()
    }

    /// The file, and whether it is compressed. Nix shards logs by the first two characters of the
    /// hash; very old logs are not sharded.
    fn find(&self, derivation: &StorePath) -> Option<(PathBuf, bool)> {
        let name = derivation.to_string();
        let (start, rest) = name.split_at_checked(2)?;
        let dir = self.dir.join("drvs");
        let shard_dir = dir.join(start);
        let candidates = [
            (shard_dir.join(rest), false),
            (shard_dir.join(format!("{rest}.bz2")), true),
            (dir.join(&name), false),
            (dir.join(format!("{name}.bz2")), true),
        ];
        candidates.into_iter().find(|(path, _)| path.is_file())
    }
}

/// `None` when `plain` is too long.
fn recompress(plain: impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut encoder = zstd::Encoder::new(Vec::new(), LEVEL)?;
    let len = io::copy(&mut plain.take(LOG_LEN_MAX + 1), &mut encoder)?;
    let frame = encoder.finish()?;
    Ok((len <= LOG_LEN_MAX).then_some(frame))
}

/// The longest log a node accepts, in uncompressed bytes.
const LOG_LEN_MAX: u64 = 64 << 20;
/// Logs are text: a higher level costs much and wins little.
const LEVEL: i32 = 3;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use bzip2::Compression;
    use bzip2::write::BzEncoder;

    use super::*;

    const DRV: &str = "0c5b8vw40d1178xlpddw65q9gf1h2186-a.drv";
    const REST: &str = "5b8vw40d1178xlpddw65q9gf1h2186-a.drv";

    fn bzip2(text: &[u8]) -> Vec<u8> {
        let mut encoder = BzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    /// The log of [`DRV`] when there is this one file.
    fn read(name: &str, bytes: &[u8]) -> Result<Option<Vec<u8>>, BuildLogError> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("drvs").join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, bytes).unwrap();
        let log = BuildLogs::at(dir.path()).read_as_zstd(&DRV.parse().unwrap())?;
        Ok(log.map(|frame| zstd::decode_all(&frame[..]).unwrap()))
    }

    #[test]
    fn a_log_is_found_where_nix_puts_it() {
        let text = b"line\n".as_slice();
        let check = |name: &str, bytes: &[u8], expected: Option<&[u8]>| {
            assert_eq!(read(name, bytes).unwrap().as_deref(), expected, "{name}");
        };
        check(&format!("0c/{REST}.bz2"), &bzip2(text), Some(text));
        check(&format!("0c/{REST}"), text, Some(text));
        check(&format!("{DRV}.bz2"), &bzip2(text), Some(text));
        check(DRV, text, Some(text));
        check(&format!("0c/{REST}"), b"", Some(b""));
        check("0c/other.drv.bz2", &bzip2(text), None);
        check(&format!("0c/{REST}/a-folder"), text, None);
        // Two streams, as an interrupted and resumed writer leaves them.
        let twice = [bzip2(text), bzip2(text)].concat();
        check(&format!("0c/{REST}.bz2"), &twice, Some(b"line\nline\n"));
    }

    #[test]
    fn a_log_that_is_damaged_or_too_long_is_an_error() {
        let name = format!("0c/{REST}.bz2");
        let intact = bzip2(b"line\n");
        for damaged in [b"line\n".as_slice(), &intact[..intact.len() - 3]] {
            let error = read(&name, damaged).unwrap_err();
            assert!(matches!(error, BuildLogError::Read { .. }), "{error}");
        }
        let long = vec![b'x'; LOG_LEN_MAX as usize + 1];
        let error = read(&format!("0c/{REST}"), &long).unwrap_err();
        assert!(matches!(error, BuildLogError::TooLong { .. }), "{error}");
        assert!(read(&format!("0c/{REST}"), &long[1..]).unwrap().is_some());
    }
}
