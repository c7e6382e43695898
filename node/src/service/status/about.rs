//! Builds the response to `GET about`: the node's version, caches and problems, limited by the caller's rights.

use std::path::{self, Path};
use std::sync::Arc;

use url::Url;

use crate::api::command_hints::{NodeLocation, ShellContext, quote};
use crate::api::failure::Failure;
use crate::api::inspect::{MachineShell, NodeSummary, ReadableCache};
use crate::auth::Caller;
use crate::local_node::{LocalNode, retention_period};
use crate::service::Services;
use crate::service::status::overview;
use crate::service::status::probes::ProbeFreshness;
use crate::sys::clock::unix_now;

/// Without a `freshness`, as for a visitor, it reports no problems.
pub(crate) async fn describe_node(
    services: &Arc<Services>,
    caller: &Caller,
    freshness: Option<ProbeFreshness>,
) -> Result<NodeSummary, Failure> {
    match caller {
        Caller::Anonymous => {}
        Caller::Token(token) if services.revocation_reason(token).is_none() => {}
        // The admin passes. A revoked or invalid token gets the error that explains why it is refused.
        _ => services.require_admin_token(caller)?,
    }
    let local = &services.local;
    let admin = *caller == Caller::Admin;
    let mut problems = match freshness {
        Some(freshness) => overview::node_status(services, freshness).await.problems,
        None => Vec::new(),
    };
    let service = local.config.is_system_service();
    // The details of a problem may name private paths and caches.
    if !admin {
        for problem in &mut problems {
            problem.detail.clear();
        }
    }
    // The commands in the hints are rewritten to the form that works with the system service.
    if service {
        ShellContext::new(NodeLocation::Service).adapt_problems(&mut problems);
    }
    let http = &local.config.http;
    let is_url_exposed = http
        .public_url
        .as_ref()
        .is_some_and(|url| !http.is_plain_port(url));
    let caches = local.caches.snapshot();
    let caches = caches.values().map(|cache| ReadableCache {
        view: local.caches.view_with_ended_keys(cache),
        retention_seconds: retention_period(local, cache).map(|period| period.as_secs()),
        closed_at_public_url: is_url_exposed && services.is_closed_to_outside(cache),
        rights: services.rights(caller, cache.name.as_str()),
    });
    let readable = caches.filter(|cache| cache.view.public || cache.rights.pull);
    let cluster = services.cluster.get_once_started().await;
    let mut about = NodeSummary {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        now: unix_now(),
        public_url: http.url_for_nix().map(Url::to_string),
        admin,
        visitor: freshness.is_none(),
        service,
        in_cluster: Some(cluster.is_some()),
        machine: None,
        cluster: None,
        shell: None,
        caches: readable.collect(),
        problems,
    };
    if admin {
        about.machine = services.name_of(local.identity().node_id());
        about.cluster = cluster.map(|cluster| cluster.name.clone());
    }
    Ok(about)
}

/// Adds how commands are typed on the node's machine, and rewrites the problems' commands so. It reveals file paths.
pub(crate) fn add_shell(about: &mut NodeSummary, local: &LocalNode) {
    let shell = machine_shell(local);
    shell.adapt_problems(&mut about.problems);
    about.shell = Some(MachineShell {
        options: shell.options,
        token_file: quote_absolute(&local.data.admin_token()),
        is_nixos: Path::new("/etc/NIXOS").exists(),
    });
}

/// How a user of the node's machine reaches this node. The data directory has its address and token.
pub(crate) fn machine_shell(local: &LocalNode) -> ShellContext {
    if local.config.is_system_service() {
        return ShellContext::new(NodeLocation::Service);
    }
    let options = format!(" --data-dir {}", quote_absolute(local.data.root()));
    ShellContext {
        root_options: options.clone(),
        options,
        ..ShellContext::new(NodeLocation::RunByUser)
    }
}

fn quote_absolute(file: &Path) -> String {
    let absolute = path::absolute(file).unwrap_or_else(|_| file.to_owned());
    quote(&absolute.to_string_lossy())
}
