//! The exact requests of attic's client, and the responses it can parse.

use std::io::{self, Read};
use std::net::SocketAddr;

use attic_store::StorePathHash;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use thiserror::Error;
use url::Url;

use crate::http::{Connection, Request, Response};

pub(super) type Result<T> = std::result::Result<T, AtticError>;

/// Why a command of attic's client failed.
#[derive(Debug, Error)]
pub enum AtticError {
    /// An error response in attic's format.
    #[error("{status}: {}: {}", refusal.error, refusal.message)]
    Refused {
        /// Status of the answer.
        status: u16,
        /// Its body.
        refusal: AtticErrorBody,
    },
    /// An error response in another format.
    #[error("HTTP {0}: {1}")]
    Unstructured(u16, String),
    /// Attic's client could not parse the response.
    #[error("{1} in {0:?}")]
    Unreadable(String, #[source] serde_json::Error),
    /// The response lacks a required field.
    #[error("the response lacks {0}")]
    Missing(&'static str),
    /// An endpoint or a route is not a valid URL.
    #[error(transparent)]
    Url(#[from] url::ParseError),
    /// A user file or setting is invalid.
    #[error("{0}")]
    Config(String),
    /// No answer, or a store path that cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Body of an error response.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct AtticErrorBody {
    /// The status again.
    pub code: u16,
    /// Kind of the error, in one word.
    pub error: String,
    /// Human-readable message.
    pub message: String,
}

/// Cache settings, for both reads and updates. An update leaves absent fields unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheConfig {
    /// The signing key; requests only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keypair: Option<KeypairConfig>,
    /// URL for `substituters`; responses only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub substituter_endpoint: Option<String>,
    /// URL for further requests; responses only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_endpoint: Option<String>,
    /// `name:base64`; responses only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// Whether reading needs no token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_public: Option<bool>,
    /// The store directory of its paths.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_dir: Option<String>,
    /// Substituter priority; lower is queried first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// Clients skip paths signed by keys with these names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_cache_key_names: Option<Vec<String>>,
    /// How long paths are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_period: Option<RetentionPeriod>,
}

/// The source of a new signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeypairConfig {
    /// The server generates the key.
    Generate,
}

/// How long unused paths are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionPeriod {
    /// The server's default.
    Global,
    /// Seconds; 0 is forever.
    Period(u32),
}

/// A request to create a cache.
#[derive(Clone, Debug, Serialize)]
pub struct CreateCacheRequest {
    /// The key to sign with.
    pub keypair: KeypairConfig,
    /// Whether reading needs no token.
    pub is_public: bool,
    /// The store directory of its paths.
    pub store_dir: String,
    /// Substituter priority; lower is queried first.
    pub priority: i32,
    /// Clients skip paths signed by keys with these names.
    pub upstream_cache_key_names: Vec<String>,
}

impl Default for CreateCacheRequest {
    /// The defaults of `attic cache create`.
    fn default() -> CreateCacheRequest {
        CreateCacheRequest {
            keypair: KeypairConfig::Generate,
            is_public: false,
            store_dir: "/nix/store".to_owned(),
            priority: 41,
            upstream_cache_key_names: vec!["cache.nixos.org-1".to_owned()],
        }
    }
}

/// Metadata of an uploaded NAR.
#[derive(Clone, Debug, Serialize)]
pub struct UploadNarInfo {
    /// The target cache.
    pub cache: String,
    /// Hash part of the store path.
    pub store_path_hash: String,
    /// The full store path.
    pub store_path: String,
    /// Base names of the paths it refers to.
    pub references: Vec<String>,
    /// Never set by the client.
    pub system: Option<String>,
    /// Never set by the client.
    pub deriver: Option<String>,
    /// Signatures that the client's store has.
    pub sigs: Vec<String>,
    /// Set for content-addressed paths.
    pub ca: Option<String>,
    /// `sha256:` and 64 hexadecimal digits.
    pub nar_hash: String,
    /// Bytes of the NAR.
    pub nar_size: u64,
}

/// The result of an upload.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct UploadResult {
    /// Whether the NAR was new.
    pub kind: UploadResultKind,
    /// Stored size of the NAR in bytes.
    pub file_size: Option<u64>,
    /// Fraction of the NAR that was already stored, from 0 to 1.
    pub frac_deduplicated: Option<f64>,
}

/// Whether an uploaded NAR was new.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum UploadResultKind {
    /// The NAR was stored.
    Uploaded,
    /// The server already had the NAR.
    Deduplicated,
}

