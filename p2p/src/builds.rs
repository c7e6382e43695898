//! Lets one member of the cluster build a derivation while the others wait and then fetch the result. Does no I/O.
//!
//! Both halves, [`claims`] and [`waiter`], are best effort: a duplicate build is harmless, but an endless wait is not.

pub mod claims;
pub mod waiter;
