//! *Notes* are records that add signatures to paths which are already published, for example after a key rotation.

use attic_store::{Signature, StorePathHash};

use crate::ids::CacheId;
use crate::record::path::WireSignature;

/// New signatures for paths of a cache. A note publishes no path: it applies only to a live path record for which its
/// signatures are valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignatureNotes {
    pub cache: CacheId,
    /// The names of keys that have expired. No path of the cache is served with their signatures.
    pub ended_keys: Vec<String>,
    pub paths: Vec<AddedPathSignatures>,
}

/// Signatures for one path. They replace its author's earlier note.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddedPathSignatures {
    pub hash: StorePathHash,
    pub signatures: Vec<Signature>,
}

type WireAddedSignatures<'a> = (
    CacheId,
    Vec<String>,
    Vec<(StorePathHash, Vec<WireSignature<'a>>)>,
);

impl SignatureNotes {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut paths = Vec::new();
        for note in &self.paths {
            let signatures = note.signatures.iter().map(WireSignature::new).collect();
            paths.push((note.hash, signatures));
        }
        let wire: WireAddedSignatures<'_> = (self.cache, self.ended_keys.clone(), paths);
        postcard::to_vec(&wire).expect("plain data")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ((cache, ended_keys, wire), _) =
            postcard::take_from_bytes::<WireAddedSignatures<'_>>(bytes).ok()?;
        let mut paths = Vec::new();
        for (hash, signatures) in wire {
            let parsed = signatures.iter().map(WireSignature::parse);
            let signatures = parsed.collect::<Option<_>>()?;
            paths.push(AddedPathSignatures { hash, signatures });
        }
        Some(Self {
            cache,
            ended_keys,
            paths,
        })
    }
}
