//! The harness of the HTTP tests: a node with the requests that clients send to it, and sample store paths.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use attic_node_core::api::{CacheView, RemoveReply};
use attic_node_core::testing::{InProcessNode, TestResponse};
use attic_store::nar::NarWriter;
use attic_store::narinfo::{Compression, PathInfo};
pub(crate) use attic_store::seed::noise;
use attic_store::{FileHash, NarHash, NarInfo, SecretKey, StoreDir, StorePath, StorePathHash};
use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// A running node, with the requests that Nix and other clients send.
pub(crate) struct TestNode(InProcessNode);

impl Deref for TestNode {
    type Target = InProcessNode;

    fn deref(&self) -> &InProcessNode {
        &self.0
    }
}

impl DerefMut for TestNode {
    fn deref_mut(&mut self) -> &mut InProcessNode {
        &mut self.0
    }
}

impl TestNode {
    /// A fresh node with default settings.
    pub(crate) async fn start() -> TestNode {
        TestNode::with(&[]).await
    }

    /// A fresh node with one path in `main`.
    pub(crate) async fn with_path(sample: &SamplePath) -> TestNode {
        let node = Self::start().await;
        node.publish("main", sample).await;
        node
    }

    /// A fresh node with some settings.
    pub(crate) async fn with(flags: &[(&'static str, &str)]) -> TestNode {
        TestNode::with_file("", flags).await
    }

    /// A fresh node with this configuration file, and some settings beside it.
    pub(crate) async fn with_file(file: &str, flags: &[(&'static str, &str)]) -> TestNode {
        TestNode(InProcessNode::start(file, flags).await)
    }

    pub(crate) fn bearer(&self) -> String {
        format!("Bearer {}", self.token())
    }

    pub(crate) async fn get(&self, target: &str) -> TestResponse {
        self.request(Method::GET, target).send().await
    }

    pub(crate) async fn get_with(&self, target: &str, header: &str, value: &str) -> TestResponse {
        let call = self.request(Method::GET, target);
        call.header(header, value).send().await
    }

    pub(crate) async fn head(&self, target: &str) -> TestResponse {
        self.request(Method::HEAD, target).send().await
    }

    /// A `PUT` with the token.
    pub(crate) async fn put(&self, target: &str, body: impl Into<Bytes>) -> TestResponse {
        let call = self.request(Method::PUT, target).admin();
        call.body(body).send().await
    }

    /// Changes the settings of `main`.
    pub(crate) async fn configure(&self, patch: &Value) -> CacheView {
        let call = self.api(Method::PATCH, "caches/main");
        call.json(patch).ok().await
    }

    pub(crate) async fn create_cache(&self, name: &str, public: bool) -> CacheView {
        let create = json!({ "name": name, "settings": { "public": public } });
        self.post("caches", &create).await
    }

    pub(crate) async fn remove(&self, sample: &SamplePath) -> RemoveReply {
        let removal = json!({ "paths": [sample.hash()] });
        self.post("caches/main/remove", &removal).await
    }

    /// Uploads a NAR as it is and its narinfo; the path is visible afterwards.
    pub(crate) async fn publish(&self, cache: &str, sample: &SamplePath) {
        let target = format!("/{cache}/{}", sample.url());
        self.put(&target, sample.nar.clone()).await.expect(201);
        let target = format!("/{cache}/{}", sample.narinfo_name());
        self.put(&target, sample.narinfo()).await.expect(201);
    }

    pub(crate) async fn put_nar(&self, sample: &SamplePath) -> TestResponse {
        self.put(&sample.nar_target(""), sample.nar.clone()).await
    }

    pub(crate) async fn put_narinfo(&self, sample: &SamplePath) -> TestResponse {
        self.put(&sample.narinfo_target(), sample.narinfo()).await
    }

    /// Uploads the narinfo of any file to `main`.
    pub(crate) async fn put_printed(&self, narinfo: &NarInfo) -> TestResponse {
        let target = format!("/main/{}.narinfo", narinfo.info.path.hash());
        self.put(&target, narinfo.print(&StoreDir::default())).await
    }

    /// The parsed narinfo of a path that must be there.
    pub(crate) async fn narinfo(&self, cache: &str, sample: &SamplePath) -> NarInfo {
        let target = format!("/{cache}/{}", sample.narinfo_name());
        let reply = self.get(&target).await.expect(200);
        NarInfo::parse(&reply.body, &StoreDir::default()).unwrap()
    }

    /// Whether `main` serves the narinfo. Any status but 200 and 404 fails the test.
    pub(crate) async fn has(&self, sample: &SamplePath) -> bool {
        let status = self.get(&sample.narinfo_target()).await.status;
        assert!(status == 200 || status == 404, "{status}");
        status == 200
    }

    /// Downloads a path of `main` as Nix does.
    pub(crate) async fn download(&self, sample: &SamplePath) -> Bytes {
        let url = self.narinfo("main", sample).await.url;
        self.get(&format!("/main/{url}")).await.expect(200).body
    }

    /// Downloads a stored path, checks its NAR, and returns the compressed file.
    pub(crate) async fn assert_serves(&self, sample: &SamplePath) -> Bytes {
        let file = self.download(sample).await;
        let nar = zstd::bulk::decompress(&file, sample.nar.len()).unwrap();
        assert!(nar == sample.nar, "wrong NAR for {}", sample.path);
        file
    }

    /// Opens a connection and sends `text` as it is.
    pub(crate) async fn connect(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address()).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    /// Sends a `GET`, and reads only the first `len` bytes of the response.
    pub(crate) async fn begin_get(&self, target: &str, len: usize) -> TcpStream {
        let request = format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let mut stream = self.connect(&request).await;
        if len > 0 {
            let mut start = vec![0; len];
            stream.read_exact(&mut start).await.unwrap();
            assert!(start.starts_with(b"HTTP/1.1 200"), "{target}");
        }
        stream
    }

    /// Sends a request's `head` with the admin token, announcing a body of `len` bytes.
    pub(crate) async fn begin(&self, head: &str, len: usize) -> TcpStream {
        let common = format!("Host: localhost\r\nAuthorization: {}", self.bearer());
        let head = format!("{head}\r\n{common}\r\nContent-Length: {len}\r\n\r\n");
        self.connect(&head).await
    }

    /// Uploads only the first `len` bytes of a NAR.
    pub(crate) async fn begin_upload(&self, sample: &SamplePath, len: usize) -> TcpStream {
        let head = format!("PUT {} HTTP/1.1", sample.nar_target(""));
        let mut stream = self.begin(&head, sample.nar.len()).await;
        stream.write_all(&sample.nar[..len]).await.unwrap();
        stream
    }

    /// Flips a bit in the middle of the only large pack, between a stop and a start.
    pub(crate) async fn damage_pack(&mut self) {
        self.stop().await;
        let packs = self.packs_over(300_000);
        assert_eq!(packs.len(), 1);
        let mut bytes = std::fs::read(&packs[0]).unwrap();
        bytes[300_000] ^= 1;
        std::fs::write(&packs[0], bytes).unwrap();
        self.boot().await;
    }

    pub(crate) fn packs_over(&self, len: u64) -> Vec<PathBuf> {
        let mut packs = files_below(self.data_dir().join("store/packs"));
        packs.retain(|pack| pack.metadata().unwrap().len() > len);
        packs.sort();
        packs
    }

    /// Sends text as it is and reads until the node closes.
    pub(crate) async fn send_raw(&self, text: &str) -> String {
        let mut stream = self.connect("").await;
        // The node may answer and close before it has read everything.
        let _ = stream.write_all(text.as_bytes()).await;
        read_until_closed(&mut stream).await
    }

    /// Value of a series of `/metrics`, named without `attic_node_`.
    pub(crate) async fn metric(&self, series: &str) -> f64 {
        let text = self.get("/metrics").await.text();
        let start = format!("attic_node_{series} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&start));
        let value = value.unwrap_or_else(|| panic!("no {series} in\n{text}"));
        value.parse().unwrap()
    }
}

/// Reads until the node closes the connection; panics when it does not.
pub(crate) async fn read_until_closed(stream: &mut TcpStream) -> String {
    let mut response = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut response)).await;
    // A reset is as good as an end.
    let _ = read.expect("the node closes the connection");
    String::from_utf8_lossy_owned(response)
}

/// Shorter than the node's body idle timeout, so a node that waits for a body fails the test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn until(event: &str, has_happened: impl AsyncFn() -> bool) {
    let begun = Instant::now();
    while !has_happened().await {
        assert!(begun.elapsed() < 3 * TIMEOUT, "timed out before {event}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// A store path with its NAR.
#[derive(Clone, Debug)]
pub(crate) struct SamplePath {
    pub(crate) path: StorePath,
    pub(crate) nar: Vec<u8>,
    pub(crate) references: BTreeSet<StorePath>,
    pub(crate) deriver: Option<StorePath>,
}

impl SamplePath {
    /// A path called `name` that is one file of `contents`.
    pub(crate) fn file(name: &str, contents: &[u8]) -> SamplePath {
        SamplePath {
            path: store_path(name),
            nar: nar(contents),
            references: BTreeSet::new(),
            deriver: None,
        }
    }

    /// A path that is one file of `len` bytes which do not compress.
    pub(crate) fn noise(name: &str, len: usize) -> SamplePath {
        SamplePath::file(name, &noise(name, len))
    }

    pub(crate) fn referring_to(mut self, others: &[&SamplePath]) -> SamplePath {
        self.references
            .extend(others.iter().map(|other| other.path.clone()));
        self
    }

    pub(crate) fn hash(&self) -> StorePathHash {
        *self.path.hash()
    }

    pub(crate) fn nar_hash(&self) -> NarHash {
        NarHash::of(&self.nar)
    }

    pub(crate) fn narinfo_name(&self) -> String {
        format!("{}.narinfo", self.hash())
    }

    pub(crate) fn narinfo_target(&self) -> String {
        format!("/main/{}", self.narinfo_name())
    }

    pub(crate) fn nar_target(&self, suffix: &str) -> String {
        format!("/main/nar/{}.nar{suffix}", self.nar_hash().nix32())
    }

    /// Another path with the same NAR.
    pub(crate) fn with_same_nar(&self) -> SamplePath {
        let mut twin = self.clone();
        twin.path = store_path("twin");
        twin
    }

    pub(crate) fn info(&self) -> PathInfo {
        PathInfo {
            references: self.references.clone(),
            deriver: self.deriver.clone(),
            ..PathInfo::new(self.path.clone(), self.nar_hash(), self.nar.len() as u64)
        }
    }

    /// Nix's upload URL for the uncompressed NAR.
    pub(crate) fn url(&self) -> String {
        upload_url(&self.nar, "")
    }

    /// The narinfo Nix sends after the plain NAR.
    pub(crate) fn narinfo(&self) -> String {
        self.narinfo_for(&self.nar, "", Compression::None)
            .print(&StoreDir::default())
    }

    /// The narinfo Nix sends after `file`.
    pub(crate) fn narinfo_for(
        &self,
        file: &[u8],
        suffix: &str,
        compression: Compression,
    ) -> NarInfo {
        NarInfo {
            info: self.info(),
            url: upload_url(file, suffix),
            compression,
            file_hash: Some(FileHash::of(file)),
            file_size: Some(file.len() as u64),
        }
    }
}

pub(crate) fn signed(mut narinfo: NarInfo, key: &SecretKey) -> NarInfo {
    let fingerprint = narinfo.info.fingerprint(&StoreDir::default());
    narinfo.info.add_signature(key.sign(fingerprint.as_ref()));
    narinfo
}

/// Nix's upload URL for a file.
pub(crate) fn upload_url(file: &[u8], suffix: &str) -> String {
    format!("nar/{}.nar{suffix}", FileHash::of(file).nix32())
}

/// A store path whose hash part follows from its name.
pub(crate) fn store_path(name: &str) -> StorePath {
    let digest = FileHash::of(name.as_bytes());
    let hash = StorePathHash::from_bytes(*digest.as_bytes().first_chunk().unwrap());
    StorePath::new(hash, name).unwrap()
}

/// The NAR of one file.
pub(crate) fn nar(contents: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = NarWriter::new(|bytes: &[u8]| out.extend_from_slice(bytes));
    writer.regular(false, contents.len() as u64).unwrap();
    writer.contents(contents).unwrap();
    writer.finish().unwrap();
    out
}

fn files_below(path: PathBuf) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path];
    }
    let entries = path.read_dir().unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(files_below).collect()
}
