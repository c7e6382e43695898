//! `stopped`: clears the node's entries from Nix's narinfo cache. systemd runs it as root when the node's port closes.
//! Before 2.32, Nix fails a build if a substituter that it has cached does not respond, but skips one that it has not.
//!
//! Nix's token stays in the netrc, although any account can now take the port. Determinate Nix keeps its own copy of
//! that file, and launchd runs nothing when a service ends. Holding the port open would make Nix wait for a response.

use crate::context::{Context, endpoint_at};
use crate::machine::conf::DaemonConfFile;
use crate::machine::narinfo_cache;
use crate::nix_conf::node_url;

pub(super) fn run(context: &Context) {
    let config = context.for_service().and_then(|service| service.config());
    let endpoint = config.and_then(|config| endpoint_at(config.http.listen));
    let mut nodes: Vec<_> = endpoint.iter().map(ToString::to_string).collect();
    // Also take the URLs from nix.conf, since an invalid configuration may be the reason why the node is down.
    if let Some(file) = DaemonConfFile::find() {
        for (_, url) in file.read().caches() {
            nodes.push(node_url(&url).to_owned());
        }
    }
    narinfo_cache::forget(&nodes);
}
