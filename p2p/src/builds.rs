//! Lets one member of the cluster build a derivation while the others wait and then fetch the result. Does no I/O.
//!
//! [`claims`] tracks which member is building what, and [`waiter`] decides whether a Nix command builds or waits. Both
//! are best effort: a duplicate build is harmless, but an endless wait is not.

pub mod claims;
pub mod waiter;
