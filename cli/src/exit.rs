//! The error type of all commands, with the exit code and the hint for each error.
//! Hints depend on a `ShellContext`, which says whether the node is the machine's service, run by hand, or remote.

use std::io;
use std::path::PathBuf;

use attic_node_core::api::ErrorKind;
use attic_node_core::api::command_hints::{NodeLocation, ShellContext};
use attic_node_core::config::ConfigError;
use attic_node_core::node::{StartError, StopError};
use attic_node_core::sys::file::FileError;
use attic_node_core::sys::service_manager::{is_launchd, start_command};
use attic_store::CacheName;
use rustix::process::geteuid;
use thiserror::Error;
use tokio::task::JoinError;

use crate::client::{ClientError, ConnectFailure, TokenError};
use crate::format::count;
use crate::import::ImportError;
use crate::nix::program::NixRunError;
use crate::nix::{NixError, PATH_INFO};
use crate::push::PushError;
use crate::queue::QueueError;
use crate::shell::quote;

pub(crate) type Result<T, E = CliError> = std::result::Result<T, E>;

/// Why a command did not do all of its work.
#[derive(Debug, Error)]
pub(crate) enum CliError {
    /// Arguments that contradict each other or mean nothing here.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The node refuses a push because no token allows it.
    #[error("{1}")]
    MayNotPush(CacheName, ClientError),
    #[error("only root may ask the service for this")]
    NeedsRoot,
    #[error("the login was not stored")]
    Login(#[source] ClientError),
    #[error("\"{cache}\" is private, and Nix was not given a token for it: {cause}")]
    NoTokenForNix {
        cache: CacheName,
        cause: String,
        hint: String,
    },
    /// This machine's Nix cannot be made to call the build hook of `build-once`.
    #[error("building once cannot be turned on: {0}")]
    BuildOnceUnsupported(String),
    /// The node tells an automatic push to wait, for this reason.
    #[error("builds wait in the queue, because {0}")]
    Postponed(String),
    #[error(transparent)]
    Nix(#[from] NixError),
    #[error("Nix cannot read its settings, so nothing was changed: {0}")]
    NixSettings(NixRunError),
    #[error(transparent)]
    Push(#[from] PushError),
    #[error(transparent)]
    Queue(#[from] QueueError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error("{action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// `command` is printed as the hint.
    #[error("only root may write {}", path.display())]
    OnlyRoot { path: PathBuf, command: String },
    #[error(transparent)]
    DataFile(#[from] FileError),
    #[error("the token in {} is {reason}", origin.display())]
    Token { origin: PathBuf, reason: TokenError },
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Stop(#[from] StopError),
    /// Verification found damage; it has been reported already.
    #[error("{nars} damaged NARs, {records} damaged records")]
    Damaged { nars: u64, records: u64 },
    /// Part of the work was not done; each part has been reported already.
    #[error("{0}")]
    Incomplete(String),
    /// The machine was changed as far as this program can, and its operator must do the rest.
    #[error("{0}")]
    LeftToOperator(String),
    /// Paths were not pushed; each has been named with its reason.
    #[error("{failed} of {} not pushed", count(*total, "path"))]
    NotPushed {
        failed: u64,
        total: u64,
        /// Whether any path is invalid in the local store.
        invalid: bool,
    },
    #[error("not confirmed; nothing was changed")]
    NotConfirmed { was_asked: bool },
    /// A ticket is malformed.
    #[error("{0}")]
    Ticket(String),
    #[error("this node is in cluster \"{0}\", and the ticket is for another one")]
    OtherCluster(String),
    /// No peer goes by this name, or several do.
    #[error("{0}")]
    PeerNotIdentified(String),
    /// The command that `attic-node exec` ran has failed, with this exit code.
    #[error("the command exited with {0}")]
    Command(u8),
    #[error("interrupted")]
    Interrupted,
    /// Unlike other commands, the demo leaves nothing to resume.
    #[error("interrupted")]
    DemoInterrupted,
    #[error("write to standard output")]
    Output(#[source] io::Error),
}

/// A blocking task fails when the runtime stops.
impl From<JoinError> for CliError {
    fn from(_: JoinError) -> Self {
        Self::Interrupted
    }
}

pub(crate) fn fail_with(reasons: impl IntoIterator<Item: Into<String>>) -> Result<()> {
    let reasons: Vec<String> = reasons.into_iter().map(Into::into).collect();
    if reasons.is_empty() {
        Ok(())
    } else {
        Err(CliError::Incomplete(reasons.join("; ")))
    }
}

impl CliError {
    /// Makes the error of a failed `action` on a file, for `map_err`.
    pub(crate) fn file(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File {
            action,
            path: path.into(),
            source,
        }
    }

    /// Adds the cache's name to the error of a push that failed for a missing or insufficient token.
    pub(crate) fn for_push_to(self, cache: &CacheName) -> Self {
        match self {
            Self::Push(PushError::Client(error))
                if error.is(ErrorKind::Unauthorized) || error.is_token_insufficient() =>
            {
                Self::MayNotPush(cache.clone(), error)
            }
            other => other,
        }
    }

    /// Turns a missing token into a missing `sudo`, if the command was for this machine's service.
    pub(crate) fn adapt_to_shell(self, shell: &ShellContext) -> Self {
        match self {
            Self::Client(error)
                if shell.location == NodeLocation::Service && error.is(ErrorKind::Unauthorized) =>
            {
                Self::NeedsRoot
            }
            other => other,
        }
    }

    pub(crate) fn client_error(&self) -> Option<&ClientError> {
        match self {
            Self::Client(error)
            | Self::Push(PushError::Client(error))
            | Self::MayNotPush(_, error) => Some(error),
            _ => None,
        }
    }

    /// Whether the message may span lines because it quotes Nix or a local file, and not a remote node.
    pub(crate) fn quotes_local_lines(&self) -> bool {
        matches!(
            self,
            Self::Nix(_) | Self::NixSettings(_) | Self::Config(_) | Self::Start(_)
        )
    }

    /// A closed pipe, as with `| head`, is no failure. Usage errors yield 2, and an interruption 128 + SIGINT.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            Self::Usage(_) | Self::Config(_) => 2,
            Self::Interrupted | Self::DemoInterrupted => 130,
            Self::Command(code) => *code,
            _ => 1,
        }
    }

    /// What the user can do about the error, if that is known.
    pub(crate) fn hint(&self, shell: &ShellContext) -> Option<String> {
        if let NodeLocation::Login(name) = &shell.location
            && let Some(hint) = self
                .client_error()
                .and_then(|error| login_hint(error, name))
        {
            return Some(hint);
        }
        let hint: &str = match self {
            Self::MayNotPush(cache, _) => &push_right_hint(cache, shell),
            Self::Client(error) | Self::Push(PushError::Client(error)) => {
                &client_hint(error, shell)?
            }
            Self::Login(ClientError::Unreachable(_, ConnectFailure::Certificate, _)) => {
                CERTIFICATE_HINT
            }
            Self::Login(error @ ClientError::Redirected { .. }) => &client_hint(error, shell)?,
            Self::Login(error) if error.is(ErrorKind::Unauthorized) => {
                "the token does not reach the node: a proxy at this address drops the header Authorization"
            }
            Self::Login(error) if error.is(ErrorKind::Misdirected) => {
                "use the node's IP address, or ask its operator to add that name to http.allowed-hosts"
            }
            Self::Login(_) => "check the address and the whole token with the node's operator",
            Self::NeedsRoot => {
                "use sudo; for a cache, a token in ATTIC_NODE_TOKEN or --token-file works too"
            }
            Self::NoTokenForNix { hint, .. } => hint,
            Self::Start(error) => &start_hint(error, shell)?,
            Self::DataFile(error) => &data_file_hint(error, shell)?,
            Self::Nix(NixError::Database(..)) => {
                "make it readable here, or run the build with `attic-node exec`"
            }
            Self::Nix(NixError::Run(_)) => "install Nix, or put it on PATH",
            Self::Nix(NixError::Invalid(_)) | Self::NotPushed { invalid: true, .. } => BUILD_HINT,
            Self::Nix(NixError::Command(PATH_INFO, message))
                if message.contains("is not valid") =>
            {
                BUILD_HINT
            }
            Self::Import(ImportError::Open { has_log: true, .. }) => LOG_HINT,
            Self::Import(ImportError::Database(_)) => SCHEMA_HINT,
            Self::Import(ImportError::File(_, source)) if is_denied(source) => {
                "run as the user that atticd runs as; name the node with --data-dir"
            }
            Self::Damaged { nars: 1.., .. } => "push the paths named above again",
            Self::Token { origin, .. } if origin.ends_with("admin-token") => {
                "restart the node, which replaces a damaged admin token"
            }
            Self::Token { .. } => "put a token there: `attic-node token create` prints one",
            Self::File { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                MANAGED_HINT
            }
            Self::OnlyRoot { command, .. } => command,
            Self::Queue(QueueError::Owner(_, id)) => {
                &format!("run as that user: sudo -u '#{id}' …")
            }
            Self::Queue(QueueError::Io(_, _, source)) => queue_hint(source, shell)?,
            Self::Queue(QueueError::Full(_)) => {
                &format!("push the queue with: {}", shell.command("queue run CACHE"))
            }
            Self::Push(PushError::StoreDir { ours, .. }) => &format!(
                "create a cache for it: {} {}",
                shell.command("cache create NAME --store-dir"),
                quote(ours.as_str())
            ),
            Self::Push(PushError::Chunker(_)) => VERSION_HINT,
            Self::Push(PushError::Quota { .. }) => &quota_hint(shell),
            Self::NotConfirmed { was_asked: false } => {
                "pass --no-confirm when running non-interactively"
            }
            Self::PeerNotIdentified(_) => &peers_hint(shell),
            Self::Ticket(_) => COPY_HINT,
            Self::OtherCluster(_) => LEAVE_HINT,
            Self::Interrupted => "run the same command again; uploaded data is not sent twice",
            _ => return None,
        };
        Some(hint.to_owned())
    }
}

fn client_hint(error: &ClientError, shell: &ShellContext) -> Option<String> {
    let hint: &str = match error {
        ClientError::Unreachable(endpoint, failure, _) => match failure {
            ConnectFailure::Certificate => CERTIFICATE_HINT,
            ConnectFailure::ProxyTunnel => {
                "the proxy in HTTPS_PROXY refused: check its login, or add the host to NO_PROXY"
            }
            _ if !endpoint.is_loopback() => REMOTE_HINT,
            _ => &no_node_hint(shell, "set the service up with `attic-node install`"),
        },
        ClientError::NotRunning(_) => &no_node_hint(
            shell,
            "name the data directory of one that runs with --data-dir",
        ),
        ClientError::NotServing(_) => WAIT_HINT,
        ClientError::Moved { .. } => {
            "run the same command again; http.listen with a port of its own keeps the node there"
        }
        ClientError::PortTaken { .. } => &format!(
            "stop that program, then start the service with `{}`",
            start_command(SERVICE_NAME)
        ),
        ClientError::Redirected { to, .. } => &format!(
            "if the node is at {to}, use that address; otherwise ask its operator for one without a redirect"
        ),
        ClientError::DataFile(error) => return data_file_hint(error, shell),
        ClientError::Refused { .. } => return refusal_hint(error, shell),
        ClientError::BadResponse(..) => VERSION_HINT,
        ClientError::Setup(_)
        | ClientError::Quarantined
        | ClientError::ReferenceDropped
        | ClientError::ConnectionLost(..)
        | ClientError::IdleTimeout { .. } => {
            return None;
        }
    };
    Some(hint.to_owned())
}

fn refusal_hint(error: &ClientError, shell: &ShellContext) -> Option<String> {
    let hint: &str = match error.kind() {
        Some(ErrorKind::NotIssuer) => {
            "with a backup, `attic-node cluster restore FILE` makes this node an administrator"
        }
        Some(ErrorKind::NotAdmitted | ErrorKind::TicketExpired | ErrorKind::TicketUsedUp) => {
            "ask for a new ticket: `sudo attic-node invite`, on an administrator"
        }
        Some(ErrorKind::BadTicket) => COPY_HINT,
        Some(ErrorKind::NobodyReached)
            if is_launchd() && error.to_string().contains("No route to host") =>
        {
            LOCAL_NETWORK_HINT
        }
        Some(ErrorKind::NobodyReached) => REACH_HINT,
        Some(ErrorKind::BucketFailed) => &format!(
            "check [s3] in the configuration, and test the server with: {}",
            shell.command("s3 check")
        ),
        Some(ErrorKind::NoBucket) => BUCKET_HINT,
        Some(ErrorKind::NoCluster) => &format!(
            "make one with: {}; join one with: {}",
            shell.command("cluster init"),
            shell.command("join TICKET")
        ),
        Some(ErrorKind::InCluster) => &format!(
            "see it with: {}; leave it with: {}",
            shell.command("cluster info"),
            shell.command("leave")
        ),
        Some(ErrorKind::HoldsClusterKey) => &format!(
            "hand it over with `attic-node admin add NODE`, or delete it with the membership: {}",
            shell.command("leave --delete-cluster-key")
        ),
        Some(ErrorKind::WouldLosePaths) => {
            "repeat this while a member with room for them is on; --force goes on without them"
        }
        Some(ErrorKind::NoSuchPeer) => &peers_hint(shell),
        Some(ErrorKind::Unauthorized | ErrorKind::WrongToken) => TOKEN_HINT,
        Some(ErrorKind::NoSuchCache) => {
            &format!("see the caches with: {}", shell.command("cache list"))
        }
        Some(ErrorKind::CapReached) => CAP_HINT,
        Some(ErrorKind::QuotaReached) => &quota_hint(shell),
        _ if error.needs_admin() => {
            "run it on the node's machine, without ATTIC_NODE_TOKEN and --token-file, and with sudo for the service"
        }
        _ if error.is_token_insufficient() => {
            "`attic-node token create --help` lists a token's rights; or on the node's machine, leave out ATTIC_NODE_TOKEN and --token-file, and use sudo for the service"
        }
        _ if error.status() == Some(507) => &format!(
            "make room with: {}; if gc has no working space, delete something else on that disk",
            shell.command("gc")
        ),
        _ => return None,
    };
    Some(hint.to_owned())
}

/// The hints for a user of a remote node (`attic-node login`). The usual ones address the node's operator instead.
fn login_hint(error: &ClientError, name: &str) -> Option<String> {
    let renew = format!(
        "ask the node's operator for a token, and run `attic-node login {name} ENDPOINT TOKEN`"
    );
    let list = "`attic-node cache list` lists your caches";
    Some(match error.kind() {
        Some(ErrorKind::Unauthorized | ErrorKind::WrongToken) => renew,
        Some(ErrorKind::NoSuchCache) => list.to_owned(),
        _ if error.needs_admin() => "ask the node's operator to do this".to_owned(),
        _ if error.is_token_insufficient() => format!("{renew}; with a valid one, {list}"),
        _ if error.status() == Some(507) => {
            "remove paths, or ask the node's operator for more room".to_owned()
        }
        _ if matches!(error, ClientError::Unreachable(_, failure, _) if *failure != ConnectFailure::Certificate) => {
            "check your network and proxy, or ask the node's operator whether it runs".to_owned()
        }
        _ => return None,
    })
}

/// `otherwise` is an alternative to suggest for a node that is run by hand.
fn no_node_hint(shell: &ShellContext, otherwise: &str) -> String {
    if shell.location == NodeLocation::Service {
        let start = start_command(SERVICE_NAME);
        return format!("start the service with `{start}`, or set it up with `attic-node install`");
    }
    let hint = format!("start a node with: {}, or {otherwise}", shell.command("up"));
    if shell.options.is_empty() {
        return hint;
    }
    // A node with its own options may have had `--listen` too, and Nix's settings still name that port.
    format!("{hint}; if the node had a --listen, repeat that")
}

fn push_right_hint(cache: &CacheName, shell: &ShellContext) -> String {
    let token = format!(
        "`sudo attic-node token create --sub NAME --validity 1y --push {cache}` prints a token that may; pass it \
         with --token-file or ATTIC_NODE_TOKEN"
    );
    if shell.location == NodeLocation::Service {
        return format!("use sudo, or a token: {token}");
    }
    format!(
        "on the node's machine, {token}. Or use sudo, or name the node's data directory with --data-dir"
    )
}

fn queue_hint(error: &io::Error, shell: &ShellContext) -> Option<&'static str> {
    match error.kind() {
        io::ErrorKind::PermissionDenied if shell.location == NodeLocation::Service => {
            Some("the service pushes this queue by itself; to list or flush it, use sudo")
        }
        io::ErrorKind::PermissionDenied => {
            Some("run as the owner of the queue, or name another with --queue")
        }
        io::ErrorKind::NotFound => Some("set a queue up with `attic-node queue hook FILE`"),
        _ => None,
    }
}

fn peers_hint(shell: &ShellContext) -> String {
    format!("see them with: {}", shell.command("peers"))
}

fn quota_hint(shell: &ShellContext) -> String {
    let command = shell.command("cache configure CACHE --quota SIZE");
    format!("remove paths, or have the quota raised: {command}")
}

fn start_hint(error: &StartError, shell: &ShellContext) -> Option<String> {
    let hint: &str = match error {
        StartError::File(FileError::Io { path, source, .. })
            if path.starts_with("/var/lib") && is_denied(source) =>
        {
            SERVICE_HINT
        }
        StartError::File(FileError::Io { path, source, .. })
            if path.starts_with("/home") && is_denied(source) =>
        {
            "run as the owner of that directory; the service cannot use one below /home"
        }
        StartError::File(FileError::Io { source, .. }) if is_denied(source) => &format!(
            "the node runs as user {0}, who must own the data directory: run `chown -R {0} DIR` on it, or pass another --data-dir",
            geteuid().as_raw()
        ),
        StartError::File(error) => &data_file_hint(error, shell)?,
        StartError::Listen(error) if error.source.kind() == io::ErrorKind::AddrInUse => PORT_HINT,
        StartError::Cluster(error) if error.is_port_taken() => MESH_PORT_HINT,
        _ => return None,
    };
    Some(hint.to_owned())
}

fn data_file_hint(error: &FileError, shell: &ShellContext) -> Option<String> {
    Some(match error {
        FileError::Io { source, .. } if is_denied(source) => {
            "run as the user that runs the node, or pass --data-dir".to_owned()
        }
        FileError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            no_node_hint(shell, "name its data directory with --data-dir")
        }
        FileError::Mode { path, .. } => format!("chmod 600 {}", path.display()),
        FileError::Locked(_) => LOCKED_HINT.to_owned(),
        _ => return None,
    })
}

fn is_denied(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
}

pub(crate) const SERVICE_NAME: &str = "attic-node";
const VERSION_HINT: &str = "use the same version of attic-node on both sides";
const CERTIFICATE_HINT: &str =
    "use the host name of the certificate; name a private certificate authority with --ca-file";
const SERVICE_HINT: &str = "this is the directory of the service, which `sudo attic-node install` starts; \
    for a node of your own, run `attic-node up --config /dev/null --data-dir DIR --listen 127.0.0.1:0`";
const REMOTE_HINT: &str = "check the address, and that the node runs; by default it serves only its own machine: see docs/guides/configuration.md";
const MANAGED_HINT: &str = "this file is made from a configuration: change that; `attic-node use CACHE --print` and --nixos \
                            print the lines for it";
const PORT_HINT: &str = "another program listens there, perhaps another node; stop that, or choose another port with http.listen, \
                         ATTIC_NODE_HTTP_LISTEN or --listen";
const MESH_PORT_HINT: &str = "another program listens there, perhaps another node; choose another port with mesh.listen \
                              or ATTIC_NODE_MESH_LISTEN";
const LOCKED_HINT: &str = "stop that node first, with ^C or SIGTERM; a second one on this machine needs a --data-dir and \
                           a --listen of its own";
const WAIT_HINT: &str =
    "try again in a moment; `attic-node verify` without a node also keeps its data directory busy";
const LOG_HINT: &str = "atticd runs, or was killed: run as its user, or copy the database with the files \
                        beside it that end in -wal and -shm, and import the copy";
const SCHEMA_HINT: &str = "a database of before 2023 must have been opened by a newer atticd once";
const CAP_HINT: &str =
    "raise store.size-cap, or remove pins or paths; pushes under way hold space as well";
const TOKEN_HINT: &str = "on the node's machine, use sudo or name its data directory with --data-dir; \
                          elsewhere, or through a proxy, pass a token with --token-file or ATTIC_NODE_TOKEN";
const REACH_HINT: &str = "check that a node of the cluster is up, and that its port (mesh.listen) or URL (http.public-url) is reachable from here";
const LOCAL_NETWORK_HINT: &str = "if that machine is on, macOS may block the node: allow attic-node in \
    System Settings > Privacy & Security > Local Network";
const BUCKET_HINT: &str =
    "name a bucket in the configuration: see section [s3] of `attic-node config show --defaults`";
const LEAVE_HINT: &str = "to change clusters, run `attic-node leave` while the node runs, \
                          and then this command again";
const COPY_HINT: &str = "copy the whole ticket, it is one long word";
const BUILD_HINT: &str = "build or fetch it first, for example with: nix-store --realise PATH";

#[cfg(test)]
mod tests {
    use reqwest::StatusCode;

    use attic_node_core::api::ErrorBody;

    use super::*;

    #[test]
    fn remote_node_is_not_to_be_started_here() {
        let endpoint = "https://cache.example.org".parse().unwrap();
        let error =
            ClientError::Unreachable(Box::new(endpoint), ConnectFailure::Other, "refused".into());
        assert_eq!(
            client_hint(&error, &ShellContext::new(NodeLocation::RunByUser)).as_deref(),
            Some(REMOTE_HINT)
        );
    }

    /// Regression: a client without permission to change a cache got the token hint, and a revoked
    /// node the ticket hint.
    #[test]
    fn hint_depends_on_error_name_not_status() {
        for (status, name, hint) in [
            (StatusCode::UNAUTHORIZED, "Unauthorized", Some(TOKEN_HINT)),
            (StatusCode::FORBIDDEN, "WrongToken", Some(TOKEN_HINT)),
            (StatusCode::FORBIDDEN, "Forbidden", None),
            (
                StatusCode::FORBIDDEN,
                "NotAdmitted",
                Some("ask for a new ticket: `sudo attic-node invite`, on an administrator"),
            ),
            (StatusCode::FORBIDDEN, "Revoked", None),
        ] {
            let error = CliError::Client(ClientError::Refused {
                status,
                error: ErrorBody {
                    code: status.as_u16(),
                    error: name.to_owned(),
                    message: "no".to_owned(),
                },
                retry_after: None,
            });
            assert_eq!(
                error
                    .hint(&ShellContext::new(NodeLocation::RunByUser))
                    .as_deref(),
                hint,
                "{name}"
            );
        }
    }
}
