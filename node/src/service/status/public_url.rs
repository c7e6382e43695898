//! Checks the public URL periodically and for `doctor`, and reports its problems.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::network::{is_web, web_url};

use crate::api::inspect::Problem;
use crate::api::inspect::Severity::{Notice, Warning};
use crate::cluster::network::addresses::best_web_address;
use crate::cluster::network::web::own_web_address;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::public_url::PublicUrl;
use crate::service::public_url::probe::{self, UrlFailureKind};
use crate::sys::worker::{UNTIL_WOKEN, Worker};

pub(crate) struct PublicUrlWatcher(pub(crate) Arc<Services>);

impl Worker for PublicUrlWatcher {
    type Error = !;

    fn name(&self) -> &'static str {
        "public URL watcher"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let Some(own) = &self.0.public_url else {
            return Ok(UNTIL_WOKEN);
        };
        own.check(self.0.cluster.get().is_some()).await;
        Ok(INTERVAL)
    }
}

/// The problems that the checks so far have found.
pub(crate) fn public_url_problems(services: &Services) -> Vec<Problem> {
    let Some(own) = &services.public_url else {
        return Vec::new();
    };
    let is_lasting = own.outage().is_some_and(|outage| outage.is_lasting);
    let outage =
        outage_problem(services, own).filter(|problem| is_lasting && problem.severity == Warning);
    marks_problem(own).into_iter().chain(outage).collect()
}

/// Tries this node's own public URL now, or else that of a member which is out of reach. Returns what
/// [`public_url_problems`] will not report.
pub(crate) async fn check_public_url(services: &Services) -> Option<Problem> {
    let cluster = services.cluster.get();
    let Some(own) = &services.public_url else {
        return check_members_url(services, cluster.as_deref()?).await;
    };
    own.check(cluster.is_some()).await;
    if cluster.is_some() && own_web_address(&services.local.config).is_none() {
        let hint = "Set a shorter `http.public-url`.";
        return Some(Warning.of(outage_title(own), "it is too long for a ticket", hint));
    }
    outage_problem(services, own).filter(|problem| !public_url_problems(services).contains(problem))
}

fn marks_problem(own: &PublicUrl) -> Option<Problem> {
    let url = &own.url;
    if own.is_known_to_hide_visitors() {
        let title = format!(
            "The proxy at {url} sends no X-Forwarded-For, so this machine too needs a token for `main` and the metrics"
        );
        let hint = "Have the proxy add that header, by which the node tells visitors from local clients. In nginx, \
            add `proxy_set_header X-Forwarded-For $remote_addr;`, and in HAProxy `option forwardfor`.";
        return Some(Warning.of(title, "", hint));
    }
    own.hides_visitors().then(|| {
        let title = "This machine needs a token for `main` and the metrics until its proxy is seen to send X-Forwarded-For";
        let hint = format!("Start the proxy for {url}. If it runs on another machine, let a member connect through it.");
        Notice.of(title, "", hint)
    })
}

fn outage_title(own: &PublicUrl) -> String {
    format!("Members cannot connect through {}", own.url)
}

fn outage_problem(services: &Services, own: &PublicUrl) -> Option<Problem> {
    let outage = own.outage()?;
    let cluster = services.cluster.get()?;
    let url = &own.url;
    let cause = outage.failure.cause;
    let hint = match outage.failure.kind {
        UrlFailureKind::NotUpgraded => PASS_WEBSOCKETS,
        UrlFailureKind::Redirected => {
            "Exempt this address from the redirect or login, or set `http.public-url` to the address that serves the node."
        }
        UrlFailureKind::BadGateway => {
            "Point the proxy at the address in `http.listen`, and its health check at `/healthz`."
        }
        UrlFailureKind::OtherResponse => {
            "Have the proxy pass all paths below this address to the node, without a login, and allow WebSockets."
        }
        UrlFailureKind::BadCertificate if outage.is_new => {
            "Renew its certificate, and serve the whole chain."
        }
        UrlFailureKind::Unreachable if outage.is_new && !has_web_member(&cluster) => {
            "It has worked before. Check that the proxy or tunnel runs, and that its name still resolves."
        }
        // Many routers do not forward their own public address from inside, so members outside may still get through.
        UrlFailureKind::Unreachable | UrlFailureKind::BadCertificate => {
            let title =
                format!("This machine cannot open its own URL {url}, so it was not checked");
            let hint = format!("On a machine outside, `curl {url}healthz` must print \"ok\".");
            return Some(Notice.of(title, cause, hint));
        }
    };
    Some(Warning.of(outage_title(own), cause, hint))
}

/// Whether a member is connected through this node's URL. The address of such a connection has no host.
fn has_web_member(cluster: &Cluster) -> bool {
    let peers = cluster.context.network.peers();
    let mut addresses = peers.iter().filter_map(|peer| peer.addresses.first());
    addresses.any(|address| is_web(address) && web_url(address).is_none())
}

async fn check_members_url(services: &Services, cluster: &Cluster) -> Option<Problem> {
    let context = &cluster.context;
    let (node, address) = best_web_address(context, &cluster.member.addresses)?;
    if context.is_connected(&node) || context.network.status().is_on_demand(&node) {
        return None;
    }
    let url = web_url(&address)?;
    let failure = probe::open(&services.local.config, url.clone())
        .await
        .err()?;
    let hint = match failure.kind {
        UrlFailureKind::Unreachable | UrlFailureKind::BadCertificate => CHECK_THIS_MACHINE,
        _ => "Run `sudo attic-node doctor` on that member.",
    };
    let name = cluster.member.name_of(node);
    Some(Notice.of(
        format!("{name} cannot be reached at {url}"),
        failure.cause,
        hint,
    ))
}

const CHECK_THIS_MACHINE: &str = "If that member is on, check that this system trusts its certificate, and that \
    `pull-through.proxy` names the network's web proxy. Then restart the node.";
const PASS_WEBSOCKETS: &str = "Have the proxy pass WebSockets to the node, with the headers Upgrade and \
    Connection, and add X-Forwarded-For. In nginx, add `proxy_http_version 1.1;`, \
    `proxy_set_header Upgrade $http_upgrade;`, `proxy_set_header Connection $http_connection;` and \
    `proxy_set_header X-Forwarded-For $remote_addr;`.";
/// A proxy that stops marking its requests lets visitors in for this long.
const INTERVAL: Duration = Duration::from_secs(10);
