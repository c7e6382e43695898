//! Finds optional test tools, which may be missing on a machine.
//!
//! A test that needs one says so in its name or in that of its module, as `with_garage` does.
//! `testnet/scripts/test.sh` skips such tests where the tool is missing. If one is run anyway, the
//! functions here panic with a hint, so it never passes without having run.

use std::path::PathBuf;
use std::{env, fs};

use crate::program::user_cache;

/// attic's own client: `ATTIC_NODE_TEST_ATTIC`, or `attic` in `PATH`.
#[track_caller]
pub fn attic_client() -> PathBuf {
    let named = env::var_os("ATTIC_NODE_TEST_ATTIC").map(PathBuf::from);
    let found = named.or_else(|| in_search_path("attic"));
    found.expect(
        "attic's client is missing\nhint: put `attic` into PATH, or set ATTIC_NODE_TEST_ATTIC",
    )
}

/// The directory `lib` of the nixpkgs in `ATTIC_NODE_TEST_NIXPKGS`.
#[track_caller]
pub fn nixpkgs_lib() -> PathBuf {
    let nixpkgs = env::var_os("ATTIC_NODE_TEST_NIXPKGS").map(PathBuf::from);
    let lib = nixpkgs
        .map(|dir| dir.join("lib"))
        .filter(|lib| lib.is_dir());
    lib.expect(
        "nixpkgs' library is missing\nhint: set ATTIC_NODE_TEST_NIXPKGS to a copy of nixpkgs",
    )
}

/// Whether [`Garage`](crate::garage::GarageServer) can be started.
pub fn has_garage() -> bool {
    user_cache().join(GARAGE).is_file()
}

/// The program of the S3 server Garage.
#[track_caller]
pub fn garage() -> PathBuf {
    s3_server(GARAGE)
}

#[track_caller]
pub(crate) fn moto() -> PathBuf {
    s3_server("attic-node-moto/bin/moto_server")
}

#[track_caller]
pub(crate) fn chromedriver() -> PathBuf {
    let found = in_search_path("chromedriver");
    found.expect("chromedriver is missing\nhint: `testnet/scripts/prepare.sh long` installs it")
}

/// A Nix that is newer than the machine's.
#[derive(Debug)]
pub struct NewerNixInstallation {
    /// Its version, which is also the name of its directory.
    pub version: String,
    /// The directory of its programs.
    pub bin: PathBuf,
}

/// The versions that `testnet/scripts/newer-nix.sh` installed, at least one, sorted by name.
#[track_caller]
pub fn newer_nix() -> Vec<NewerNixInstallation> {
    let dir = user_cache().join("attic-node-nix");
    let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
    let mut found: Vec<NewerNixInstallation> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(|first: char| first.is_ascii_digit()))
        .map(|version| NewerNixInstallation {
            bin: dir.join(&version).join("bin"),
            version,
        })
        .filter(|nix| nix.bin.join("nix").is_file())
        .collect();
    let hint = "hint: testnet/scripts/newer-nix.sh installs it";
    assert!(!found.is_empty(), "no newer Nix in {dir:?}\n{hint}");
    found.sort_by(|a, b| a.version.cmp(&b.version));
    found
}

/// The program `nix-store` of the last of [`newer_nix`].
#[track_caller]
pub fn newest_nix_store() -> String {
    let newest = newer_nix().pop().expect("at least one");
    newest.bin.join("nix-store").display().to_string()
}

#[track_caller]
fn s3_server(path_in_cache: &str) -> PathBuf {
    let program = user_cache().join(path_in_cache);
    let hint = "hint: testnet/scripts/garage.sh installs it";
    assert!(program.is_file(), "{program:?} is missing\n{hint}");
    program
}

fn in_search_path(program: &str) -> Option<PathBuf> {
    let dirs = env::var_os("PATH")?;
    let mut files = env::split_paths(&dirs).map(|dir| dir.join(program));
    files.find(|file| file.is_file())
}

const GARAGE: &str = "attic-node-garage/bin/garage";
