//! The policy for automatic pushes: decides which paths may leave a machine when no user has named them, so that
//! nothing private or *quarantined* (removed as bad) is published by accident. It also applies to builds that members
//! fetch from a shared Nix store, and to `build-once`, in which cluster members wait for each other's builds.
//!
//! | module | job |
//! |---|---|
//! | [`rules`] | decides from the paths' [`attributes`], without I/O |
//! | [`gather`] | gathers those attributes, for the command line and for the node |
//! | [`inputs`] | finds the paths that builds were made with |
//! | [`kind`] | distinguishes packages from shells, sources and other builds |
//! | `package` | decides whether a derivation builds from source code |
//! | [`rebuilt`] | distinguishes a new build from quarantined contents |
//! | [`local_builds`] | runs the policy inside the node, for builds of its own machine |

pub mod attributes;
pub mod gather;
pub mod inputs;
pub mod kind;
pub mod local_builds;
mod package;
pub mod packages_only;
pub mod rebuilt;
pub mod rules;
