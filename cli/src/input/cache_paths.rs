//! Checks that a cache has the paths that a command line names.

use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePathHash;

use crate::args::StorePathArg;
use crate::exit::{CliError, Result};

pub(crate) fn check_all_found(
    cache: &CacheName,
    requested: &[StorePathArg],
    is_found: impl Fn(&StorePathHash) -> bool,
) -> Result<()> {
    let absent = requested.iter().filter(|path| !is_found(&path.hash));
    let paths: Vec<_> = absent.map(|path| path.text.clone()).collect();
    if !paths.is_empty() {
        let message = format!("not in cache {cache}: {}", paths.join(", "));
        return Err(CliError::Incomplete(message));
    }
    Ok(())
}
