//! Exit codes, errors and their hints.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use attic_node_core::S3Error;
use attic_node_core::config::ConfigError;
use attic_node_core::node::{StartError, StopError};
use attic_node_core::sys::data_dir::FileError;
use attic_store::cache_name::CacheName;
use thiserror::Error;

use crate::client::{ClientError, EndpointError, TokenError};
use crate::import::ImportError;
use crate::nix::NixError;
use crate::push::PushError;
use crate::queue::QueueError;
use crate::shell::quote;
use crate::words::count;

/// The process exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Success, or stdout was closed early.
    Ok = 0,
    /// Some work failed and was reported on stderr; the rest was done.
    Failed = 1,
    /// The command line or the configuration is wrong. Nothing was done.
    Usage = 2,
    /// Interrupted by SIGINT or SIGTERM. Running the same command again resumes the work.
    Interrupted = 130,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// Why a command did not do all it was asked.
#[derive(Debug, Error)]
pub enum CliError {
    /// Arguments that contradict each other or mean nothing here.
    #[error("{0}")]
    Usage(String),
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// `--endpoint` is not an address.
    #[error("endpoint {text}")]
    Endpoint {
        /// The given text.
        text: String,
        /// The parse error.
        source: EndpointError,
    },
    /// A request to the node failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A query to the local Nix store failed.
    #[error(transparent)]
    Nix(#[from] NixError),
    /// A push could not begin.
    #[error(transparent)]
    Push(#[from] PushError),
    /// The queue of paths to push cannot be used.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// The import source cannot be read at all.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// A file cannot be read or written.
    #[error("{action} {}", path.display())]
    File {
        /// The failed action: `read`, `write`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Writing the file requires root.
    #[error("only root may write {}", path.display())]
    OnlyRoot {
        /// The file.
        path: PathBuf,
        /// The equivalent command to run as root.
        command: String,
    },
    /// A file of the data directory cannot be used.
    #[error(transparent)]
    DataFile(#[from] FileError),
    /// The admin token file is malformed.
    #[error("admin token in {}", path.display())]
    Token {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: TokenError,
    },
    /// A node cannot start, or its data directory cannot be used without one.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node stopped uncleanly.
    #[error(transparent)]
    Stop(#[from] StopError),
    /// Verification found damage; it has been reported already.
    #[error("{nars} damaged NARs, {records} damaged records")]
    Damaged {
        /// NARs that are not served.
        nars: u64,
        /// Records whose bytes are wrong.
        records: u64,
    },
    /// The paths are not in the cache.
    #[error("not in cache {cache}: {}", paths.join(", "))]
    NotInCache {
        /// The cache.
        cache: CacheName,
        /// The paths as given by the user.
        paths: Vec<String>,
    },
    /// Part of the work was not done; each part has been reported already.
    #[error("{0}")]
    Incomplete(String),
    /// Paths were not pushed; each has been named with its reason.
    #[error("{failed} of {} not pushed", count(*wanted, "path"))]
    NotPushed {
        /// Number of failed paths.
        failed: u64,
        /// Total number of paths to push.
        wanted: u64,
        /// Whether any path is invalid in the local store.
        invalid: bool,
    },
    /// A destructive command was not confirmed.
    #[error("not confirmed; nothing was changed")]
    NotConfirmed,
    /// The ticket is malformed.
    #[error("{0}")]
    Ticket(String),
    /// The node is in a different cluster than the ticket's.
    #[error("this node is in cluster \"{0}\", and the ticket is for another one")]
    OtherCluster(String),
    /// No peer goes by this name, or several do.
    #[error("{}", which_peer(text, meant))]
    WhichPeer {
        /// The given name or id prefix.
        text: String,
        /// Ids of the matching peers.
        meant: Vec<String>,
    },
    /// The peer id prefix is too short.
    #[error(
        "no peer is called {text}; of an id, at least {ID_PREFIX_LEN_MIN} characters are needed"
    )]
    ShortId {
        /// The given prefix.
        text: String,
    },
    /// A signal stopped the work.
    #[error("interrupted")]
    Interrupted,
    /// Standard output cannot be written.
    #[error("write to standard output")]
    Output(#[source] io::Error),
}

impl CliError {
    /// Makes the error of a failed `action` on a file, for `map_err`.
    pub(crate) fn file(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> CliError {
        move |source| CliError::File {
            action,
            path: path.into(),
            source,
        }
    }

    /// The exit code for this error.
    pub fn exit(&self) -> Exit {
        match self {
            CliError::Usage(_) | CliError::Config(_) | CliError::Endpoint { .. } => Exit::Usage,
            CliError::Interrupted => Exit::Interrupted,
            CliError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => Exit::Ok,
            CliError::Client(_)
            | CliError::Nix(_)
            | CliError::Push(_)
            | CliError::Queue(_)
            | CliError::Import(_)
            | CliError::File { .. }
            | CliError::OnlyRoot { .. }
            | CliError::DataFile(_)
            | CliError::Token { .. }
            | CliError::Start(_)
            | CliError::Stop(_)
            | CliError::Damaged { .. }
            | CliError::NotInCache { .. }
            | CliError::Incomplete(_)
            | CliError::NotPushed { .. }
            | CliError::NotConfirmed
            | CliError::WhichPeer { .. }
            | CliError::ShortId { .. }
            | CliError::OtherCluster(_)
            | CliError::Ticket(_)
            | CliError::Output(_) => Exit::Failed,
        }
    }

    /// A suggested remedy, if one is known.
    pub fn hint(&self) -> Option<String> {
        match self {
            CliError::Client(error) | CliError::Push(PushError::Client(error)) => {
                client_hint(error)
            }
            CliError::Nix(error) => nix_hint(error),
            CliError::Import(error) => import_hint(error),
            CliError::Start(error) => start_hint(error),
            CliError::Damaged { nars: 0, .. } => None,
            CliError::Damaged { .. } => Some("push the paths named above again".to_owned()),
            CliError::Token { .. } => Some(TOKEN_HINT.to_owned()),
            CliError::DataFile(error) => data_file_hint(error),
            CliError::File { source, .. } => file_hint(source),
            CliError::OnlyRoot { command, .. } => Some(command.clone()),
            CliError::Queue(error) => queue_hint(error),
            CliError::Push(PushError::StoreDir { ours, .. }) => Some(format!(
                "create a cache for it: attic-node cache create NAME --store-dir {}",
                quote(ours.as_str())
            )),
            CliError::Push(PushError::Chunker { .. }) => {
                Some("use the same version of attic-node on both sides".into())
            }
            CliError::Push(PushError::Quota { .. }) => Some(QUOTA_HINT.to_owned()),
            CliError::NotPushed { invalid, .. } => invalid.then(|| BUILD_HINT.to_owned()),
            CliError::NotConfirmed => Some(CONFIRM_HINT.to_owned()),
            CliError::WhichPeer { .. } | CliError::ShortId { .. } => Some(PEERS_HINT.to_owned()),
            CliError::Ticket(_) => Some(COPY_HINT.to_owned()),
            CliError::OtherCluster(_) => Some(LEAVE_HINT.to_owned()),
            CliError::Interrupted => {
                Some("run the same command again; what was sent is not sent twice".into())
            }
            CliError::Usage(_)
            | CliError::Config(_)
            | CliError::Endpoint { .. }
            | CliError::Stop(_)
            | CliError::NotInCache { .. }
            | CliError::Incomplete(_)
            | CliError::Output(_) => None,
        }
    }
}

fn client_hint(error: &ClientError) -> Option<String> {
    match error {
        ClientError::Unreachable { source, .. } if source.to_string().contains("certificate") => {
            Some(CERTIFICATE_HINT.to_owned())
        }
        ClientError::Unreachable { source, .. } if source.to_string().contains("tunnel") => Some(
            "the proxy in HTTPS_PROXY refused: check its login, or add the host to NO_PROXY"
                .to_owned(),
        ),
        ClientError::Unreachable { .. } => Some(START_HINT.to_owned()),
        ClientError::NotRunning(dir) if dir.starts_with("/var/lib") => {
            Some("start the service with: sudo attic-node install".to_owned())
        }
        ClientError::NotRunning(_) => Some(format!(
            "{START_HINT}, or name the data directory of one that runs with --data-dir"
        )),
        ClientError::NotServing(_) => Some(WAIT_HINT.to_owned()),
        ClientError::Moved { .. } => Some(
            "run the same command again; http.listen with a port of its own keeps the node there"
                .to_owned(),
        ),
        ClientError::DataFile(error) => data_file_hint(error),
        ClientError::Refused { status, error, .. } => match (status.as_u16(), &*error.error) {
            (_, "NotIssuer") => Some("only the node that made the cluster can".to_owned()),
            (_, "NotAdmitted" | "TicketExpired" | "TicketUsedUp") => Some(TICKET_HINT.to_owned()),
            (_, "BadTicket") => Some(COPY_HINT.to_owned()),
            (_, "NobodyReached") => Some(REACH_HINT.to_owned()),
            (_, "NoBucket") => Some(BUCKET_HINT.to_owned()),
            (_, "NoCluster") => Some(CLUSTER_HINT.to_owned()),
            (_, "InCluster") => Some(
                "see it with: attic-node cluster info; leave it with: attic-node leave".to_owned(),
            ),
            (_, "HoldsClusterKey") => Some(
                "delete it with the membership: attic-node leave --delete-cluster-key".to_owned(),
            ),
            (404, _) if error.message == "no such route" => {
                Some("the node is older than this program: upgrade it".to_owned())
            }
            (_, "NoSuchPeer") => Some(PEERS_HINT.to_owned()),
            (_, "Unauthorized" | "WrongToken") => Some(TOKEN_HINT.to_owned()),
            (_, "NoSuchCache") => Some("see the caches with: attic-node cache list".to_owned()),
            (_, "CapReached") => Some(CAP_HINT.to_owned()),
            (_, "QuotaReached") => Some(QUOTA_HINT.to_owned()),
            (507, _) => Some(SPACE_HINT.to_owned()),
            _ => None,
        },
        ClientError::Unintelligible { .. } => {
            Some("use the same version of attic-node on both sides".to_owned())
        }
        ClientError::Setup(_) | ClientError::Broken { .. } | ClientError::Silent { .. } => None,
    }
}

fn which_peer(text: &str, meant: &[String]) -> String {
    match meant {
        [] => format!("no peer is called {text}"),
        meant => format!("{text} could be {}", meant.join(" or ")),
    }
}

fn start_hint(error: &StartError) -> Option<String> {
    match error {
        StartError::File(FileError::Io { path, source, .. })
            if path.starts_with("/var/lib") && source.kind() == io::ErrorKind::PermissionDenied =>
        {
            Some(SERVICE_HINT.to_owned())
        }
        StartError::File(error) => data_file_hint(error),
        StartError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
            Some(PORT_HINT.to_owned())
        }
        StartError::Mesh(error) if error.is_port_taken() => Some(MESH_PORT_HINT.to_owned()),
        StartError::S3(S3Error::File(error)) => data_file_hint(error),
        StartError::Listen { .. }
        | StartError::TokenKey { .. }
        | StartError::Tokens(_)
        | StartError::Tls(_)
        | StartError::S3(_)
        | StartError::Mesh(_)
        | StartError::Identity(_)
        | StartError::Cache(_)
        | StartError::Store(_) => None,
    }
}

fn nix_hint(error: &NixError) -> Option<String> {
    match error {
        NixError::Run(_) => Some("install Nix, or put it on PATH".to_owned()),
        NixError::Invalid(_) => Some(BUILD_HINT.to_owned()),
        NixError::Failed(message) if message.contains("is not valid") => {
            Some(BUILD_HINT.to_owned())
        }
        NixError::Read { .. }
        | NixError::NotInStore { .. }
        | NixError::Failed(_)
        | NixError::Answer(_) => None,
    }
}

fn import_hint(error: &ImportError) -> Option<String> {
    match error {
        ImportError::Open { has_log: true, .. } => Some(LOG_HINT.to_owned()),
        ImportError::Database(_) => Some(SCHEMA_HINT.to_owned()),
        ImportError::File { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
            Some("run as the user that atticd runs as; name the node with --data-dir".to_owned())
        }
        ImportError::File { .. }
        | ImportError::Bucket(_)
        | ImportError::NotSqlite(_)
        | ImportError::Open { .. }
        | ImportError::NoNar
        | ImportError::ChunkMissing { .. }
        | ImportError::Nar { .. }
        | ImportError::Web { .. }
        | ImportError::NarInfo(_)
        | ImportError::Malformed(_) => None,
    }
}

fn data_file_hint(error: &FileError) -> Option<String> {
    match error {
        FileError::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
            Some("run as the user that runs the node, or pass --data-dir".to_owned())
        }
        FileError::Mode { path, .. } => Some(format!("chmod 600 {}", path.display())),
        FileError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => Some(format!(
            "{START_HINT}, or name its data directory with --data-dir"
        )),
        FileError::Locked(_) => Some(LOCKED_HINT.to_owned()),
        FileError::Io { .. } | FileError::Long(_) => None,
    }
}

fn queue_hint(error: &QueueError) -> Option<String> {
    match error {
        QueueError::Owner { owner, .. } => Some(format!("run as that user: sudo -u '#{owner}' …")),
        QueueError::Full(_) => Some(QUEUE_HINT.to_owned()),
        QueueError::Io { .. } | QueueError::Busy(_) => None,
    }
}

fn file_hint(source: &io::Error) -> Option<String> {
    let managed = source.kind() == io::ErrorKind::ReadOnlyFilesystem;
    managed.then(|| MANAGED_HINT.to_owned())
}

/// All ids share their first eight characters; a few more make an accidental match unlikely.
pub(crate) const ID_PREFIX_LEN_MIN: usize = 12;

const CERTIFICATE_HINT: &str =
    "use the host name of the certificate; name a private certificate authority with --ca-file";
const SERVICE_HINT: &str = "this is the directory of the service, which `sudo attic-node install` starts; \
    for a node of your own, create an empty ~/.config/attic-node/config.toml";
const START_HINT: &str = "start a node with: attic-node up";
const MANAGED_HINT: &str = "this file is made from a configuration: change that; `attic-node use CACHE --print` and --nixos \
                            print what belongs there";
const PORT_HINT: &str = "another program listens there, perhaps another node; choose another port with http.listen, \
                         ATTIC_NODE_HTTP_LISTEN or `up --listen`";
const MESH_PORT_HINT: &str = "another program listens there, perhaps another node; choose another port with mesh.listen \
                              or ATTIC_NODE_MESH_LISTEN";
const LOCKED_HINT: &str = "stop that node first, with ^C or SIGTERM; a second one on this machine needs a --data-dir and \
                           ports of its own: http.listen, mesh.listen";
const QUEUE_HINT: &str = "push what is queued with: attic-node queue run CACHE";
const WAIT_HINT: &str =
    "try again in a moment; `attic-node verify` without a node also keeps its data directory busy";
const LOG_HINT: &str = "atticd runs, or was killed: run as its user, or copy the database with the files \
                        beside it that end in -wal and -shm, and import the copy";
const SCHEMA_HINT: &str = "a database of before 2023 must have been opened by a newer atticd once";
const CAP_HINT: &str =
    "raise store.size-cap, or remove pins or paths; pushes under way hold space as well";
const QUOTA_HINT: &str =
    "remove paths, or have the quota raised: attic-node cache configure CACHE --quota SIZE";
const SPACE_HINT: &str = "make room with: attic-node gc; if gc has no working space, delete something else on that \
     disk";
const TOKEN_HINT: &str = "on the node's machine, use sudo or name its data directory with --data-dir; \
                          elsewhere pass a token with --token-file or ATTIC_NODE_TOKEN";
const TICKET_HINT: &str = "ask for a new ticket: attic-node invite, on a node of the cluster";
const REACH_HINT: &str =
    "check that a node of the cluster is up and its mesh port reachable from here";
const BUCKET_HINT: &str =
    "name a bucket in the configuration: attic-node config show --defaults, section [s3]";
const CLUSTER_HINT: &str =
    "make one with: attic-node cluster init; join one with: attic-node join TICKET";
const LEAVE_HINT: &str =
    "start the node with `attic-node up`, and while it runs: attic-node leave; then join again";
const COPY_HINT: &str = "copy the whole ticket, it is one long word";
const CONFIRM_HINT: &str = "pass --no-confirm when running non-interactively";
const PEERS_HINT: &str = "see them with: attic-node peers";
const BUILD_HINT: &str = "build or fetch it first, for example with: nix-store --realise PATH";

#[cfg(test)]
mod tests {
    use attic_node_core::api::ErrorBody;
    use reqwest::StatusCode;

    use super::*;

    /// Regression: a client without permission to change a cache got the token hint, and a revoked
    /// node the ticket hint.
    #[test]
    fn hint_depends_on_error_name_not_status() {
        for (status, name, hint) in [
            (StatusCode::UNAUTHORIZED, "Unauthorized", Some(TOKEN_HINT)),
            (StatusCode::FORBIDDEN, "WrongToken", Some(TOKEN_HINT)),
            (StatusCode::FORBIDDEN, "Forbidden", None),
            (StatusCode::FORBIDDEN, "NotAdmitted", Some(TICKET_HINT)),
            (StatusCode::FORBIDDEN, "Revoked", None),
        ] {
            let error = CliError::Client(ClientError::Refused {
                what: "PATCH caches/main".to_owned(),
                status,
                error: ErrorBody {
                    code: status.as_u16(),
                    error: name.to_owned(),
                    message: "no".to_owned(),
                },
                retry_after: None,
            });
            assert_eq!(error.hint().as_deref(), hint, "{name}");
        }
    }
}
