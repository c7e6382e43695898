//! Nix's record of a valid path, as the unparsed text from its database or daemon. An empty string means no value.

use std::collections::BTreeSet;
use std::{io, mem};

use attic_store::{PathInfo, StoreDir, StorePath, StorePathHash};

use attic_store::nix_store_reader::{PathRegistration, ValidPath};

/// The fields that decide whether a path is offered to other members. A scan of the entire store reads only these.
#[derive(Clone, Debug, Default)]
pub(super) struct CatalogEntry {
    pub(super) path: String,
    /// Whether this machine's Nix has built the path. Nix calls this `ultimate`.
    pub(super) built_here: bool,
    /// The signatures, separated by spaces.
    pub(super) signatures: String,
    pub(super) content_address: String,
}

impl CatalogEntry {
    pub(super) fn key_names(&self) -> Vec<&str> {
        let signatures = self.signatures.split(' ');
        let names = signatures.filter_map(|text| Some(text.split_once(':')?.0));
        names.collect()
    }

    pub(super) fn owned_key_names(&self) -> Vec<String> {
        self.key_names().into_iter().map(str::to_owned).collect()
    }
}

/// All fields of a narinfo.
#[derive(Clone)]
pub(super) struct FullCatalogEntry {
    pub(super) entry: CatalogEntry,
    pub(super) nar_hash: String,
    pub(super) nar_size: u64,
    pub(super) deriver: String,
    pub(super) references: Vec<String>,
    /// In seconds since 1970.
    pub(super) registered_at: u64,
}

impl FullCatalogEntry {
    pub(super) fn to_valid(&self) -> Option<ValidPath> {
        Some(ValidPath {
            info: self.parse()?,
            registration: PathRegistration {
                is_ultimate: self.entry.built_here,
                at: Some(self.registered_at),
            },
        })
    }

    pub(super) fn parse(&self) -> Option<PathInfo> {
        let signatures = self.entry.signatures.split(' ');
        let references = self.references.iter().map(|path| parse_store_path(path));
        Some(PathInfo {
            path: parse_store_path(&self.entry.path)?,
            nar_hash: self.nar_hash.parse().ok()?,
            nar_size: self.nar_size,
            references: references.collect::<Option<_>>()?,
            deriver: parse_store_path(&self.deriver),
            ca: self.entry.content_address.parse().ok(),
            signatures: signatures.filter_map(|text| text.parse().ok()).collect(),
            other_lines: Default::default(),
        })
    }
}

/// The valid paths among these, and all that they refer to.
pub(super) fn closure(
    paths: &BTreeSet<StorePath>,
    find_all: impl Fn(&[StorePathHash]) -> io::Result<Vec<FullCatalogEntry>>,
) -> io::Result<Vec<ValidPath>> {
    let mut seen: BTreeSet<StorePathHash> = paths.iter().map(|path| *path.hash()).collect();
    let mut next: Vec<StorePathHash> = seen.iter().copied().collect();
    let mut closure = Vec::new();
    while !next.is_empty() {
        for details in find_all(&mem::take(&mut next))? {
            let valid = details.to_valid().ok_or(io::ErrorKind::InvalidData)?;
            let references = valid.info.references.iter().map(|path| *path.hash());
            next.extend(references.filter(|hash| seen.insert(*hash)));
            closure.push(valid);
        }
    }
    Ok(closure)
}

pub(super) fn parse_store_path(full: &str) -> Option<StorePath> {
    StorePath::parse_full(&StoreDir::default(), full).ok()
}
