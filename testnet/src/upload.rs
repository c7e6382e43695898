//! A synthetic store path, and the HTTP requests that upload it to a cache.

use attic_store::hash::{FileHash, NarHash};

use crate::http::Request;
use crate::nar::NarNode;
use crate::seed::TestRng;

/// A store path with its NAR, as plain `nix copy --to http://…?compression=none` would upload it.
///
/// Fields are public so that a test can make any of them lie.
#[derive(Clone, Debug)]
pub struct SyntheticUpload {
    /// Hash part of the store path: 32 characters.
    pub hash: String,
    /// Name part of the store path.
    pub name: String,
    /// The NAR.
    pub nar: Vec<u8>,
    /// The upload body; by default the uncompressed NAR.
    pub file: Vec<u8>,
    /// File name extension, and the `Compression` it stands for.
    pub compression: &'static str,
    /// Base names of the paths it refers to.
    pub references: Vec<String>,
}

impl SyntheticUpload {
    /// A path holding one file, with a random hash part.
    pub fn file(seed: &mut TestRng, name: &str, contents: impl Into<Vec<u8>>) -> SyntheticUpload {
        SyntheticUpload::of_nar(seed, name, NarNode::file(contents).to_nar())
    }

    /// A path holding one file of random bytes, with a random hash part.
    pub fn random(seed: &mut TestRng, name: &str, len: usize) -> SyntheticUpload {
        let contents = seed.bytes(len);
        SyntheticUpload::file(seed, name, contents)
    }

    /// `count` [`random`](SyntheticUpload::random) paths, called `<name>-<number>`.
    pub fn many(seed: &mut TestRng, name: &str, count: usize, len: usize) -> Vec<SyntheticUpload> {
        let make = |number| SyntheticUpload::random(seed, &format!("{name}-{number}"), len);
        (0..count).map(make).collect()
    }

    /// A path with this NAR, right or wrong, and a random hash part.
    pub fn of_nar(seed: &mut TestRng, name: &str, nar: Vec<u8>) -> SyntheticUpload {
        SyntheticUpload {
            hash: attic_store::nixbase32::encode(&seed.bytes(20)),
            name: name.to_owned(),
            file: nar.clone(),
            nar,
            compression: "none",
            references: Vec::new(),
        }
    }

    /// The same path, sent as zstd.
    pub fn zstd(mut self) -> SyntheticUpload {
        self.file = zstd::encode_all(self.nar.as_slice(), 1).expect("compression in memory works");
        self.compression = "zstd";
        self
    }

    /// `<hash>-<name>`.
    pub fn base_name(&self) -> String {
        format!("{}-{}", self.hash, self.name)
    }

    /// `/nix/store/<hash>-<name>`.
    pub fn path(&self) -> String {
        format!("/nix/store/{}", self.base_name())
    }

    /// The hash of the NAR.
    pub fn nar_hash(&self) -> NarHash {
        NarHash::of(&self.nar)
    }

    /// The hash of the upload body.
    pub fn file_hash(&self) -> FileHash {
        FileHash::of(&self.file)
    }

    /// `nar/<file hash>.nar[.zst]`, as Nix names it.
    pub fn url(&self) -> String {
        let extension = if self.compression == "zstd" {
            ".zst"
        } else {
            ""
        };
        format!("nar/{}.nar{extension}", self.file_hash().nix32())
    }

    /// Target of its narinfo in `cache`.
    pub fn narinfo_target(&self, cache: &str) -> String {
        format!("/{cache}/{}.narinfo", self.hash)
    }

    /// Its narinfo, truthful.
    pub fn narinfo(&self) -> String {
        let SyntheticUpload { compression, .. } = self;
        let path = self.path();
        let url = self.url();
        let references = self.references.join(" ");
        let file_hash = self.file_hash();
        let nar_hash = self.nar_hash();
        let file_size = self.file.len();
        let nar_size = self.nar.len();
        format!(
            "StorePath: {path}\nURL: {url}\nCompression: {compression}\nFileHash: {file_hash}\n\
             FileSize: {file_size}\nNarHash: {nar_hash}\nNarSize: {nar_size}\n\
             References: {references}\n"
        )
    }

    /// Its narinfo with the value of one line replaced, or the line added.
    pub fn narinfo_with(&self, field: &str, value: &str) -> String {
        let start = format!("{field}:");
        let narinfo = self.narinfo();
        let others = narinfo.lines().filter(|line| !line.starts_with(&start));
        let others: String = others.map(|line| format!("{line}\n")).collect();
        format!("{others}{field}: {value}\n")
    }

    /// The request that uploads the NAR, without a token.
    pub fn put_nar(&self, cache: &str) -> Request {
        Request::put(&format!("/{cache}/{}", self.url()), self.file.clone())
    }

    /// The requests that upload the NAR and then the narinfo, without a token.
    pub fn requests(&self, cache: &str) -> [Request; 2] {
        let narinfo = Request::put(&self.narinfo_target(cache), self.narinfo());
        [self.put_nar(cache), narinfo]
    }
}
