//! Which HTTP statuses are worth another attempt, for the node and the command line alike.

/// Whether a request that is safe to repeat may succeed after this status.
///
/// **Source**: `filetransfer.cc` of Nix. Unlike there, 507 is final: a full disk stays full.
pub fn is_transient(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..) && !matches!(status, 501 | 505 | 507 | 511)
}
