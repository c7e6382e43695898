//! Admits nodes, and keeps this member's certificate and its keys of private caches.

pub(crate) mod clones;
pub(crate) mod join;
pub(crate) mod members;
pub(crate) mod reader_keys;
mod responder;
