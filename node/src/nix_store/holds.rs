//! Decides which paths leave a machine when nobody has named them: in an unattended push, as shared
//! builds, and for building once.

pub mod facts;
pub mod inputs;
pub(super) mod local_builds;
pub mod rebuilt;
pub mod rules;
