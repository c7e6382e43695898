//! Decides what a reader of a cache gets, and from which source. The HTTP server only renders the result.

pub(crate) mod nar;
pub(crate) mod narinfo;
pub(crate) mod object;
pub(crate) mod upstream_downloads;
