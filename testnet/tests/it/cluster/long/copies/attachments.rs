//! Build logs and realisations follow their path.

use std::fs;

use serde_json::json;
use testnet::cluster::ONE_COPY;
use testnet::http::Request;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use super::office::{OWN, READER, SOME, WRITER, office, wait_promised};

#[test]
fn a_reader_copies_late_attachments_and_serves_them_until_the_path_is_removed() {
    let mut cluster = office(&[(WRITER, OWN), (READER, SOME), (WRITER, SOME)]);
    let build = BuildWithAttachments::new("attachments-late", 1000);
    build.push_path(&cluster[2]);
    wait_promised(&cluster[1], 1);
    build.push_attachments(&cluster[2]);
    build.wait_copied(&cluster[1]);
    cluster[2].kill();
    until("both members to serve them", || {
        [0, 1].map(|node| build.served(&cluster[node])) == [[true; 2]; 2]
    });

    cluster[0].run_ok(&["rm", "main", &build.output.path()]);
    cluster[2].start_again();
    until("them to go", || {
        (0..3).all(|node| build.served(&cluster[node]) == [false; 2])
    });
}

#[test]
fn a_new_copy_of_a_path_brings_its_attachments() {
    let mut cluster = office(&[(WRITER, SOME)]);
    let build = BuildWithAttachments::new("attachments-early", 1000);
    build.push_path(&cluster[0]);
    build.push_attachments(&cluster[0]);
    let newcomer = cluster.add();
    cluster.admit(newcomer, &[WRITER, "*"]);
    build.wait_copied(&cluster[newcomer]);
    cluster[0].kill();
    until("it to serve them", || {
        build.served(&cluster[newcomer]) == [true; 2]
    });
}

#[test]
fn leave_hands_attachments_over_and_warns_of_a_log_that_is_too_large() {
    let cluster = office(&[(WRITER, ONE_COPY), (WRITER, ONE_COPY)]);
    let fitting = BuildWithAttachments::new("attachments-fitting", 1 << 20);
    let large = BuildWithAttachments::new("attachments-large", (1 << 20) + 1);
    for build in [&fitting, &large] {
        build.push_path(&cluster[1]);
        build.push_attachments(&cluster[1]);
    }
    cluster[1]
        .run_ok(&["leave", "--no-confirm"])
        .prints("1 build log taken over by no member");
    assert_eq!(fitting.served(&cluster[0]), [true, true]);
    assert_eq!(large.served(&cluster[0]), [false, true]);
}

#[test]
fn leave_counts_the_attachments_that_no_member_takes() {
    let cluster = office(&[(WRITER, OWN), (WRITER, SOME)]);
    let build = BuildWithAttachments::new("attachments-untaken", 1000);
    build.push_path(&cluster[1]);
    build.push_attachments(&cluster[1]);
    let left = cluster[1].cli().json(&["leave", "--no-confirm", "--force"]);
    assert_eq!(left["logs_only_here"], 1);
    assert_eq!(left["realisations_only_here"], 1);
}

struct BuildWithAttachments {
    output: SyntheticUpload,
    deriver: String,
    /// The key and bytes of the log, and of the realisation.
    attachments: [(String, Vec<u8>); 2],
}

impl BuildWithAttachments {
    fn new(name: &str, log_len: usize) -> BuildWithAttachments {
        let mut seed = TestRng::for_test(name);
        let log = seed.bytes(log_len);
        let output = SyntheticUpload::random(&mut seed, name, 1000);
        let deriver = format!("{}.drv", output.base_name());
        let id = format!("sha256:{:064x}!out", seed.bits());
        let realisation = json!({ "id": id, "outPath": output.base_name() }).to_string();
        let attachments = [
            (format!("log/{deriver}"), log),
            (format!("realisations/{id}.doi"), realisation.into_bytes()),
        ];
        BuildWithAttachments {
            output,
            deriver,
            attachments,
        }
    }

    fn push_path(&self, node: &TestNode) {
        let target = self.output.narinfo_target("main");
        let narinfo = self.output.narinfo_with("Deriver", &self.deriver);
        for request in [self.output.put_nar("main"), Request::put(&target, narinfo)] {
            node.send_as_admin(request).assert_accepted();
        }
    }

    fn push_attachments(&self, node: &TestNode) {
        for (key, bytes) in &self.attachments {
            let request = Request::put(&format!("/main/{key}"), bytes.clone());
            node.send_as_admin(request).assert_accepted();
        }
    }

    /// Looks for the keys in the packs, since a request would be passed on to the pusher.
    #[track_caller]
    fn wait_copied(&self, node: &TestNode) {
        until("copies of the attachments", || {
            let bytes: Vec<u8> = node.packs().iter().flat_map(fs::read).flatten().collect();
            let text = String::from_utf8_lossy(&bytes);
            self.attachments.iter().all(|(key, _)| text.contains(key))
        });
    }

    fn served(&self, node: &TestNode) -> [bool; 2] {
        self.attachments.each_ref().map(|(key, bytes)| {
            let response = node.get(&format!("/main/{key}"));
            assert!(response.status == 404 || response.body == *bytes, "{key}");
            response.status == 200
        })
    }
}
