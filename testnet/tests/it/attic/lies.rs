//! Uploads that do not match their metadata are refused.

use std::io::{self, Read};

use testnet::attic::{AtticApiClient, AtticError, UploadNarInfo, UploadResult};
use testnet::http::Request;
use testnet::jwt::AtticTokenClaims;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use super::TokenAcceptingNode;

/// The metadata that attic's client would send for this path.
pub(super) fn info_of(upload: &SyntheticUpload, cache: &str) -> UploadNarInfo {
    UploadNarInfo {
        cache: cache.to_owned(),
        store_path_hash: upload.hash.clone(),
        store_path: upload.path(),
        references: upload.references.clone(),
        system: None,
        deriver: None,
        sigs: Vec::new(),
        ca: None,
        nar_hash: format!("sha256:{}", upload.nar_hash().hex()),
        nar_size: upload.nar.len() as u64,
    }
}

fn api(server: &TokenAcceptingNode) -> AtticApiClient {
    let endpoint = format!("http://{}", server.node.address());
    let token = server.key.sign(&AtticTokenClaims::all("root"));
    AtticApiClient::new(&endpoint, Some(&token)).expect("a URL")
}

pub(super) fn put(
    server: &TokenAcceptingNode,
    info: &UploadNarInfo,
    nar: &[u8],
) -> Result<UploadResult, AtticError> {
    api(server).upload_path(info, nar, false)
}

/// Status of a narinfo request with all permissions.
fn status(server: &TokenAcceptingNode, path: &str) -> u16 {
    let narinfo = Request::narinfo("test", path);
    server.status(narinfo, &AtticTokenClaims::all("root"))
}

/// A reader that fails midway, like a killed client.
struct FailingReader<'a>(&'a [u8]);

impl Read for FailingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 => Err(io::ErrorKind::BrokenPipe.into()),
            len => Ok(len),
        }
    }
}

#[test]
fn a_nar_that_contradicts_its_metadata_is_refused() {
    let server = &TokenAcceptingNode::start();
    server.create(&["test"]);
    let mut seed = TestRng::for_test("compat_lies");
    let upload = SyntheticUpload::random(&mut seed, "lie", 300_000);
    let other = SyntheticUpload::random(&mut seed, "other", 300_000);
    let info = info_of(&upload, "test");
    let with = |change: &dyn Fn(&mut UploadNarInfo)| {
        let mut info = info.clone();
        change(&mut info);
        info
    };
    let nar = upload.nar.as_slice();
    let longer = [nar, &[0; 8]].concat();
    let foreign_hash = with(&|info| info.store_path_hash.clone_from(&other.hash));
    let half_hash = with(&|info| info.nar_hash.truncate(40));
    let bad_reference = with(&|info| info.references.push("../x".to_owned()));
    let rows: [(&str, UploadNarInfo, &[u8]); 9] = [
        ("another NAR", info.clone(), &other.nar),
        ("a NAR cut short", info.clone(), &nar[..nar.len() / 2]),
        ("a NAR with more behind it", info.clone(), &longer),
        ("no NAR", info.clone(), &[]),
        ("a size too small", with(&|info| info.nar_size -= 1), nar),
        ("a size too large", with(&|info| info.nar_size += 1), nar),
        ("another path's hash part", foreign_hash, nar),
        ("half a NAR hash", half_hash, nar),
        ("a reference that is no path", bad_reference, nar),
    ];
    for (what, info, nar) in rows {
        match put(server, &info, nar) {
            Err(AtticError::Refused { status, refusal }) => {
                assert_eq!((status, refusal.code), (400, 400), "{what}: {refusal:?}");
                assert_eq!(refusal.error, "RequestError", "{what}: {refusal:?}");
            }
            response => panic!("{what}: {response:?}"),
        }
        for path in [&upload, &other] {
            assert_eq!(status(server, &path.path()), 404, "{what}");
        }
    }
    put(server, &info, nar).expect("the truth is taken");
    assert_eq!(status(server, &upload.path()), 200);
}

/// An aborted upload leaves nothing visible and does not block a retry.
#[test]
fn an_upload_that_breaks_off_leaves_nothing() {
    let server = TokenAcceptingNode::start();
    server.create(&["test"]);
    let upload = SyntheticUpload::random(&mut TestRng::for_test("compat_cut"), "cut", 2_000_000);
    let api = api(&server);
    let info = info_of(&upload, "test");
    for len in [0, 100_000, upload.nar.len()] {
        for force_preamble in [false, true] {
            let nar = FailingReader(&upload.nar[..len]);
            let broken = api.upload_path(&info, nar, force_preamble);
            assert!(matches!(broken, Err(AtticError::Io(_))), "{broken:?}");
            assert_eq!(status(&server, &upload.path()), 404, "{len} bytes");
        }
    }
    let complete = api.upload_path(&info, &*upload.nar, true);
    complete.expect("it can be sent again");
    assert_eq!(status(&server, &upload.path()), 200);
}

/// The narinfo has the uploaded references and the cache's signature.
#[test]
fn a_narinfo_matches_the_upload() {
    let server = TokenAcceptingNode::start();
    server.create(&["test"]);
    let mut seed = TestRng::for_test("compat_narinfo");
    let below = SyntheticUpload::random(&mut seed, "below", 1000);
    let mut upload = SyntheticUpload::random(&mut seed, "above", 1000);
    upload.references = vec![upload.base_name(), below.base_name()];
    upload.references.sort();
    let uploaded = put(&server, &info_of(&upload, "test"), &upload.nar);
    uploaded.expect("uploaded");
    let narinfo = Request::get(&upload.narinfo_target("test"));
    let narinfo = server
        .node
        .send(narinfo.token(&server.key.sign(&AtticTokenClaims::all("root"))));
    let fields = narinfo.fields();
    assert_eq!(fields["StorePath"], upload.path());
    assert_eq!(fields["NarHash"], upload.nar_hash().to_string());
    assert_eq!(fields["NarSize"], upload.nar.len().to_string());
    assert_eq!(fields["References"], upload.references.join(" "));
    let key = server.node.public_key("test");
    let (name, _) = key.split_once(':').expect("a key has a name");
    assert!(fields["Sig"].starts_with(&format!("{name}:")), "{fields:?}");
}
