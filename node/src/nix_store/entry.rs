//! Nix's record of a valid path, as the unparsed text from its database or daemon. An empty string means no value.

use std::collections::BTreeSet;
use std::{io, mem};

use attic_store::{PathInfo, StoreDir, StorePath, StorePathHash};

use attic_store::nix_store_reader::{PathRegistration, QueryExtent, ValidPath};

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

/// Looks paths up with `find_all`, one level of references at a time.
pub(super) fn find_valid(
    paths: &BTreeSet<StorePath>,
    extent: QueryExtent,
    find_all: impl Fn(&[StorePathHash]) -> io::Result<Vec<FullCatalogEntry>>,
) -> io::Result<Vec<ValidPath>> {
    let mut seen: BTreeSet<StorePathHash> = paths.iter().map(|path| *path.hash()).collect();
    let mut next: Vec<StorePathHash> = seen.iter().copied().collect();
    let mut found = Vec::new();
    while !next.is_empty() {
        for details in find_all(&mem::take(&mut next))? {
            let valid = details.to_valid().ok_or(io::ErrorKind::InvalidData)?;
            if extent == QueryExtent::Closure {
                let references = valid.info.references.iter().map(|path| *path.hash());
                next.extend(references.filter(|hash| seen.insert(*hash)));
            }
            found.push(valid);
        }
    }
    Ok(found)
}

pub(super) fn parse_store_path(full: &str) -> Option<StorePath> {
    StorePath::parse_full(&StoreDir::default(), full).ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use attic_store::NarHash;

    use super::*;

    #[test]
    fn references_are_read_only_for_a_closure() {
        let full = |number: u32| format!("/nix/store/{number:032}-link");
        // Each path of a chain refers to the one with the next lower number.
        let entry = |hash: &StorePathHash| {
            let number: u32 = hash.to_string().parse().unwrap();
            FullCatalogEntry {
                entry: CatalogEntry {
                    path: full(number),
                    built_here: true,
                    signatures: String::new(),
                    content_address: String::new(),
                },
                nar_hash: NarHash::of(b"").to_string(),
                nar_size: 0,
                deriver: String::new(),
                references: number.checked_sub(1).map(full).into_iter().collect(),
                registered_at: 0,
            }
        };
        let top = BTreeSet::from([parse_store_path(&full(9)).unwrap()]);
        for (extent, count) in [(QueryExtent::Paths, 1), (QueryExtent::Closure, 10)] {
            let reads = Cell::new(0);
            let found = find_valid(&top, extent, |hashes| {
                reads.update(|reads| reads + hashes.len());
                Ok(hashes.iter().map(entry).collect())
            });
            assert_eq!((found.unwrap().len(), reads.get()), (count, count));
        }
    }
}
