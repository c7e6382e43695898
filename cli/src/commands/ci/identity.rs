//! The token by which a CI service vouches for a job (OpenID Connect).

use std::env;
use std::time::Duration;

use attic_node_core::sys::tls::client_config;
use reqwest::Url;
use serde::Deserialize;

use crate::exit::{CliError, Result};
use crate::format::chain;

/// GitLab and others put the token into a variable. GitHub names a URL that issues it.
pub(super) async fn identity_token(audience: &str) -> Result<String> {
    let variable = |name| env::var(name).ok().filter(|it| !it.is_empty());
    if let Some(token) = variable("ATTIC_NODE_ID_TOKEN") {
        return Ok(token);
    }
    let url = variable("ACTIONS_ID_TOKEN_REQUEST_URL").and_then(|url| Url::parse(&url).ok());
    let Some((mut url, bearer)) = url.zip(variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")) else {
        return Err(CliError::Usage(NO_IDENTITY.to_owned()));
    };
    url.query_pairs_mut().append_pair("audience", audience);
    let request = async {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(client_config(Vec::new()))
            .timeout(TIMEOUT)
            .build()?;
        client
            .get(url)
            .bearer_auth(bearer)
            .send()
            .await?
            .error_for_status()?
            .json()
            .await
    };
    let reply: reqwest::Result<Reply> = request.await;
    let failed = |error: reqwest::Error| {
        CliError::Incomplete(format!(
            "ask GitHub for the job's identity: {}",
            chain(&error.without_url())
        ))
    };
    Ok(reply.map_err(failed)?.value)
}

#[derive(Deserialize)]
struct Reply {
    value: String,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const NO_IDENTITY: &str = "no token for the endpoint: set ATTIC_NODE_TOKEN or ATTIC_NODE_ID_TOKEN, or give a job of GitHub Actions \
    `permissions: id-token: write`";
