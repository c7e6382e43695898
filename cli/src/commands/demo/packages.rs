//! Creates the store paths that the demo pushes, without Nix.
//!
//! Their contents are slices of this program: the one large file that every machine has. Each path is a single file, so
//! Nix makes no read-only folder that would resist removal.

use std::array;
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::Path;

use attic_node_core::nix_store::dump::dump;
use attic_store::{NarHash, PathInfo, Sha256, StoreDir, StorePath, StorePathHash};

use super::process::own_program;
use crate::nix::{Closure, LocalPath};

/// Two versions of an application, with the same library.
pub(super) struct DemoPackages {
    pub(super) old: Closure,
    pub(super) new: Closure,
    pub(super) library: StorePath,
}

impl DemoPackages {
    pub(super) fn write(dir: &Path) -> io::Result<Self> {
        let mut contents = Vec::new();
        let program = File::open(own_program()?)?;
        program.take(CONTENTS_LEN_MAX).read_to_end(&mut contents)?;
        let (library, app) = contents.split_at(contents.len() / 3);
        let library = write_path(dir, "library-1.0", library)?;

        let closure = |name, contents: &[u8]| {
            let mut app = write_path(dir, name, contents)?;
            app.info.references.insert(library.info.path.clone());
            let mut paths = vec![app, library.clone()];
            paths.sort_by(|a, b| a.info.path.cmp(&b.info.path));
            io::Result::Ok(Closure::new(StoreDir::default(), paths))
        };
        let (head, tail) = app.split_at(app.len() / 2);
        Ok(Self {
            old: closure("app-1.0", app)?,
            new: closure("app-1.1", &[head, b"one more line\n", tail].concat())?,
            library: library.info.path,
        })
    }

    /// The old version, and then the new one.
    pub(super) fn apps(&self) -> impl Iterator<Item = &StorePath> {
        let paths = self.old.paths.iter().chain(&self.new.paths);
        let paths = paths.map(|path| &path.info.path);
        paths.filter(|path| **path != self.library)
    }
}

/// Writes `contents` to a file, and describes it as a store path whose hash part is taken from the hash of its NAR.
fn write_path(dir: &Path, name: &str, contents: &[u8]) -> io::Result<LocalPath> {
    let location = dir.join(name);
    fs::write(&location, contents)?;
    let mut hasher = Sha256::default();
    let dumped = dump(&location, None, |bytes| {
        hasher.update(bytes);
        ControlFlow::Continue(())
    });
    let nar_size = dumped.map_err(io::Error::other)?;
    let digest = hasher.finish();
    let hash = StorePathHash::from_bytes(array::from_fn(|index| digest[index]));
    let info = PathInfo {
        // With a content address, Nix would not check the signature.
        ca: None,
        ..PathInfo::new(
            StorePath::new(hash, name).map_err(io::Error::other)?,
            NarHash::from_bytes(digest),
            nar_size,
        )
    };
    Ok(LocalPath::new(info, location))
}

const CONTENTS_LEN_MAX: u64 = 12 << 20;
