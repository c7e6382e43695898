//! An in-memory node: the push API over HTTP/1.1 with fault injection, and the routes of
//! [`memory_cluster`](crate::memory_cluster).
//!
//! Like a real node, it verifies chunk ids, possession proofs and NAR hashes, so a successful push
//! has delivered its data.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

use attic_node_cli::client::Client;
use attic_node_core::api::wire::{ChunkHeader, Possession, bitmap, parse_commit, parse_ids};
use attic_node_core::api::{
    ChunksReply, CommitOutcome, CommitPath, CommitReply, CommitResult, ErrorBody, PREFIX, PlanPath,
    PushPlan, PushSession, SessionGrant,
};
use attic_store::frame::FrameDecoder;
use attic_store::{ChunkId, NarHash, StorePath, StorePathHash};
use data_encoding::HEXLOWER;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::memory_cluster::Cluster;

/// A running node; dropping it stops it.
pub(crate) struct MemoryNode {
    pub(crate) endpoint: String,
    state: Arc<Mutex<State>>,
    task: JoinHandle<()>,
}

/// Stored data and request statistics.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) chunks: HashMap<ChunkId, Vec<u8>>,
    pub(crate) paths: BTreeMap<StorePathHash, NarHash>,
    pub(crate) sessions: HashMap<String, Session>,
    sessions_opened: u64,
    /// Notified on each request for an unknown session.
    session_missed: Arc<Notify>,
    /// Paths in plan requests, counting repeats.
    pub(crate) asked: u64,
    /// Answered requests by the last segment of their path.
    pub(crate) requests: BTreeMap<String, u64>,
    /// How often each chunk arrived.
    pub(crate) arrivals: HashMap<ChunkId, u64>,
    /// Plain bytes of all chunks that arrived.
    pub(crate) plain_bytes: u64,
    /// Bytes of the frames they arrived in.
    pub(crate) frame_bytes: u64,
    pub(crate) longest_body: usize,
    /// Bytes of chunk uploads in flight.
    in_flight: usize,
    /// Peak of `in_flight`.
    pub(crate) in_flight_max: usize,
    /// Paths published before one of their references.
    pub(crate) dangling: Vec<StorePath>,
    /// Bodies of the objects beside paths, by the path of their URL.
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    pub(crate) cluster: Cluster,
    pub(crate) faults: Faults,
}

#[derive(Default)]
pub(crate) struct Session {
    uploaded: HashSet<ChunkId>,
    lists: HashMap<StorePathHash, Vec<ChunkId>>,
}

/// Faults to inject.
#[derive(Default)]
pub(crate) struct Faults {
    /// Of 100 requests, how many fail: refused, cut off before or after they are carried out.
    pub(crate) percent: u64,
    pub(crate) random: u64,
    /// Sessions are forgotten when this many more commits have been asked for.
    pub(crate) lose_sessions_at_commit: Option<u64>,
    /// This many times, a commit finds that the first chunk of each path is gone.
    pub(crate) lose_chunks: u64,
    /// Paths that are never accepted.
    pub(crate) reject: HashSet<StorePathHash>,
    pub(crate) body_max: Option<u64>,
    /// A chunk upload fails and ends its session. The error is delayed until another request finds
    /// the session gone.
    pub(crate) no_space: bool,
    /// Limit on uncompressed chunk bytes. Exceeding it does not end the session.
    pub(crate) room: Option<u64>,
    /// Remaining cache quota in NAR bytes.
    pub(crate) quota_left: Option<u64>,
    /// Refuse uploads of auxiliary objects.
    pub(crate) refuse_objects: bool,
    /// Report every path with this NAR hash as cached.
    pub(crate) claims: Option<NarHash>,
    /// Paths that cannot be announced to the cluster.
    pub(crate) untold: HashSet<StorePathHash>,
}

impl Faults {
    pub(crate) fn next(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn draw(&mut self) -> Option<u64> {
        (self.next() % 100 < self.percent).then(|| self.next() % 5)
    }
}

impl MemoryNode {
    pub(crate) async fn start() -> MemoryNode {
        MemoryNode::with(|_| {}).await
    }

    pub(crate) async fn with(inject: impl FnOnce(&mut Faults)) -> MemoryNode {
        MemoryNode::start_at("127.0.0.1:0", inject).await
    }

