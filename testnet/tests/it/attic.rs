//! Shared set-up for the compatibility tests with attic's client and its tokens.

mod cluster;
mod lies;
mod script;
mod signing;
mod strangers;
mod tokens;

use std::fs;
use std::process::Command;

use testnet::attic::{AtticClient, AtticError, CreateCacheRequest};
use testnet::http::Request;
use testnet::jwt::{AtticTokenClaims, RsaKeyFormat, TokenSigningKey};
use testnet::nix::{NixClient, random_path};
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome};

/// A node that accepts tokens, and the key that signs them.
struct TokenAcceptingNode {
    node: TestNode,
    key: TokenSigningKey,
}

impl TokenAcceptingNode {
    #[track_caller]
    fn start() -> TokenAcceptingNode {
        let key = TokenSigningKey::rs256(RsaKeyFormat::Private);
        let node = TestNode::with_config(&config_accepting(&[&key]));
        TokenAcceptingNode { node, key }
    }

    /// A user whose token has these claims.
    #[track_caller]
    fn user(&self, claims: &AtticTokenClaims) -> AtticClient {
        user(&self.node, Some(&self.key.sign(claims)))
    }

    /// A user with all permissions.
    #[track_caller]
    fn root(&self) -> AtticClient {
        self.user(&AtticTokenClaims::all("root"))
    }

    /// Makes private caches.
    #[track_caller]
    fn create(&self, caches: &[&str]) {
        let root = self.root();
        for cache in caches {
            let made = root.create(cache, &CreateCacheRequest::default());
            made.unwrap_or_else(|error| panic!("{cache}: {error}"));
        }
    }

    /// The response status for a request whose token has these claims.
    #[track_caller]
    fn status(&self, request: Request, claims: &AtticTokenClaims) -> u16 {
        self.node.send(request.token(&self.key.sign(claims))).status
    }
}

/// Node configuration that accepts tokens signed with these keys.
fn config_accepting(keys: &[&TokenSigningKey]) -> String {
    let files: Vec<String> = keys.iter().map(|key| format!("{:?}", key.file())).collect();
    format!("[auth]\ntoken-keys = [{}]\n", files.join(", "))
}

/// An attic client logged in to one server.
#[track_caller]
fn user(node: &TestNode, token: Option<&str>) -> AtticClient {
    let attic = AtticClient::on_host_of(node);
    attic.login("server", node, token).expect("logged in");
    attic
}

/// Asserts a refusal with this status and error name.
#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, AtticError>, code: u16, name: &str) {
    let Err(AtticError::Refused { status, refusal }) = result else {
        panic!("{result:?}");
    };
    assert_eq!((status, &*refusal.error), (code, name), "{refusal:?}");
    assert_eq!(refusal.code, code);
    assert!(!refusal.message.is_empty());
}

/// A request for a cache's settings. Needs pull permission.
fn config_request(cache: &str) -> Request {
    Request::get(&format!("/_api/v1/cache-config/{cache}"))
}

/// A request for the paths that a cache lacks. Needs push permission.
fn missing_paths_request(cache: &str, hashes: &[&str]) -> Request {
    let body = serde_json::json!({ "cache": cache, "store_path_hashes": hashes });
    Request::json("POST", "/_api/v1/get-missing-paths", &body)
}

#[track_caller]
fn path(name: &str) -> String {
    random_path(name, 200_000)
}

/// `attic use`, after presetting a substituter so that attic's client does not add the public default.
#[track_caller]
fn use_cache(attic: &AtticClient, node: &TestNode, cache: &str) {
    let file = attic.user_config().join("nix/nix.conf");
    fs::create_dir_all(file.parent().expect("a directory")).expect("make a directory");
    let url = node.url("main");
    let key = node.public_key("main");
    let conf = format!("substituters = {url}\ntrusted-public-keys = {key}\n");
    fs::write(file, conf).expect("write nix.conf");
    attic.use_cache(cache).expect("used");
}

/// Fetches paths into an empty Nix store. Substituters, trusted keys and credentials come only from
/// the user's files.
#[track_caller]
fn realise<P: AsRef<str>>(
    attic: &AtticClient,
    node: &TestNode,
    paths: &[P],
) -> (NixClient, ProgramOutcome) {
    let nix = NixClient::empty()
        .on_host_of(node)
        .unset("substituters")
        .unset("trusted-public-keys");
    let mut command: Command = nix.command("nix-store", &["--realise"]);
    command
        .args(paths.iter().map(AsRef::as_ref))
        .env("XDG_CONFIG_HOME", attic.user_config());
    let outcome = program::run(&mut command);
    (nix, outcome)
}

/// Asserts that Nix fetches these paths intact.
#[track_caller]
fn assert_fetches<P: AsRef<str>>(attic: &AtticClient, node: &TestNode, paths: &[P]) {
    let (nix, outcome) = realise(attic, node, paths);
    outcome.succeeds();
    nix.verify_store();
    for path in paths.iter().map(AsRef::as_ref) {
        assert_eq!(nix.read(path), NixClient::host().read(path));
    }
}
