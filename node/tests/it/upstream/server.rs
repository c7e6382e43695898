//! A fake upstream binary cache in the test's process, whose faults each test can script.

use std::collections::{BTreeMap, HashMap};
use std::io::Read;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use attic_store::narinfo::Compression;
use attic_store::{NarInfo, SecretKey, StoreDir};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::harness::{SamplePath, signed};

/// How the server handles a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseBehaviour {
    Serve,
    Status(u16),
    /// Answers 429 with this `Retry-After`.
    Throttle(u8),
    Hang,
    /// Closes the connection after this many body bytes.
    CutAfter(usize),
    /// Sends this many bytes, then trickles the rest until [`FakeUpstream::open`].
    DripAfter(usize),
    /// The file is sent whole whatever range is asked for.
    IgnoreRange,
    /// Redirects to the same URL with a query string.
    Redirect,
}

/// A running upstream, ended when dropped.
pub(crate) struct FakeUpstream {
    address: SocketAddr,
    key: SecretKey,
    shared: Arc<UpstreamState>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct UpstreamState {
    files: Mutex<BTreeMap<String, Vec<u8>>>,
    /// `Content-Encoding` by file.
    codings: Mutex<BTreeMap<String, String>>,
    /// Scripted behaviour by target substring, one entry per request. The last entry repeats.
    behaviour: Mutex<HashMap<&'static str, Vec<ResponseBehaviour>>>,
    log: Mutex<Vec<LoggedRequest>>,
    open: watch::Sender<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LoggedRequest {
    pub(crate) target: String,
    pub(crate) range: Option<String>,
}

impl Drop for FakeUpstream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FakeUpstream {
    /// An empty cache that signs with a key of this name.
    pub(crate) async fn start(key: &str) -> FakeUpstream {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(UpstreamState::default());
        let task = tokio::spawn(accept(listener, Arc::clone(&shared)));
        FakeUpstream {
            address,
            key: SecretKey::generate(key, *blake3::hash(key.as_bytes()).as_bytes()).unwrap(),
            shared,
            task,
        }
    }

    /// Its table in a configuration file.
    pub(crate) fn config(&self, more: &str) -> String {
        let address = self.address;
        let key = self.key.public();
        format!(
            "[[upstream]]\nurl = \"http://{address}/c\"\npublic-keys = [\"{key}\"]\n\
             timeout = \"4s\"\n{more}\n"
        )
    }

    /// Its URL, as the node writes it.
    pub(crate) fn url(&self) -> String {
        format!("http://{}/c/", self.address)
    }

    pub(crate) fn add(&self, sample: &SamplePath, compression: Compression) {
        self.add_as(sample, &sample.nar, compression);
    }

    /// Adds a path but serves `nar` in place of its real NAR.
    pub(crate) fn add_as(&self, sample: &SamplePath, nar: &[u8], compression: Compression) {
        let file = compress(nar, compression);
        let narinfo = self.narinfo(sample, &file, compression);
        self.put(&narinfo.url, file);
        let text = narinfo.print(&StoreDir::default());
        self.put(&sample.narinfo_name(), text.into_bytes());
    }

    /// The signed narinfo for a path.
    pub(crate) fn narinfo(
        &self,
        sample: &SamplePath,
        file: &[u8],
        compression: Compression,
    ) -> NarInfo {
        let mut narinfo = sample.narinfo_for(file, "", compression);
        narinfo.url = format!("nar/{}.file", sample.hash());
        signed(narinfo, &self.key)
    }

    pub(crate) fn put(&self, name: &str, contents: Vec<u8>) {
        let mut files = self.shared.files.lock().unwrap();
        files.insert(format!("/c/{name}"), contents);
    }

    /// Adds a file with a `Content-Encoding`.
    pub(crate) fn put_encoded(&self, name: &str, contents: Vec<u8>, coding: &str) {
        self.put(name, contents);
        let mut codings = self.shared.codings.lock().unwrap();
        codings.insert(format!("/c/{name}"), coding.to_owned());
    }

    /// Scripts successive requests whose target contains `text`.
    pub(crate) fn behaviour(&self, text: &'static str, behaviour: &[ResponseBehaviour]) {
        let mut all = self.shared.behaviour.lock().unwrap();
        all.insert(text, behaviour.iter().rev().copied().collect());
    }

    /// Lets trickling responses finish at full speed.
    pub(crate) fn open(&self) {
        self.shared.open.send_replace(true);
    }

    /// The requests so far whose target contains a text.
    pub(crate) fn requests(&self, text: &str) -> Vec<LoggedRequest> {
        let log = self.shared.log.lock().unwrap();
        let of = log.iter().filter(|request| request.target.contains(text));
        of.cloned().collect()
    }
}

async fn accept(listener: TcpListener, shared: Arc<UpstreamState>) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let shared = Arc::clone(&shared);
        // An error means the client disconnected.
        tokio::spawn(async move { drop(respond(stream, &shared).await) });
    }
}

