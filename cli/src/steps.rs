//! Multi-step procedures that several commands share, such as joining a cluster or turning on store sharing.

pub(crate) mod build_once;
pub(crate) mod copies; // Waits until pushed paths have copies on other members.
pub(crate) mod joining;
pub(crate) mod private_builds; // Keeps builds for a private cache from becoming public.
pub(crate) mod pushing; // Reports on the automatic pushes of this machine's builds.
pub(crate) mod removal;
pub(crate) mod sharing;
pub(crate) mod watch_builds;
