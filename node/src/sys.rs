//! Small building blocks that know nothing about the node.

pub(crate) mod access_key;
pub(crate) mod batcher;
pub mod clock;
pub mod decode;
pub(crate) mod encode;
pub(crate) mod expiring_map;
pub mod file;
pub(crate) mod http_client;
pub mod http_status;
pub(crate) mod interfaces;
pub mod log;
pub mod netrc;
pub(crate) mod pipe;
pub(crate) mod random;
pub mod redact;
pub mod service_manager;
pub mod sqlite;
pub mod stamp;
pub(crate) mod task;
pub mod text;
pub mod tls;
pub mod web;
pub(crate) mod websocket;
pub(crate) mod work_queue;
pub(crate) mod worker;
