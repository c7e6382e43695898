//! Gets a CI job's OpenID Connect identity token, and exchanges it for an access token of the node.

use std::env;
use std::time::Duration;

use attic_node_core::api::token::TokenExchangeRequest;
use attic_node_core::sys::tls::client_config;
use reqwest::Url;
use serde::Deserialize;

use crate::args::GlobalArgs;
use crate::client::redirect;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::files::{self, SecretReaders};
use crate::format::chain;
use crate::input::secret;
use crate::ui::Ui;
use crate::unattended::job::CiJob;

/// Gets a new token of the node. Does nothing if the job uses a ticket or a given token, and so has no `audience`.
pub(super) async fn renew_token(ui: &Ui, job: &CiJob) -> Result<()> {
    let Some(audience) = &job.audience else {
        return Ok(());
    };
    let identity = secret::token(&identity_token(audience).await?, "read identity token")?;
    let anonymous = GlobalArgs {
        token_file: None,
        ..job.global_args()
    };
    let client = Context::new(&anonymous, ui.clone())
        .ignoring_token_variable()
        .client()?;
    let request = TokenExchangeRequest { token: identity };
    save_token(job, &client.exchange_token(&request).await?.token)
}

pub(super) fn save_token(job: &CiJob, token: &str) -> Result<()> {
    let file = job.token_file();
    files::write_secret(&file, token.as_bytes(), SecretReaders::Owner)
        .map_err(CliError::file("write", &file))
}

/// Gets the identity token. GitLab and others put it into a variable, while GitHub names a URL that issues it.
async fn identity_token(audience: &str) -> Result<String> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(token) = variable("ATTIC_NODE_ID_TOKEN") {
        return secret::read(&token).map_err(CliError::file("read identity token", &token));
    }
    let url = variable("ACTIONS_ID_TOKEN_REQUEST_URL").and_then(|url| Url::parse(&url).ok());
    let bearer = variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN");
    let (Some(mut url), Some(bearer)) = (url, bearer) else {
        return Err(CliError::Usage(NO_IDENTITY.to_owned()));
    };
    url.query_pairs_mut().append_pair("audience", audience);
    let request = async {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(client_config(Vec::new()))
            .redirect(redirect::within_origin())
            .timeout(TIMEOUT)
            .build()?;
        let response = client.get(url).bearer_auth(bearer).send().await?;
        // The inner error is the address of a redirect to another origin, to which the bearer token is not sent.
        if let Some(target) = redirect::cross_origin_target(&response) {
            return Ok(Err(redirect::endpoint_of(&target, "")));
        }
        response.error_for_status()?.json().await.map(Ok)
    };
    let result: reqwest::Result<Result<IdTokenResponse, String>> = request.await;
    let cause = match result {
        Ok(Ok(body)) => return Ok(body.value),
        Ok(Err(target)) => format!(
            "it redirects to {target}, which gets no token; if that is right, set ACTIONS_ID_TOKEN_REQUEST_URL to it"
        ),
        Err(error) => chain(&error.without_url()),
    };
    let message = format!("ask GitHub for the job's identity: {cause}");
    Err(CliError::Incomplete(message))
}

#[derive(Deserialize)]
struct IdTokenResponse {
    value: String,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const NO_IDENTITY: &str = "no token for the endpoint: set ATTIC_NODE_TOKEN or ATTIC_NODE_ID_TOKEN, or give a job of GitHub Actions \
    `permissions: id-token: write`";
