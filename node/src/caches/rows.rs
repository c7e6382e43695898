//! Iterates over the paths that this node stores for a cache. Rows are read a page at a time, in the order of their
//! hashes, so a large cache takes little memory.

use attic_store::record::PathRow;
use attic_store::{Store, StoreError};

use crate::caches::Cache;

pub(crate) fn for_each_row(
    store: &Store,
    cache: &Cache,
    mut work: impl FnMut(&PathRow) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    for_each_page(store, cache, |page| page.iter().try_for_each(&mut work))
}

pub(crate) fn for_each_page<E: From<StoreError>>(
    store: &Store,
    cache: &Cache,
    mut work: impl FnMut(&[PathRow]) -> Result<(), E>,
) -> Result<(), E> {
    let mut after = None;
    loop {
        let page = store.paths(&cache.name, after, ROWS_PER_PAGE)?;
        let Some(last) = page.last() else {
            return Ok(());
        };
        after = Some(*last.info.path.hash());
        work(&page)?;
    }
}

const ROWS_PER_PAGE: usize = 512;
