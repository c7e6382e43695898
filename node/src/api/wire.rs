//! Encodes and decodes the binary bodies of the push API, for both ends. A client cuts NARs into chunks, asks which are
//! `missing`, uploads each of those as a zstd frame, and then commits the paths. A push session has a random
//! *challenge*, the key under which the client proves that it has the chunks that it does not upload.
//!
//! | request | body | response |
//! |---|---|---|
//! | `missing` | chunk ids, 32 bytes each, or [`ChunkProof`]s, as the session's grant requires; at most [`IDS_MAX`] | bitmap, bit `i` of byte `i/8` (least significant first) is 1 when chunk `i` must be sent |
//! | `chunks` | records, each a [`ChunkHeader`] and its frame | JSON |
//! | `commit` | `u32` LE length of the JSON, [`CommitRequest`] as JSON, then the chunk ids of all paths one after the other | JSON |

use attic_store::ChunkId;
use data_encoding::HEXLOWER;
use thiserror::Error;

use super::CommitRequest;

/// Most chunk ids or proofs in one `missing` request.
pub const IDS_MAX: usize = 4096;
pub const CHUNK_HEADER_LEN: usize = 40;
/// Longest JSON head of a commit in bytes.
pub const COMMIT_JSON_MAX: usize = 8 << 20;
pub const CHUNK_PROOF_LEN: usize = 64;
const ID_LEN: usize = 32;
const CHUNK_PROOF_CONTEXT: &str = "attic-node possession of one chunk 1";

/// The header before each frame in a `chunks` body.
///
/// **Shape**: id (32 bytes), `raw_len`, `frame_len` (each `u32` little endian).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkHeader {
    /// BLAKE3 of the plain bytes.
    pub id: ChunkId,
    /// Length of the plain bytes.
    pub raw_len: u32,
    /// Length of the frame that follows.
    pub frame_len: u32,
}

impl ChunkHeader {
    pub fn to_bytes(self) -> [u8; CHUNK_HEADER_LEN] {
        let mut bytes = [0; CHUNK_HEADER_LEN];
        bytes[..ID_LEN].copy_from_slice(self.id.as_bytes());
        bytes[ID_LEN..36].copy_from_slice(&self.raw_len.to_le_bytes());
        bytes[36..].copy_from_slice(&self.frame_len.to_le_bytes());
        bytes
    }

    /// Parses a header; any 40 bytes are valid.
    pub fn from_bytes(bytes: &[u8; CHUNK_HEADER_LEN]) -> Self {
        let mut id = [0; ID_LEN];
        id.copy_from_slice(&bytes[..ID_LEN]);
        Self {
            id: ChunkId::from_bytes(id),
            raw_len: u32::from_le_bytes([bytes[32], bytes[33], bytes[34], bytes[35]]),
            frame_len: u32::from_le_bytes([bytes[36], bytes[37], bytes[38], bytes[39]]),
        }
    }
}

/// The body of a `missing` request.
pub fn encode_ids<'a>(ids: impl IntoIterator<Item = &'a ChunkId>) -> Vec<u8> {
    ids.into_iter().flat_map(|id| *id.as_bytes()).collect()
}

/// Reads the body of a `missing` request, or the tail of a commit.
pub fn parse_ids(body: &[u8]) -> Result<Vec<ChunkId>, WireError> {
    let (ids, rest) = body.as_chunks::<ID_LEN>();
    if !rest.is_empty() {
        return Err(WireError::IdsLength(body.len()));
    }
    Ok(ids.iter().map(|id| ChunkId::from_bytes(*id)).collect())
}

/// A chunk that a client queries, with the proof that the client has the chunk's bytes.
///
/// A client with a token must have a chunk to learn that the node has it: ids are not secret, and the chunk may belong
/// to a cache that the token cannot read. The node computes the proof over its own copy, and reports the chunk missing
/// if it has no copy or the proofs differ.
///
/// **Shape**: id (32 bytes), then BLAKE3 of the plain bytes under a key derived from the challenge (32 bytes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkProof {
    pub id: ChunkId,
    /// Compared in constant time.
    proof: blake3::Hash,
}

impl ChunkProof {
    pub fn new(challenge: &[u8; 32], id: ChunkId, plain: &[u8]) -> Self {
        let key = blake3::derive_key(CHUNK_PROOF_CONTEXT, challenge);
        let proof = blake3::keyed_hash(&key, plain);
        Self { id, proof }
    }
}

