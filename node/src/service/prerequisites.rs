//! Checks what the configuration names outside the data directory: addresses, certificates and secrets.
//!
//! If one of these is unavailable, the node runs without the part that needs it, and starts that part later. So these
//! checks only report problems. They need no running node, and block on the disk.

use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::api::inspect::Problem;
use crate::api::inspect::Severity::Warning;
use crate::auth::key_files::read_key_file;
use crate::config::{Config, TlsConfig, UnixSocketSetting, UpstreamConfig};
use crate::sys::access_key;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;
use crate::sys::tls::X509Certificate;
use crate::sys::tls::server::read_certified_key;

/// Something that the configuration names, and that does not work now.
pub struct UnmetPrerequisite {
    /// The key of the configuration.
    pub key: &'static str,
    /// The cause, with a hint.
    pub problem: Problem,
}

/// Runs all checks except that of the access key for the S3 bucket, which the bucket's own status covers.
pub fn unmet_prerequisites(config: &Config) -> Vec<UnmetPrerequisite> {
    let http = &config.http;
    let mut all = Vec::new();
    let listeners = [
        ("http.listen", Some(http.listen)),
        ("http.tls-listen", http.tls.as_ref().map(|tls| tls.listen)),
        ("mesh.listen", config.cluster.listen),
    ];
    for (key, address) in listeners {
        if let Some(address) = address.filter(|address| is_absent_address(address.ip())) {
            all.push((key, absent_address_problem(key, &address.ip().to_string())));
        }
    }
    if let UnixSocketSetting::At(socket) = &http.unix_socket
        && let Some(folder) = socket.parent().filter(|folder| folder.is_absolute())
        && folder.try_exists().is_ok_and(|exists| !exists)
    {
        let title = "The folder of `http.unix-socket` does not exist";
        let hint = "Create it, and the node opens the socket. Or correct the setting, and restart the node.";
        let problem = Warning.of(title, folder.display().to_string(), hint);
        all.push(("http.unix-socket", problem));
    }
    let certificate = http.tls.as_ref().and_then(|tls| check_tls(config, tls));
    all.extend(certificate.map(|problem| ("http.tls-certificate", problem)));
    for file in &config.auth.token_keys {
        all.extend(check_token_key(config, file).map(|problem| ("auth.token-keys", problem)));
    }
    for upstream in &config.upstreams {
        all.extend(check_upstream_secret(config, upstream).map(|problem| ("upstream", problem)));
    }
    let unmet = |(key, problem)| UnmetPrerequisite { key, problem };
    all.into_iter().map(unmet).collect()
}

/// Why the node cannot read the files of the bucket's access key.
pub fn bucket_key_fault(config: &Config) -> Option<String> {
    let (id, secret) = config.s3.as_ref()?.key_files.as_ref()?;
    let read = access_key::read_files(id, secret).map_err(|error| chain(&error));
    fault_for_node(config, &[id, secret], read.err())
}

/// Whether no interface of this machine has the address.
pub fn is_absent_address(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

fn absent_address_problem(key: &str, address: &str) -> Problem {
    Warning.of(
        format!("This machine lacks the address in `{key}`"),
        address,
        "Connect that network, such as a VPN, and the node listens there. Or correct the setting, and restart the node.",
    )
}

fn check_tls(config: &Config, tls: &TlsConfig) -> Option<Problem> {
    let read = read_certified_key(&tls.certificate, &tls.key);
    let fault = read.as_ref().err().map(|error| chain(error));
    if let Some(cause) = fault_for_node(config, &[&tls.certificate, &tls.key], fault) {
        return Some(Warning.of(
            "The certificate for https cannot be read",
            cause,
            "Correct the two files, and let the node read them, as with `sudo chgrp attic-node FILE` and `sudo chmod 640 FILE`. Until then, https uses the last certificate that the node has read since its start, or fails.",
        ));
    }
    let expires_at = X509Certificate::parse(read.ok()?.cert.first()?)?
        .not_after
        .as_secs();
    let title = match expires_at.checked_sub(unix_now()) {
        None => "The certificate for https has expired",
        Some(..EXPIRY_WARNING_SECONDS) => "The certificate for https expires within a week",
        Some(_) => return None,
    };
    let file = tls.certificate.display().to_string();
    Some(Warning.of(title, file, "Renew it. The node needs no restart."))
}

fn check_token_key(config: &Config, file: &Path) -> Option<Problem> {
    let fault = read_key_file(&config.auth, file).err();
    Some(Warning.of(
        "A key in `auth.token-keys` cannot be read",
        fault_for_node(config, &[file], fault)?,
        "Put the key there, and let the node's user read it. Its tokens are refused until the node has read it.",
    ))
}

fn check_upstream_secret(config: &Config, upstream: &UpstreamConfig) -> Option<Problem> {
    let (_, login) = upstream.root_and_login();
    let login = login?;
    let cause = fault_for_node(config, &login.files(), login.check().err())?;
    Some(Warning.of(
        "The secret of an upstream cache cannot be read",
        format!("{}: {cause}", upstream.url),
        "Put it there, owned by the node's user and with mode 600. Until then, that upstream is not asked.",
    ))
}

/// Turns this process's `fault` in reading `files` into the one that the node would have. The node
/// runs as the Unix owner of its data directory, and `config check` may run as another user.
fn fault_for_node(config: &Config, files: &[&Path], fault: Option<String>) -> Option<String> {
    let user = rustix::process::geteuid().as_raw();
    let node_user = config.data_dir.metadata().map_or(user, |dir| dir.uid());
    if user == node_user {
        return fault;
    }
    let is_denied = |file: &&Path| {
        File::open(file).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    // A fault other than a denied permission would hit the node too. Otherwise the modes decide.
    if fault.is_some() && !files.iter().any(is_denied) {
        return fault;
    }
    let node_group = config.data_dir.metadata().ok()?.gid();
    // The node may be in further groups, so only root's group is taken to exclude it.
    let is_closed = |path: &Path, right: u32| {
        path.metadata().is_ok_and(|found| {
            let is_in_group = found.gid() == node_group || found.gid() != 0;
            let granted = if is_in_group {
                right | (right << 3)
            } else {
                right
            };
            ![0, found.uid()].contains(&node_user) && found.mode() & granted == 0
        })
    };
    files.iter().find_map(|file| {
        let real = file.canonicalize().unwrap_or_else(|_| file.to_path_buf());
        let mut folders = file.ancestors().skip(1).chain(real.ancestors().skip(1));
        if let Some(folder) = folders.find(|folder| is_closed(folder, ENTER)) {
            return Some(format!("the node's user cannot enter {}", folder.display()));
        }
        is_closed(file, READ)
            .then(|| format!("{} does not belong to the node's user", file.display()))
    })
}

/// The permission bits for users that are neither the owner nor in the group.
const READ: u32 = 0o4;
const ENTER: u32 = 0o1;
const EXPIRY_WARNING_SECONDS: u64 = 7 * 24 * 3600;
