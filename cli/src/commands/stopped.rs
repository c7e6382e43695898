//! `stopped`, which systemd runs as root whenever the node's port is closed.

use crate::context::{Context, endpoint_at};
use crate::system::conf::SystemConf;
use crate::system::narinfo_cache;

pub(super) fn run(context: &Context) {
    let config = context.of_service().and_then(|service| service.config());
    let endpoint = config.and_then(|config| endpoint_at(config.http.listen));
    let mut nodes = Vec::from_iter(endpoint.iter().map(ToString::to_string));
    // The configuration may be the reason why the node is down.
    if let SystemConf::File(file) = SystemConf::find() {
        for (cache, url) in file.read().caches() {
            let node = url.rsplit_once(&format!("/{cache}"));
            nodes.extend(node.map(|(node, _)| node.to_owned()));
        }
    }
    narinfo_cache::forget(&nodes);
}
