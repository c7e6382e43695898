//! Finds out whether a push would reach the other members now. If not, automatic pushes wait in their queue.

use crate::caches::Cache;
use crate::service::Services;
use crate::service::state::ticket_file::awaits_ticket;

/// The reason why a push to a cache would not reach the other members now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hindrance {
    /// The join is not complete. The cache may yield its name to the cluster's, and its paths would then stay local.
    NotJoined,
    /// This member gets no signing key, and no member that has the key is connected.
    NoSigner,
}

impl Hindrance {
    /// Returns `None` if nothing blocks a push to `cache`. Blocks on the disk.
    pub(crate) fn of(services: &Services, cache: &Cache) -> Option<Hindrance> {
        match (services.cluster.get(), cache.settings.shared_as) {
            (None, _) => awaits_ticket(&services.local).then_some(Hindrance::NotJoined),
            (Some(cluster), None) => cluster.is_joining().then_some(Hindrance::NotJoined),
            (Some(cluster), Some(id)) => {
                let context = &cluster.context;
                (context.is_keyless_writer(id) && !context.has_signer(id))
                    .then_some(Hindrance::NoSigner)
            }
        }
    }

    pub(crate) fn cause(self) -> &'static str {
        match self {
            Hindrance::NotJoined => "the node has not joined the cluster of its ticket yet",
            Hindrance::NoSigner => "no member with the signing key is connected",
        }
    }

    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Hindrance::NotJoined => "They are pushed once it has joined.",
            Hindrance::NoSigner => {
                "This member has --no-key. They are pushed once a signer is back."
            }
        }
    }
}
