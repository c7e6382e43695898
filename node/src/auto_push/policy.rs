//! The policy for automatic pushes: decides which paths may leave a machine when no user has named them, so that
//! nothing private or quarantined is published by accident. It also applies to builds that members fetch from a shared
//! Nix store, and to `build-once`.
//!
//! [`gather`] collects the paths' [`attributes`], and [`rules`] decides from them without I/O.

pub mod attributes;
pub mod fetched;
pub mod gather;
pub mod inputs;
pub mod kind;
pub mod local_builds;
mod package;
pub mod packages_only;
pub mod rebuilt;
pub mod rules;
pub mod substituters;
pub mod working_tree;
