//! Small building blocks that know nothing about the node.
//!
//! - Files: `file` reads and replaces them, `stamp` notices changes, `text` decodes them, and `sqlite` opens databases.
//! - Secrets: `access_key` reads S3 keys, `netrc` reads logins, `random` makes secrets, and `redact` hides passwords.
//! - HTTP: `http_client` downloads, `web` adds retries by `http_status`, `tls` checks certificates, `pipe` hands a body
//!   to a blocking thread, and `decode` and `encode` convert its compression.
//! - Background work: `task` spawns it, `worker` repeats it, `work_queue` and `clock` time it, and `log` words errors.
//! - Others: `interfaces` ranks IP addresses, `service_manager` detects systemd, and `expiring_map` caches values.

pub(crate) mod access_key;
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
pub(crate) mod work_queue;
pub(crate) mod worker;
