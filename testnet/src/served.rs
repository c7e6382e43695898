//! Verifies a served NAR against its narinfo.

use attic_store::hash::NarHash;

use crate::http::{Request, Response};

/// The result of reading a path. Wrong bytes panic instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NarReadResult {
    /// The complete NAR, matching its narinfo.
    Complete(Vec<u8>),
    /// 404, for the narinfo or for the NAR.
    Absent,
    /// The body ended early, and a client sees that it did.
    Cut,
}

/// Reads a path from the cache `main` as Nix would, and checks every byte. Panics on anything other
/// than a right NAR, 404, or a body that is visibly cut.
#[track_caller]
pub(crate) fn read(path: &str, send: impl Fn(Request) -> Response) -> NarReadResult {
    let fetch = |request| {
        let response = send(request);
        match (response.status, response.complete) {
            (200, true) => Ok(response),
            (200, false) => Err(NarReadResult::Cut),
            (404, _) => Err(NarReadResult::Absent),
            (status, _) => panic!("{path}: {status} {}", response.text()),
        }
    };
    let nar = fetch(Request::narinfo("main", path)).and_then(|narinfo| {
        let fields = narinfo.fields();
        let file = fetch(Request::get(&format!("/main/{}", fields["URL"])))?.body;
        assert_eq!(file.len().to_string(), fields["FileSize"], "{path}");
        let nar = match fields["Compression"].as_str() {
            "none" => file,
            "zstd" => {
                let size = fields["NarSize"].parse().expect("NarSize is a number");
                zstd::bulk::decompress(&file, size).expect("a complete body is whole zstd")
            }
            other => panic!("{path}: unexpected compression {other}"),
        };
        assert_eq!(NarHash::of(&nar).to_string(), fields["NarHash"], "{path}");
        Ok(nar)
    });
    nar.map_or_else(|failure| failure, NarReadResult::Complete)
}
