//! Multi-step procedures that several commands share, such as joining a cluster or turning on store sharing.

pub(crate) mod build_once; // Installs the hook with which Nix waits for other members' builds.
pub(crate) mod copies; // Waits until pushed paths have copies on other members.
pub(crate) mod joining; // Joins a cluster, and reports the progress.
pub(crate) mod private_builds; // Warns if builds for a private cache may become public.
pub(crate) mod private_keys; // Records the keys of the private caches that Nix uses.
pub(crate) mod pushing; // Reports on the automatic pushes of this machine's builds.
pub(crate) mod sharing; // Lets other members fetch from this machine's Nix store.
