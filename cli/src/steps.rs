//! Multi-step procedures that several commands share, such as joining a cluster or turning on store sharing.

pub(crate) mod build_once;
pub(crate) mod copies;
pub(crate) mod joining;
pub(crate) mod private_builds;
pub(crate) mod pushing;
pub(crate) mod sharing;
