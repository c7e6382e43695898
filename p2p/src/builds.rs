//! Lets one member build a derivation while the others wait for the result. Pure.
//!
//! [`claims`] is what a node knows of the builds under way, and [`waiter`] decides for one Nix
//! command. Both are best effort: a duplicate build is harmless, a wait without end is not.

pub mod claims;
pub mod waiter;
