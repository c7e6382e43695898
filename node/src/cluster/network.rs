//! Tracks the connected members with their names and addresses, and defines and sends the requests between them.

pub(crate) mod addresses;
pub(crate) mod call;
pub(crate) mod context;
pub(crate) mod member_list;
pub(crate) mod names;
pub(crate) mod nix_store_query;
pub(crate) mod path_version;
pub(crate) mod peer_exchange;
pub(crate) mod port;
pub(crate) mod query;
pub(crate) mod request;