    pub(crate) async fn start_at(address: &str, inject: impl FnOnce(&mut Faults)) -> MemoryNode {
        let listener = TcpListener::bind(address).await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        inject(&mut state.lock().unwrap().faults);
        let for_task = Arc::clone(&state);
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(converse(stream, Arc::clone(&for_task)));
            }
        });
        MemoryNode {
            endpoint,
            state,
            task,
        }
    }

    /// Closes the listener and returns its address.
    pub(crate) async fn stop(mut self) -> String {
        self.task.abort();
        let _ = (&mut self.task).await;
        self.endpoint.trim_start_matches("http://").to_owned()
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.endpoint.parse().unwrap(), None).unwrap()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl Drop for MemoryNode {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Request {
    method: String,
    path: String,
    body: Vec<u8>,
}

/// A body, or a status and the name of an error, which is its message as well.
pub(crate) type Response = Result<Vec<u8>, (u16, &'static str)>;

const BAD_REQUEST: (u16, &str) = (400, "BadRequest");

async fn converse(stream: TcpStream, state: Arc<Mutex<State>>) {
    let mut stream = BufReader::new(stream);
    while let Some((head, len)) = read_head(&mut stream).await {
        let in_flight = InFlight::new(&state, &head.1, len);
        let fault = state.lock().unwrap().faults.draw();
        if fault == Some(0) {
            return;
        }
        let mut body = vec![0; len];
        if fault == Some(1) {
            // Cut off in the middle: some of it may have arrived.
            body.truncate(len / 2);
        }
        if stream.read_exact(&mut body).await.is_err() {
            return;
        }
        let (method, path) = head;
        let request = Request { method, path, body };
        let answer = match fault {
            Some(2) => Err((503, "Busy")),
            _ => state.lock().unwrap().answer(&request),
        };
        let answer = match fault {
            Some(1 | 4) => return,
            Some(3) => Err((500, "Internal")),
            _ => answer,
        };
        if let Err((507, _)) = answer
            && request.path.ends_with("/chunks")
            && state.lock().unwrap().faults.no_space
        {
            let missed = Arc::clone(&state.lock().unwrap().session_missed);
            missed.notified().await;
        }
        let (status, body) = match answer {
            Ok(body) => (200, body),
            Err((code, error)) => {
                let error = ErrorBody {
                    code,
                    error: error.into(),
                    message: error.into(),
                };
                (code, json(&error).unwrap())
            }
        };
        drop(in_flight);
        let len = body.len();
        let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {len}\r\n\r\n");
        let response = [head.as_bytes(), &body].concat();
        if stream.write_all(&response).await.is_err() {
            return;
        }
    }
}

/// Counts a body with chunks until it is answered.
struct InFlight {
    state: Arc<Mutex<State>>,
    len: usize,
}

impl InFlight {
    fn new(state: &Arc<Mutex<State>>, path: &str, len: usize) -> InFlight {
        let len = if path.ends_with("/chunks") { len } else { 0 };
        let mut counted = state.lock().unwrap();
        counted.in_flight += len;
        counted.in_flight_max = counted.in_flight_max.max(counted.in_flight);
        let state = Arc::clone(state);
        InFlight { state, len }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.state.lock().unwrap().in_flight -= self.len;
    }
}

/// Method, path, and the length of the body.
async fn read_head(stream: &mut BufReader<TcpStream>) -> Option<((String, String), usize)> {
    let mut lines = stream.lines();
    let line = lines.next_line().await.ok()??;
    let mut words = line.split(' ').map(str::to_owned);
    let head = (words.next()?, words.next()?);
    let mut len = 0;
    loop {
        let line = lines.next_line().await.ok()??;
        match line.trim_end().split_once(": ") {
            Some(("content-length", value)) => len = value.parse().unwrap(),
            Some(_) => {}
            None => return Some((head, len)),
        }
    }
}

pub(crate) fn json(value: &impl Serialize) -> Response {
    Ok(serde_json::to_vec(value).unwrap())
}

impl State {
    fn answer(&mut self, request: &Request) -> Response {
        let Some(path) = request.path.strip_prefix(PREFIX) else {
            return self.take_object(request);
        };
        let segments: Vec<_> = path.split('/').collect();
        let route = (*segments.last().unwrap()).to_owned();
        *self.requests.entry(route).or_default() += 1;
        self.longest_body = self.longest_body.max(request.body.len());
        if request.body.len() as u64 > self.faults.body_max.unwrap_or(u64::MAX) {
            return Err((413, "TooLarge"));
        }
        match (&*request.method, &segments[..]) {
            ("POST", ["push"]) => self.plan(&request.body),
            (_, ["push", id, ..]) if !self.sessions.contains_key(*id) => {
                self.session_missed.notify_one();
                Err((404, "NoSuchSession"))
            }
            ("POST", ["push", _, "missing"]) => {
                let ids = parse_ids(&request.body).or(Err(BAD_REQUEST))?;
                let missing: Vec<_> = ids.iter().map(|id| !self.chunks.contains_key(id)).collect();
                Ok(bitmap(&missing))
            }
            ("PUT", ["push", id, "chunks"]) if self.faults.no_space => {
                self.sessions.remove(*id);
                Err((507, "DiskFull"))
            }
            ("PUT", ["push", id, "chunks"]) => self.take_chunks(id, &request.body),
            ("PUT", ["push", id, "list", list]) => self.list(id, list, &request.body),
            ("POST", ["push", id, "commit"]) => self.commit(id, &request.body),
            ("DELETE", ["push", id]) => {
                self.sessions.remove(*id);
                Ok(Vec::new())
            }
            (method, ["cluster" | "peers", ..]) => {
                self.cluster.answer(method, &segments, &request.body)
            }
            _ => Err((404, "NotFound")),
        }
    }

    fn take_object(&mut self, request: &Request) -> Response {
        assert_eq!(request.method, "PUT");
        if self.faults.refuse_objects {
            return Err((507, "DiskFull"));
        }
        let (path, body) = (request.path.clone(), request.body.clone());
        self.objects.insert(path, body);
        Ok(Vec::new())
    }

    fn plan(&mut self, body: &[u8]) -> Response {
        let plan: PushPlan = serde_json::from_slice(body).or(Err(BAD_REQUEST))?;
        self.asked += plan.paths.len() as u64;
        let has = |path: &&PlanPath| {
            let nar = Some(&path.nar_hash);
            self.faults.claims.as_ref() == nar || self.paths.get(&path.hash) == nar
        };
        let missing = plan.paths.iter().filter(|path| !has(path));
        let missing: Vec<_> = missing.map(|path| path.hash).collect();
        let untold = plan.paths.iter().map(|path| path.hash);
        let untold = untold
            .filter(|hash| self.faults.untold.contains(hash) && self.paths.contains_key(hash));
        let untold: Vec<_> = untold.collect();
        let known = |id: &String| self.sessions.contains_key(id);
        let opened = plan.session.filter(known);
        let session = (!missing.is_empty()).then(|| {
            let id = opened.unwrap_or_else(|| {
                self.sessions_opened += 1;
                let id = format!("{:032x}", self.sessions_opened);
                self.sessions.insert(id.clone(), Session::default());
                id
            });
            SessionGrant {
                challenge: HEXLOWER.encode(&challenge(&id)),
                id,
                prove_chunks: false,
            }
        });
        json(&PushSession {
            session,
            missing,
            untold,
            skip_signed_by: Vec::new(),
            upstream_key_names: Vec::new(),
            cache_everything: false,
            store_dir: "/nix/store".into(),
            public_key: String::new(),
            chunker_version: 1,
            body_max: self.faults.body_max.unwrap_or(32 << 20),
            requests_max: 16,
            nar_size_max: 1 << 40,
            room: None,
            quota_left: self.faults.quota_left,
        })
    }

    /// Takes whole records only: a body may have been cut off.
    fn take_chunks(&mut self, session: &str, body: &[u8]) -> Response {
        let mut rest = body;
        let mut decoder = FrameDecoder::new();
        let mut reply = ChunksReply { chunks: 0 };
        while !rest.is_empty() {
            let (header, frame, after) = ChunkHeader::split(rest).or(Err(BAD_REQUEST))?;
            let plain = decoder.decode(frame, header.raw_len as usize).unwrap();
            assert_eq!(ChunkId::of(&plain), header.id);
            let room = self.faults.room.unwrap_or(u64::MAX);
            if self.plain_bytes + plain.len() as u64 > room {
                return Err((507, "DiskFull"));
            }
            self.plain_bytes += plain.len() as u64;
            self.frame_bytes += frame.len() as u64;
            *self.arrivals.entry(header.id).or_default() += 1;
            self.chunks.insert(header.id, plain);
            let session = self.sessions.get_mut(session).unwrap();
            session.uploaded.insert(header.id);
            reply.chunks += 1;
            rest = after;
        }
        json(&reply)
    }

    pub(crate) fn listed(&self, session: &str, path: &StorePathHash) -> &[ChunkId] {
        &self.sessions[session].lists[path]
    }

    /// `list` is `<hash>?from=<n>`.
    fn list(&mut self, session: &str, list: &str, body: &[u8]) -> Response {
        let (path, from) = list.split_once("?from=").ok_or(BAD_REQUEST)?;
        let ids = parse_ids(body).or(Err(BAD_REQUEST))?;
        let session = self.sessions.get_mut(session).unwrap();
        let list = session.lists.entry(path.parse().unwrap()).or_default();
        let from: usize = from.parse().unwrap();
        assert!(from <= list.len());
        list.truncate(from);
        list.extend(ids);
        Ok(Vec::new())
    }

    fn commit(&mut self, session: &str, body: &[u8]) -> Response {
        let left = self.faults.lose_sessions_at_commit;
        self.faults.lose_sessions_at_commit = left.and_then(|left| left.checked_sub(1));
        if left == Some(0) {
            self.sessions.clear();
            return Err((404, "NoSuchSession"));
        }
        let (commit, mut lists) = parse_commit(body).or(Err(BAD_REQUEST))?;
        for (path, list) in commit.paths.iter().zip(&mut lists) {
            if path.listed > 0 {
                let listed = &self.sessions[session].lists[path.info.path.hash()];
                let inline = std::mem::replace(list, listed[..path.listed as usize].to_vec());
                list.extend(inline);
            }
        }
        if self.faults.lose_chunks > 0 {
            self.faults.lose_chunks -= 1;
            for list in &lists {
                self.chunks.remove(&list[0]);
            }
        }
        let names: HashSet<_> = commit.paths.iter().map(|p| *p.info.path.hash()).collect();
        let mut results = Vec::new();
        for (path, ids) in commit.paths.iter().zip(&lists) {
            let outcome = self.assemble(session, path, ids);
            let info = &path.info;
            if let CommitOutcome::Ok { .. } = outcome {
                let known = |hash| self.paths.contains_key(hash) || names.contains(hash);
                if !info.references.iter().map(StorePath::hash).all(known) {
                    self.dangling.push(info.path.clone());
                }
                self.paths.insert(*info.path.hash(), info.nar_hash);
            }
            let path = *info.path.hash();
            results.push(CommitResult { path, outcome });
        }
        json(&CommitReply { results })
    }

    fn assemble(&self, session: &str, path: &CommitPath, ids: &[ChunkId]) -> CommitOutcome {
        let rejected = |message: &str| CommitOutcome::Rejected {
            message: message.to_owned(),
        };
        if self.faults.reject.contains(path.info.path.hash()) {
            return rejected("not this one");
        }
        let lacking = |at: &u32| !self.chunks.contains_key(&ids[*at as usize]);
        let missing: Vec<_> = (0..ids.len() as u32).filter(lacking).collect();
        if !missing.is_empty() {
            return CommitOutcome::MissingChunks { missing };
        }
        let mut possession = Possession::new(&challenge(session));
        let mut owes_proof = false;
        let mut nar = Vec::new();
        for id in ids {
            nar.extend_from_slice(&self.chunks[id]);
            if !self.sessions[session].uploaded.contains(id) {
                possession.update(&self.chunks[id]);
                owes_proof = true;
            }
        }
        let proof = path.proof.as_ref();
        if owes_proof && !proof.is_some_and(|proof| possession.matches(proof)) {
            return rejected("possession is not proven");
        }
        if NarHash::of(&nar) != path.info.nar_hash {
            return rejected("NarHash does not match");
        }
        CommitOutcome::Ok {
            file_size: 1,
            new_bytes: 0,
            untold: self.faults.untold.contains(path.info.path.hash()),
        }
    }
}

/// A key that differs for every session.
fn challenge(session: &str) -> [u8; 32] {
    *ChunkId::of(session.as_bytes()).as_bytes()
}
