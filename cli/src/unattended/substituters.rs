//! Queries Nix's substituters for whether an upstream has signed a path that was built here. Such a path is not
//! private, even if a private cache has it too. A request names only the hash of a path, as Nix's own does before a
//! build. It has no credentials, so only a public cache can respond.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_node_core::api::path_filter::UpstreamKeys;
use attic_node_core::sys::tls::client_config;
use attic_store::{NarInfo, PathInfo, StoreDir};
use reqwest::{Client, RequestBuilder, Url};
use tokio::task::{JoinSet, spawn_blocking};

use crate::nix::settings::NixSettings;

/// Returns the signed metadata that upstreams have for these `builds`, under the caller's map keys. A `nar_size` of 0
/// means that a build's contents are unknown, and then any match. A substituter that fails is not queried further.
pub(super) async fn find_signed(
    mut builds: BTreeMap<usize, PathInfo>,
    upstream: &UpstreamKeys,
    store_dir: &StoreDir,
) -> BTreeMap<usize, PathInfo> {
    let mut found = BTreeMap::new();
    let client = Client::builder()
        .tls_backend_preconfigured(client_config(Vec::new()))
        .timeout(TIMEOUT);
    let Ok(client) = client.build() else {
        return found;
    };
    let Ok(Ok(settings)) = spawn_blocking(NixSettings::of_user).await else {
        return found;
    };
    let bases: Vec<String> = settings.substituters().filter_map(public_url).collect();
    for base in bases {
        let mut pending = builds.iter();
        let mut requests = JoinSet::new();
        loop {
            for (&key, build) in pending.by_ref().take(REQUESTS_MAX - requests.len()) {
                let request = client.get(format!("{base}/{}.narinfo", build.path.hash()));
                requests.spawn(async move { (key, fetch_narinfo(request).await) });
            }
            let Some(Ok((key, Ok(text)))) = requests.join_next().await else {
                break;
            };
            if let Ok(NarInfo { info, .. }) = NarInfo::parse(&text, store_dir)
                && info.path == builds[&key].path
                && (info.nar_hash == builds[&key].nar_hash || builds[&key].nar_size == 0)
                && upstream.has_signed(&info, store_dir)
            {
                found.insert(key, info);
            }
        }
        builds.retain(|key, _| !found.contains_key(key));
    }
    found
}

fn public_url(substituter: &str) -> Option<String> {
    let mut url = Url::parse(substituter).ok()?;
    if !matches!(url.scheme(), "http" | "https") || url.authority().contains('@') {
        return None;
    }
    url.set_query(None);
    Some(url.as_str().trim_end_matches('/').to_owned())
}

/// Returns the narinfo's text, which is empty if the substituter does not have it.
async fn fetch_narinfo(request: RequestBuilder) -> reqwest::Result<Vec<u8>> {
    let mut response = request.send().await?;
    let mut text = Vec::new();
    while text.len() <= NarInfo::LEN_MAX
        && let Some(part) = response.chunk().await?
    {
        text.extend(part);
    }
    if !response.status().is_success() {
        text.clear();
    }
    Ok(text)
}

const REQUESTS_MAX: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(5);
