//! Signs paths again when a cache gets a new key, and retires the old one.

pub(crate) mod fetch_all;
pub(crate) mod notes;
pub(crate) mod resign;
pub(crate) mod retire;
