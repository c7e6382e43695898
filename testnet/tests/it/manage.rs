//! Commands that inspect and manage a node: everything but `push`.

mod caches;
mod daemon;
mod guests;
mod netrc;
mod settings;
mod tokens;
mod use_cache;