#[derive(Deserialize)]
struct MissingPathsResponse {
    missing_paths: Vec<StorePathHash>,
}

/// A server endpoint and its token.
#[derive(Clone, Debug)]
pub struct AtticApiClient {
    endpoint: Url,
    token: Option<String>,
}

impl AtticApiClient {
    /// The server at this URL.
    pub fn new(endpoint: &str, token: Option<&str>) -> Result<AtticApiClient> {
        Ok(AtticApiClient {
            endpoint: Url::parse(endpoint)?,
            token: token.map(str::to_owned),
        })
    }

    /// The token sent to the server.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    pub(super) fn cache_config(&self, cache: &str) -> Result<CacheConfig> {
        read(&self.cache_route(cache, Request::get)?)
    }

    /// Sends a request to the route that reads, creates, configures and destroys a cache.
    pub(super) fn cache_route(
        &self,
        cache: &str,
        make: impl Fn(&str) -> Request,
    ) -> Result<Response> {
        self.send(&format!("_api/v1/cache-config/{cache}"), make)
    }

    /// The paths among `hashes` that a cache lacks.
    pub fn missing_paths(
        &self,
        cache: &str,
        hashes: Vec<StorePathHash>,
    ) -> Result<Vec<StorePathHash>> {
        let body = json!({ "cache": cache, "store_path_hashes": hashes });
        let post = |target: &str| Request::json("POST", target, &body);
        let response: MissingPathsResponse = read(&self.send("_api/v1/get-missing-paths", post)?)?;
        Ok(response.missing_paths)
    }

    /// Uploads a path. `info` goes in a header, or in the body before `nar` if it is long or
    /// `force_preamble` is set.
    ///
    /// **Errors**: a refusal, or a response without a result. Attic's client treats the latter as
    /// success, but a server has no reason to omit the result.
    pub fn upload_path(
        &self,
        info: &UploadNarInfo,
        nar: impl Read,
        force_preamble: bool,
    ) -> Result<UploadResult> {
        let (target, address) = self.locate("_api/v1/upload-path")?;
        let info = serde_json::to_string(info).expect("JSON");
        let request = self.with_headers(Request::new("PUT", &target));
        let is_long = info.len() >= PREAMBLE_THRESHOLD;
        let (request, preamble) = if force_preamble || is_long {
            let len = info.len().to_string();
            (request.header("x-attic-nar-info-preamble-size", &len), info)
        } else {
            (request.header("x-attic-nar-info", &info), String::new())
        };
        let mut body = preamble.as_bytes().chain(nar);
        let response = Connection::open(address)?.send_streamed(request, &mut body)?;
        read(&check_status(response)?)
    }

    /// Builds a request for `path` with `make` and sends it.
    fn send(&self, path: &str, make: impl Fn(&str) -> Request) -> Result<Response> {
        let (target, address) = self.locate(path)?;
        check_status(self.with_headers(make(&target)).send(address)?)
    }

    /// Target and address of a path below the endpoint.
    fn locate(&self, path: &str) -> Result<(String, SocketAddr)> {
        let url = self.endpoint.join(path)?;
        let address = url.socket_addrs(|| None)?;
        let address = address.first().ok_or(io::ErrorKind::AddrNotAvailable);
        Ok((url.path().to_owned(), *address.map_err(io::Error::from)?))
    }

    /// Adds the common headers.
    fn with_headers(&self, request: Request) -> Request {
        let request = request
            .header("accept", "*/*")
            .header("user-agent", "Attic/attic-client (nixpkgs)");
        match &self.token {
            // In lower case, as attic's client has it.
            Some(token) => request.header("authorization", &format!("bearer {token}")),
            None => request,
        }
    }
}

/// Converts a non-2xx response to an error.
fn check_status(response: Response) -> Result<Response> {
    if (200..300).contains(&response.status) {
        return Ok(response);
    }
    let status = response.status;
    Err(match serde_json::from_slice(&response.body) {
        Ok(refusal) => AtticError::Refused { status, refusal },
        Err(_) => AtticError::Unstructured(status, response.text()),
    })
}

fn read<T: DeserializeOwned>(response: &Response) -> Result<T> {
    serde_json::from_slice(&response.body)
        .map_err(|error| AtticError::Unreadable(response.text(), error))
}

/// JSON of at least this many bytes is sent as a preamble.
const PREAMBLE_THRESHOLD: usize = 4 << 10;
