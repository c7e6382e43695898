//! Iterates over the store's rows for a cache, one row for each path, reading a page at a time.

use attic_store::StoreError;
use attic_store::record::PathRow;

use crate::caches::Cache;
use crate::local::LocalNode;

/// Runs `work` for every row of a cache.
pub(crate) fn for_each_row(
    local: &LocalNode,
    cache: &Cache,
    mut work: impl FnMut(&PathRow) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    for_each_page(local, cache, |page| page.iter().try_for_each(&mut work))
}

/// Runs `work` for each page of a cache's rows.
pub(crate) fn for_each_page<E: From<StoreError>>(
    local: &LocalNode,
    cache: &Cache,
    mut work: impl FnMut(&[PathRow]) -> Result<(), E>,
) -> Result<(), E> {
    let mut after = None;
    loop {
        let page = local.store.paths(&cache.name, after, PAGE)?;
        let Some(last) = page.last() else {
            return Ok(());
        };
        after = Some(*last.info.path.hash());
        work(&page)?;
    }
}

/// Rows read at a time.
const PAGE: usize = 512;
