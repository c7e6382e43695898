//! Creates tiny random store paths that exist only in memory. If Nix can substitute one, it provably uses this node.

use std::collections::VecDeque;

use attic_store::nar::NarWriter;
use attic_store::{NarHash, PathInfo, StorePath, StorePathHash};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use parking_lot::Mutex;

use crate::caches::Cache;
use crate::caches::content_path::store_path_hash;
use crate::caches::signatures::sign;
use crate::sys::random::random;

/// The most recent samples, each with its cache's `serial` and its NAR.
#[derive(Default)]
pub(crate) struct SamplePaths(Mutex<VecDeque<(u32, PathInfo, Bytes)>>);

impl SamplePaths {
    /// Creates and signs a sample. The caller chooses nothing about the path, so any reader may request one.
    pub(crate) fn create(&self, cache: &Cache) -> StorePath {
        let nar = nar_of_file(HEXLOWER.encode(&random::<16>()).as_bytes());
        let nar_hash = NarHash::of(&nar);
        let digest = format!("sha256:{}", nar_hash.hex());
        let hash = store_path_hash("source", &digest, &cache.settings.store_dir, SAMPLE_NAME);
        let path = StorePath::new(hash, SAMPLE_NAME).expect("the name is well-formed");
        let address = format!("fixed:r:sha256:{}", nar_hash.nix32());
        let mut info = PathInfo {
            // A content address would leave Nix's trust in the key untested, so it is only for a node without the key.
            ca: if cache.secret.is_none() {
                address.parse().ok()
            } else {
                None
            },
            ..PathInfo::new(path.clone(), nar_hash, nar.len() as u64)
        };
        sign(cache, &mut info);
        let mut samples = self.0.lock();
        samples.truncate(SAMPLES_MAX - 1);
        samples.push_front((cache.serial, info, nar.into()));
        path
    }

    pub(crate) fn find(&self, cache: &Cache, hash: &StorePathHash) -> Option<(PathInfo, Bytes)> {
        let samples = self.0.lock();
        let (_, info, nar) = samples
            .iter()
            .find(|(serial, info, _)| *serial == cache.serial && info.path.hash() == hash)?;
        Some((info.clone(), nar.clone()))
    }
}

pub(crate) fn nar_of_file(contents: &[u8]) -> Vec<u8> {
    let mut nar = Vec::new();
    let mut writer = NarWriter::new(|bytes: &[u8]| nar.extend_from_slice(bytes));
    let written = writer
        .regular(false, contents.len() as u64)
        .and_then(|()| writer.contents(contents));
    written
        .and_then(|()| writer.finish())
        .expect("the calls are in order");
    nar
}

pub(crate) const SAMPLE_NAME: &str = "attic-node-check";
const SAMPLES_MAX: usize = 32;
