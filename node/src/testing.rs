//! A node in the process of a test, and a small HTTP client for it. Panics on every failure.
//!
//! The tests in `src/tests` and those in `tests/it` share it. The program does not use it.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{AUTHORIZATION, HOST, HeaderMap};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::config::{Config, ConfigSources};
use crate::node::Node;

/// A node on a free port of loopback, with a directory that is deleted on drop.
pub struct InProcessNode {
    /// `None` while it is stopped.
    node: Option<Node>,
    dir: TempDir,
    flags: Vec<(&'static str, String)>,
    address: SocketAddr,
    token: String,
}

impl InProcessNode {
    /// Starts a fresh node with this configuration file, and some settings that override it.
    pub async fn start(file: &str, flags: &[(&'static str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("config.toml"), file).unwrap();
        let flags = flags.iter().map(|&(key, value)| (key, value.to_owned()));
        let mut flags: Vec<_> = flags.collect();
        flags.push(("http.listen", "127.0.0.1:0".to_owned()));
        flags.push(("data-dir", dir.path().join("data").display().to_string()));
        let mut node = Self {
            node: None,
            dir,
            flags,
            address: ([127, 0, 0, 1], 0).into(),
            token: String::new(),
        };
        node.boot().await;
        node
    }

    /// Starts again in the same directory, on another port.
    pub async fn boot(&mut self) {
        let node = Node::start(self.config()).await.unwrap();
        self.address = node.tcp_address();
        self.node = Some(node);
        let token = fs::read_to_string(self.data_dir().join("admin-token")).unwrap();
        self.token = token.trim().to_owned();
    }

    /// Stops cleanly, and waits until the store is released.
    pub async fn stop(&mut self) {
        self.node.take().unwrap().shutdown().await.unwrap();
        // Blocking work of an aborted task may hold the store a moment longer.
        let lock = File::open(self.data_dir().join("store/lock")).unwrap();
        let released = timeout(RELEASE_MAX, spawn_blocking(move || lock.lock())).await;
        released.expect("the store is released").unwrap().unwrap();
    }

    pub async fn restart(&mut self) {
        self.stop().await;
        self.boot().await;
    }

    /// The node itself, which must be running.
    pub fn running(&self) -> &Node {
        self.node.as_ref().expect("the node is running")
    }

    pub fn config(&self) -> Config {
        let sources = ConfigSources {
            file: Some(self.dir.path().join("config.toml")),
            ..ConfigSources::from_flags(self.flags.clone())
        };
        Config::load(&sources).unwrap()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn token(&self) -> &str {
        &self.token
    }

    /// A request without a token.
    pub fn request(&self, method: Method, target: &str) -> TestRequest<'_> {
        let head = Request::builder().method(method).uri(target);
        TestRequest {
            node: self,
            head: head.header(HOST, "localhost"),
            body: Bytes::new(),
        }
    }

    /// A request of the admin API.
    pub fn api(&self, method: Method, route: &str) -> TestRequest<'_> {
        self.request(method, &format!("/_node/v1/{route}")).admin()
    }

    /// Sends JSON to the admin API.
    pub async fn call(&self, method: Method, route: &str, body: &impl Serialize) -> TestResponse {
        self.api(method, route).json(body).send().await
    }

    /// Posts to the admin API, and expects success.
    pub async fn post<T: DeserializeOwned>(&self, route: &str, body: &impl Serialize) -> T {
        self.api(Method::POST, route).json(body).ok().await
    }
}

pub struct TestRequest<'a> {
    node: &'a InProcessNode,
    head: hyper::http::request::Builder,
    body: Bytes,
}

impl TestRequest<'_> {
    pub fn admin(self) -> Self {
        let node = self.node;
        self.token(&node.token)
    }

    pub fn token(self, token: &str) -> Self {
        self.header(AUTHORIZATION.as_str(), &format!("Bearer {token}"))
    }

    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.head = self.head.header(name, value);
        self
    }

    /// Replaces the `Host` header.
    pub fn host(mut self, host: &str) -> Self {
        let headers = self.head.headers_mut().unwrap();
        headers.insert(HOST, host.parse().unwrap());
        self
    }

    pub fn body(self, body: impl Into<Bytes>) -> Self {
        let body = body.into();
        let call = self.header("content-length", &body.len().to_string());
        TestRequest { body, ..call }
    }

    pub fn json(self, body: &impl Serialize) -> Self {
        self.body(serde_json::to_vec(body).unwrap())
    }

    pub async fn send(self) -> TestResponse {
        let request = self.head.body(Full::new(self.body)).unwrap();
        let stream = TcpStream::connect(self.node.address).await.unwrap();
        send_over(stream, request).await
    }

    /// Sends, expects success, and reads the JSON.
    pub async fn ok<T: DeserializeOwned>(self) -> T {
        let reply = self.send().await;
        assert!(reply.status.is_success(), "{reply:?}");
        reply.json()
    }
}

/// One request over a fresh stream.
pub async fn send_over<S>(stream: S, request: Request<Full<Bytes>>) -> TestResponse
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    let driver = tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await.unwrap().into_parts();
    let body = body.collect().await.map(|body| body.to_bytes());
    driver.abort();
    TestResponse {
        status: head.status,
        headers: head.headers,
        complete: body.is_ok(),
        body: body.unwrap_or_default(),
    }
}

#[derive(Debug, PartialEq)]
pub struct TestResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// Whether the body came to its end.
    pub complete: bool,
}

impl TestResponse {
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }

    #[track_caller]
    pub fn expect_text(self, status: u16, part: &str) {
        let text = self.expect(status).text();
        assert!(text.contains(part), "{text}");
    }

    /// Removes the `Date` header, so that two responses can be compared.
    pub fn without_date(mut self) -> Self {
        self.headers.remove("date");
        self
    }

    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap()
    }

    pub fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.map_or("", |value| value.to_str().unwrap())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

const RELEASE_MAX: Duration = Duration::from_secs(60);