/// The body of a `missing` request with proofs.
pub fn encode_proofs(proofs: &[ChunkProof]) -> Vec<u8> {
    let record = |proof: &ChunkProof| [*proof.id.as_bytes(), *proof.proof.as_bytes()];
    proofs.iter().flat_map(record).flatten().collect()
}

/// Reads the body of a `missing` request with proofs.
pub fn parse_proofs(body: &[u8]) -> Result<Vec<ChunkProof>, WireError> {
    let (halves, rest) = body.as_chunks::<ID_LEN>();
    let (proofs, odd) = halves.as_chunks::<2>();
    if !(rest.is_empty() && odd.is_empty()) {
        return Err(WireError::ProofsLength(body.len()));
    }
    let read = |[id, proof]: &[[u8; ID_LEN]; 2]| ChunkProof {
        id: ChunkId::from_bytes(*id),
        proof: blake3::Hash::from_bytes(*proof),
    };
    Ok(proofs.iter().map(read).collect())
}

/// Encodes the response to a `missing` request: bit `i` is `missing[i]`.
pub fn encode_bitmap(missing: &[bool]) -> Vec<u8> {
    let push = |byte: u8, bit: &bool| byte << 1 | u8::from(*bit);
    let byte = |bits: &[bool]| bits.iter().rfold(0, push);
    missing.chunks(8).map(byte).collect()
}

/// Reads the response to a `missing` request about `count` chunks.
pub fn parse_bitmap(bytes: &[u8], count: usize) -> Result<Vec<bool>, WireError> {
    if bytes.len() != count.div_ceil(8) {
        return Err(WireError::BitmapLength(bytes.len(), count));
    }
    Ok((0..count)
        .map(|i| bytes[i / 8] >> (i % 8) & 1 == 1)
        .collect())
}

/// The body of a commit. `ids` are those of all paths, in order.
pub fn encode_commit<'a>(
    request: &CommitRequest,
    ids: impl IntoIterator<Item = &'a ChunkId>,
) -> Result<Vec<u8>, WireError> {
    let json = serde_json::to_vec(request)?;
    if json.len() > COMMIT_JSON_MAX {
        return Err(WireError::CommitHead(json.len()));
    }
    let len = (json.len() as u32).to_le_bytes();
    Ok([&len[..], &json, &encode_ids(ids)].concat())
}

/// Reads the body of a commit: the request and each path's chunk ids.
///
/// **Errors**: any [`WireError`]; the number of ids must match the paths' counts.
pub fn parse_commit(body: &[u8]) -> Result<(CommitRequest, Vec<Vec<ChunkId>>), WireError> {
    let (len, rest) = body.split_first_chunk().ok_or(WireError::Truncated)?;
    let len = usize::try_from(u32::from_le_bytes(*len)).unwrap_or(usize::MAX);
    if len > COMMIT_JSON_MAX {
        return Err(WireError::CommitHead(len));
    }
    let (json, ids) = rest.split_at_checked(len).ok_or(WireError::Truncated)?;
    let request: CommitRequest = serde_json::from_slice(json)?;
    let ids = parse_ids(ids)?;
    let mut rest = &ids[..];
    let mut lists = Vec::with_capacity(request.paths.len().min(ids.len() + 1));
    for path in &request.paths {
        let list = rest.split_off(..path.chunks as usize);
        lists.push(list.ok_or(WireError::Truncated)?.to_vec());
    }
    if !rest.is_empty() {
        return Err(WireError::SurplusIds(rest.len()));
    }
    Ok((request, lists))
}

/// Computes the proof that a client has the bytes of chunks that it did not upload.
///
/// BLAKE3 keyed with the session's challenge over the plain bytes, in NAR order, of every chunk
/// that this session did not upload; a chunk that occurs twice counts twice. Knowing a hash is
/// not enough to compute it, and the challenge keeps an old proof from being used again.
pub struct PossessionHasher(Box<blake3::Hasher>);

impl PossessionHasher {
    pub fn new(challenge: &[u8; 32]) -> Self {
        Self(Box::new(blake3::Hasher::new_keyed(challenge)))
    }

    /// Adds the plain bytes of the next chunk.
    pub fn update(&mut self, plain: &[u8]) {
        self.0.update(plain);
    }

    /// The proof: 64 lower-case hexadecimal digits.
    pub fn finish(&self) -> String {
        HEXLOWER.encode(self.0.finalize().as_bytes())
    }

