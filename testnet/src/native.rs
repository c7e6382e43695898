//! A minimal client of the node's own push API. It pushes one path, without retries.

use std::io::{Error, Result};
use std::net::SocketAddr;

use attic_node_core::api::wire::{ChunkHeader, encode_commit};
use attic_node_core::api::{
    CommitOutcome, CommitPath, CommitReply, CommitRequest, PlanPath, PlanRequest, PushPlanReply,
};
use attic_store::chunker::Chunker;
use attic_store::frame::FrameEncoder;
use attic_store::hash::ChunkId;
use attic_store::narinfo::{NarInfo, PathInfo};
use attic_store::store_path::StoreDir;
use serde::de::DeserializeOwned;

use crate::http::Request;
use crate::upload::SyntheticUpload;

/// Pushes a path to `main`, sending every chunk. Returns whether the node reports it as stored.
pub fn push(address: SocketAddr, token: &str, upload: &SyntheticUpload) -> Result<bool> {
    push_to(address, token, "main", upload)
}

/// Like [`push`], to another cache.
pub fn push_to(
    address: SocketAddr,
    token: &str,
    cache: &str,
    upload: &SyntheticUpload,
) -> Result<bool> {
    push_planned(address, token, cache, upload, true, &chunks(&upload.nar))
}

/// Like [`push`], without declaring the NAR size.
pub fn push_unannounced(
    address: SocketAddr,
    token: &str,
    upload: &SyntheticUpload,
) -> Result<bool> {
    push_planned(address, token, "main", upload, false, &chunks(&upload.nar))
}

/// As [`push`], with chunks of `len` bytes whatever the contents.
pub fn push_in_fixed_chunks(
    address: SocketAddr,
    token: &str,
    upload: &SyntheticUpload,
    len: usize,
) -> Result<bool> {
    let chunks: Vec<Vec<u8>> = upload.nar.chunks(len).map(<[u8]>::to_vec).collect();
    push_planned(address, token, "main", upload, true, &chunks)
}

fn push_planned(
    address: SocketAddr,
    token: &str,
    cache: &str,
    upload: &SyntheticUpload,
    declare_size: bool,
    chunks: &[Vec<u8>],
) -> Result<bool> {
    let info = info(upload);
    let nar_size = declare_size.then_some(upload.nar.len() as u64);
    let path = PlanPath {
        hash: *info.path.hash(),
        nar_hash: info.nar_hash,
        nar_size,
    };
    let plan = PlanRequest::new(cache.parse().expect("a name"), vec![path]);
    let plan = serde_json::to_vec(&plan).expect("JSON");
    let session: PushPlanReply =
        parse_response(address, token, Request::post("/_node/v1/push", plan))?;
    if let Some(free_bytes) = session.room
        && let Some(size) = nar_size
        && free_bytes < size
    {
        return Err(Error::other(format!(
            "there is space for {free_bytes} bytes"
        )));
    }
    let Some(grant) = session.session else {
        return Ok(true);
    };
    let route = |what: &str| format!("/_node/v1/push/{}/{what}", grant.id);
    let longest = chunks.iter().map(Vec::len).max().unwrap_or(1);
    for part in chunks.chunks((REQUEST_LEN / longest).max(1)) {
        let put = Request::put(&route("chunks"), records(part)).token(token);
        let reply = put.send(address)?;
        if reply.status != 200 {
            return Err(Error::other(reply.text()));
        }
    }
    let path = CommitPath {
        info,
        listed: 0,
        chunks: u32::try_from(chunks.len()).expect("few chunks"),
        proof: None,
        build_seconds: None,
    };
    let ids: Vec<ChunkId> = chunks.iter().map(|chunk| ChunkId::of(chunk)).collect();
    let body = encode_commit(&CommitRequest { paths: vec![path] }, &ids).expect("a body");
    let reply: CommitReply = parse_response(address, token, Request::post(&route("commit"), body))?;
    // A session's chunks are not collected until it ends.
    let end = Request::new("DELETE", route("").trim_end_matches('/'));
    end.token(token).send(address)?;
    Ok(matches!(&reply.results[..], [only] if matches!(only.outcome, CommitOutcome::Ok { .. })))
}

fn parse_response<T: DeserializeOwned>(
    address: SocketAddr,
    token: &str,
    request: Request,
) -> Result<T> {
    let response = request.token(token).send(address)?;
    match response.status {
        200 => Ok(serde_json::from_slice(&response.body)?),
        status => Err(Error::other(format!("{status} {}", response.text()))),
    }
}

/// The metadata of an upload, as a commit carries it.
pub fn info(upload: &SyntheticUpload) -> PathInfo {
    let narinfo = NarInfo::parse(upload.narinfo().as_bytes(), &StoreDir::default());
    narinfo.expect("a narinfo").info
}

/// Cuts a NAR as the node does.
pub fn chunks(nar: &[u8]) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let mut chunker = Chunker::default();
    let mut emit = |chunk: &[u8]| chunks.push(chunk.to_vec());
    chunker.push(nar, &mut emit);
    chunker.finish(&mut emit);
    chunks
}

fn records(chunks: &[Vec<u8>]) -> Vec<u8> {
    let mut encoder = FrameEncoder::new();
    let mut body = Vec::new();
    for chunk in chunks {
        let frame = encoder.encode(chunk).expect("a chunk is short enough");
        let len = |bytes: &[u8]| u32::try_from(bytes.len()).expect("short");
        let header = ChunkHeader {
            id: ChunkId::of(chunk),
            raw_len: len(chunk),
            frame_len: len(&frame),
        };
        body.extend_from_slice(&header.to_bytes());
        body.extend_from_slice(&frame);
    }
    body
}

/// Approximate chunk bytes per request.
const REQUEST_LEN: usize = 2 << 20;
