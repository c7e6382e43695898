//! Converts the errors of the lower layers into a [`Failure`], which has the status and message for the client.

use attic_p2p::ids::NodeId;
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::membership::ticket::TicketError;
use attic_store::StoreError;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::auth::token_store::TokenStoreError;
use crate::caches::CacheError;
use crate::caches::publish_error::PublishError;
use crate::cluster::files::ClusterFileError;
use crate::cluster::log_writer::CommitError;
use crate::cluster::membership::members::MemberAdminError;
use crate::cluster::replica::change_error::LogChangeError;
use crate::service::cluster::Cluster;

pub(crate) fn require_admin(cluster: &Cluster) -> Result<ClusterKey, Failure> {
    let key = cluster.context.members.admin_key();
    key.map_err(|error| add_admin_hint(cluster, error.into()))
}

impl From<CacheError> for Failure {
    fn from(error: CacheError) -> Self {
        match error {
            CacheError::Absent(_) => Self::new(ErrorKind::NoSuchCache, error),
            CacheError::Exists(_)
            | CacheError::SameFiles { .. }
            | CacheError::NotEmpty(_)
            | CacheError::EndedKey { .. } => Self::new(ErrorKind::Conflict, error),
            CacheError::Key(_)
            | CacheError::TooManyKeys(_)
            | CacheError::TooLong(_)
            | CacheError::StoreDir(_)
            | CacheError::Reserved(_) => Self::bad_request(error),
            CacheError::Store(error) => error.into(),
            CacheError::Settings { .. }
            | CacheError::KeyFile { .. }
            | CacheError::StrayFile(_)
            | CacheError::File(_) => Self::internal(error),
        }
    }
}

impl From<LogChangeError> for Failure {
    fn from(error: LogChangeError) -> Self {
        match error {
            LogChangeError::NotOwner | LogChangeError::Orphaned => {
                Self::new(ErrorKind::Forbidden, error)
            }
            LogChangeError::NotInLog | LogChangeError::NoKey => Self::new(ErrorKind::Busy, error),
            LogChangeError::Commit(error) => error.into(),
            LogChangeError::Cache(error) => error.into(),
            LogChangeError::Store(error) => error.into(),
            LogChangeError::Outbox(_)
            | LogChangeError::File(_)
            | LogChangeError::Keys(_)
            | LogChangeError::Log(_) => Self::internal(error),
        }
    }
}

impl From<CommitError> for Failure {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Stopped => Self::new(ErrorKind::Busy, error),
            // `Busy` would make clients retry, and wait for the commit to this node's log again.
            CommitError::Refused | CommitError::TimedOut => Self::new(ErrorKind::Conflict, error),
        }
    }
}

impl From<MemberAdminError> for Failure {
    fn from(error: MemberAdminError) -> Self {
        match &error {
            MemberAdminError::NotAnIssuer => Self::new(ErrorKind::NotIssuer, error),
            MemberAdminError::Invite(_)
            | MemberAdminError::Ticket(_)
            | MemberAdminError::OtherKey => Self::bad_request(error),
            MemberAdminError::File(_) => Self::internal(error),
        }
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        match &error {
            PublishError::Store(cause) | PublishError::Commit(cause) => match **cause {
                StoreError::NoSpace { cap, .. } => Self::no_space(cap, error),
                StoreError::ReferenceEvicted { .. } => Self::reference_evicted(cause),
                _ => Self::internal(error),
            },
            PublishError::ContentsDiffer
            | PublishError::Quarantined { .. }
            | PublishError::ReferenceDropped(_) => Self::new(ErrorKind::Conflict, error),
            PublishError::Quota(..) => Self::new(ErrorKind::QuotaReached, error),
            PublishError::NoKey(_) | PublishError::NotSigned(_) | PublishError::Excluded(_) => {
                Self::new(ErrorKind::Forbidden, error)
            }
            PublishError::SignerUnavailable(_) => Self::new(ErrorKind::Busy, error),
            PublishError::Outbox(_)
            | PublishError::PrivateHistory(_)
            | PublishError::Pushers(_) => Self::internal(error),
            PublishError::CacheGone => Self::new(ErrorKind::NoSuchCache, error),
            PublishError::NarAbsent
            | PublishError::Mismatch(_)
            | PublishError::BadSignature(_)
            | PublishError::Unsigned(_)
            | PublishError::TooManySignatures(_)
            | PublishError::Duplicate => Self::bad_request(error),
        }
    }
}

impl From<TokenStoreError> for Failure {
    fn from(error: TokenStoreError) -> Self {
        match error {
            TokenStoreError::Full(_) => Self::new(ErrorKind::Conflict, error),
            TokenStoreError::File(_) | TokenStoreError::Damaged { .. } => Self::internal(error),
        }
    }
}

impl From<ClusterFileError> for Failure {
    fn from(error: ClusterFileError) -> Self {
        Self::internal(error)
    }
}

pub(crate) fn no_such_cache() -> Failure {
    Failure::new(ErrorKind::NoSuchCache, "no such cache")
}

pub(super) fn ticket_failure(error: TicketError) -> Failure {
    match error {
        TicketError::Expired { .. } => Failure::new(ErrorKind::TicketExpired, error),
        _ => Failure::new(ErrorKind::BadTicket, error),
    }
}

/// Appends the names of the administrators, on which a refused command would work.
pub(crate) fn add_admin_hint(cluster: &Cluster, mut failure: Failure) -> Failure {
    let describe = |node: &NodeId| {
        let is_connected = cluster.context.is_connected(node);
        let away = if is_connected { "" } else { " (away)" };
        (*node != cluster.context.me).then(|| format!("{}{away}", cluster.member.name_of(*node)))
    };
    let view = &cluster.context.view;
    let admins: Vec<_> = view.admins().iter().filter_map(describe).collect();
    let machines = if admins.is_empty() {
        "the node that made the cluster".to_owned()
    } else {
        admins.join(" or ")
    };
    failure.message = format!("{}: run it on {machines}", failure.message);
    failure
}
