//! Decides which paths leave a machine when nobody has named them: in an unattended push, as shared
//! builds, and for building once.
//!
//! | module | job |
//! |---|---|
//! | [`rules`] | decides from the [`facts`]; pure |
//! | [`gather`] | gathers the facts, for the command line and for the node |
//! | [`inputs`] | finds the paths that builds were made with |
//! | [`kind`] | tells packages from shells, sources and other builds |
//! | `package` | decides whether a derivation builds from source code |
//! | [`rebuilt`] | tells a new build from quarantined contents |
//! | [`local_builds`] | gives the gatherer the node's answers, for builds of its own machine |

pub mod facts;
pub mod gather;
pub mod inputs;
pub mod kind;
pub mod local_builds;
mod package;
pub mod rebuilt;
pub mod rules;
