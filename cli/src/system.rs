//! The machine around the node: its service manager, its Nix daemon, and the daemon's nix.conf.

pub(crate) mod build_hook;
pub(crate) mod changes;
pub(crate) mod conf;
pub(crate) mod daemon;
pub(crate) mod hook;
pub(crate) mod narinfo_cache;
pub(crate) mod new_caches;
pub(crate) mod offline;
pub(crate) mod proxy;
pub(crate) mod push_service;
pub(crate) mod service;
pub(crate) mod service_manager;
pub(crate) mod substituters;
pub(crate) mod token;
pub(crate) mod watchdog;
