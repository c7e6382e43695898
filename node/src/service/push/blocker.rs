//! Finds out whether a push would reach the other members now. If not, automatic pushes wait in their queue.

use crate::caches::Cache;
use crate::service::Services;
use crate::service::cluster::ticket_file::has_unused_ticket;

/// The reason why a push to a cache would not reach the other members now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushBlocker {
    /// The node is joining a cluster, or has an unused ticket for one. That cluster may have a cache of this name, and
    /// paths that were pushed now would stay in the local one.
    NotJoined,
    /// This member gets no signing key (`--no-key`), and no member that has the key is connected.
    NoSigner,
}

impl PushBlocker {
    /// Returns `None` if nothing blocks a push to `cache`. Blocks on the disk.
    pub(crate) fn find(services: &Services, cache: &Cache) -> Option<Self> {
        match (services.cluster.get(), cache.settings.shared_as) {
            (None, _) => has_unused_ticket(&services.local).then_some(Self::NotJoined),
            (Some(cluster), None) => cluster.is_joining().then_some(Self::NotJoined),
            (Some(cluster), Some(id)) => {
                let context = &cluster.context;
                (context.is_keyless_writer(id) && !context.has_signer(id)).then_some(Self::NoSigner)
            }
        }
    }

    pub(crate) fn cause(self) -> &'static str {
        match self {
            Self::NotJoined => "the node has not joined the cluster of its ticket yet",
            Self::NoSigner => "no member with the signing key is connected",
        }
    }

    pub(crate) fn hint(self) -> &'static str {
        match self {
            Self::NotJoined => "They are pushed once it has joined.",
            Self::NoSigner => "This member has --no-key. They are pushed once a signer is back.",
        }
    }
}
