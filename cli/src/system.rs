//! The machine around the node: its service manager, its Nix daemon, and the daemon's nix.conf.

pub(crate) mod changes;
pub(crate) mod conf;
pub(crate) mod daemon;
pub(crate) mod manager;
pub(crate) mod offline;
pub(crate) mod service;
pub(crate) mod substituters;