async fn respond(mut stream: TcpStream, shared: &UpstreamState) -> std::io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    let head = String::from_utf8(head).unwrap();
    let target = head.split(' ').nth(1).unwrap().to_owned();
    let header = |name: &str| {
        let mut lines = head.lines().filter_map(|line| line.split_once(": "));
        let found = lines.find(|(found, _)| found.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.to_owned())
    };
    let range = header("range");
    shared.log.lock().unwrap().push(LoggedRequest {
        target: target.clone(),
        range: range.clone(),
    });
    let behaviour = shared.next_behaviour(&target);
    let name = target.split('?').next().unwrap();
    let file = shared.files.lock().unwrap().get(name).cloned();
    let (status, contents) = match (behaviour, file) {
        (ResponseBehaviour::Redirect, _) => (302, Vec::new()),
        (ResponseBehaviour::Hang, _) => std::future::pending().await,
        (ResponseBehaviour::Status(status), _) => (status, Vec::new()),
        (ResponseBehaviour::Throttle(_), _) => (429, Vec::new()),
        (_, Some(file)) => (200, file),
        (_, None) => (404, Vec::new()),
    };
    let etag = format!("\"{}\"", blake3::hash(&contents).to_hex());
    let begin: Option<usize> = range
        .filter(|_| behaviour != ResponseBehaviour::IgnoreRange)
        .filter(|_| header("if-range").is_none_or(|tag| tag == etag))
        .map(|range| range["bytes=".len()..range.len() - 1].parse().unwrap());
    let (status, mut extra) = match begin {
        Some(begin) => {
            let range = format!("{begin}-{}/{}", contents.len() - 1, contents.len());
            (206, format!("Content-Range: bytes {range}\r\n"))
        }
        None if behaviour == ResponseBehaviour::Redirect => {
            (status, format!("Location: {target}?moved\r\n"))
        }
        None => (status, String::new()),
    };
    if let ResponseBehaviour::Throttle(seconds) = behaviour {
        extra += &format!("Retry-After: {seconds}\r\n");
    }
    if let Some(coding) = shared.codings.lock().unwrap().get(name) {
        extra += &format!("Content-Encoding: {coding}\r\n");
    }
    let body = &contents[begin.unwrap_or(0)..];
    let len = body.len();
    let head = format!(
        "HTTP/1.1 {status} x\r\nContent-Length: {len}\r\nETag: {etag}\r\nConnection: close\r\n{extra}\r\n"
    );
    stream.write_all(head.as_bytes()).await?;
    match behaviour {
        ResponseBehaviour::CutAfter(bytes) => stream.write_all(&body[..bytes.min(len)]).await?,
        ResponseBehaviour::DripAfter(bytes) => {
            trickle(&mut stream, body, bytes, &shared.open).await?
        }
        _ => stream.write_all(body).await?,
    }
    stream.shutdown().await
}

async fn trickle(
    stream: &mut TcpStream,
    body: &[u8],
    at: usize,
    open: &watch::Sender<bool>,
) -> std::io::Result<()> {
    stream.write_all(&body[..at]).await?;
    let mut rest = body[at..].chunks(1);
    while !*open.borrow() {
        let Some(drop) = rest.next() else {
            // Do not finish before `open` is called.
            let _ = open.subscribe().wait_for(|open| *open).await;
            break;
        };
        stream.write_all(drop).await?;
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let left: Vec<u8> = rest.flatten().copied().collect();
    stream.write_all(&left).await
}

impl UpstreamState {
    fn next_behaviour(&self, target: &str) -> ResponseBehaviour {
        let mut all = self.behaviour.lock().unwrap();
        match all.iter_mut().find(|(text, _)| target.contains(**text)) {
            Some((_, left)) if left.len() > 1 => left.pop().unwrap(),
            Some((_, left)) => left[0],
            None => ResponseBehaviour::Serve,
        }
    }
}

pub(crate) fn compress(plain: &[u8], compression: Compression) -> Vec<u8> {
    let mut encoder: Box<dyn Read> = match compression {
        Compression::None => return plain.to_vec(),
        Compression::Zstd => return zstd::encode_all(plain, 3).unwrap(),
        Compression::Xz => Box::new(liblzma::read::XzEncoder::new(plain, 0)),
        Compression::Bzip2 => Box::new(bzip2::read::BzEncoder::new(plain, Default::default())),
        Compression::Gzip => Box::new(flate2::read::GzEncoder::new(plain, Default::default())),
        Compression::Br => Box::new(brotli::CompressorReader::new(plain, 4096, 5, 22)),
    };
    let mut out = Vec::new();
    encoder.read_to_end(&mut out).unwrap();
    out
}