    /// Whether `proof` matches, compared in constant time.
    pub fn matches(&self, proof: &str) -> bool {
        let decoded = HEXLOWER.decode(proof.as_bytes());
        decoded.is_ok_and(|bytes| self.0.finalize() == bytes[..])
    }
}

#[derive(Debug, Error)]
pub enum WireError {
    #[error("body is truncated")]
    Truncated,
    /// More ids than the paths of a commit need.
    #[error("{0} chunk ids too many")]
    SurplusIds(usize),
    #[error("{0} bytes are not a whole number of chunk ids")]
    IdsLength(usize),
    #[error("{0} bytes are not a whole number of chunk proofs")]
    ProofsLength(usize),
    /// The bitmap's length does not match the request.
    #[error("bitmap of {0} bytes for {1} chunks")]
    BitmapLength(usize, usize),
    #[error("commit head of {0} bytes")]
    CommitHead(usize),
    #[error("commit head")]
    Json(#[from] serde_json::Error),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_header_survives_a_round_trip() {
        let header = ChunkHeader {
            id: ChunkId::of(b"x"),
            raw_len: 1,
            frame_len: 3,
        };
        assert_eq!(ChunkHeader::from_bytes(&header.to_bytes()), header);
    }

    #[test]
    fn chunk_proofs_keep_their_shape() {
        let id = ChunkId::of(b"data");
        let proof = ChunkProof::new(&[7; 32], id, b"data");
        let body = encode_proofs(&[proof]);
        assert_eq!(HEXLOWER.encode(&body), GOLDEN_CHUNK_PROOF);
        let other = ChunkProof::new(&[7; 32], id, b"date");
        assert_ne!(proof, other, "the id alone proves nothing");
        assert_ne!(proof, ChunkProof::new(&[8; 32], id, b"data"));
        let both = encode_proofs(&[proof, other]);
        assert_eq!(parse_proofs(&both).unwrap(), [proof, other]);
        assert!(parse_proofs(&[]).unwrap().is_empty());
        for len in [1, 32, 63, 65, 96, 127] {
            let cut = parse_proofs(&both[..len]);
            assert!(matches!(cut, Err(WireError::ProofsLength(of)) if of == len));
        }
    }

    #[test]
    fn bitmaps_round_trip_least_significant_bit_first() {
        let missing = [true, false, false, true, false, false, false, false, true];
        assert_eq!(encode_bitmap(&missing), [0b1001, 1]);
        assert_eq!(parse_bitmap(&encode_bitmap(&missing), 9).unwrap(), missing);
        assert!(parse_bitmap(&[0], 9).is_err());
        assert!(parse_bitmap(&[0, 0, 0], 9).is_err());
    }

    #[test]
    fn a_commit_body_must_have_exactly_its_ids() {
        let request = CommitRequest { paths: Vec::new() };
        let complete = encode_commit(&request, []).unwrap();
        assert_eq!(parse_commit(&complete).unwrap().0, request);
        let surplus = encode_commit(&request, [&ChunkId::of(b"x")]).unwrap();
        assert!(matches!(
            parse_commit(&surplus),
            Err(WireError::SurplusIds(1))
        ));
        let error = |body: &[u8]| parse_commit(body).unwrap_err();
        let len = complete.len();
        assert!(matches!(error(&complete[..len - 1]), WireError::Truncated));
        let cut = error(&surplus[..len + 31]);
        assert!(matches!(cut, WireError::IdsLength(31)));
        assert!(matches!(error(&[255; 8]), WireError::CommitHead(_)));
    }

    #[test]
    fn a_proof_depends_on_challenge_and_bytes() {
        let proof = |challenge: u8, bytes: &[u8]| {
            let mut possession = PossessionHasher::new(&[challenge; 32]);
            possession.update(bytes);
            possession
        };
        let right = proof(1, b"data");
        assert!(right.matches(&proof(1, b"data").finish()));
        for wrong in [
            proof(2, b"data").finish(),
            proof(1, b"dat").finish(),
            String::new(),
        ] {
            assert!(!right.matches(&wrong));
        }
        assert!(!right.matches(&right.finish().to_uppercase()));
    }

    /// Id and proof of `data` under a challenge of sevens.
    const GOLDEN_CHUNK_PROOF: &str = "28a249c2e4d3a92bc0a16ed8f1b5cf83ca20415ee12e502b096624902bbc97bd\
                                      0c71816ee245e555174c4fc3a4d600729aba23b1382bfdf6fded10c400446254";
}
