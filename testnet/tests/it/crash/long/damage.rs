//! Flipped bytes are found, never served, and healed by the next push.

use std::fs::{self, File};
use std::path::Path;

use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::env_number;
use testnet::upload::SyntheticUpload;

use crate::support::{assert_serves, flip_bits};

/// A node with forty paths in several packs.
struct FilledNode {
    node: TestNode,
    uploads: Vec<SyntheticUpload>,
}

impl FilledNode {
    fn new(seed: &mut TestRng) -> FilledNode {
        let node = TestNode::with_config("[store]\npack-size = \"2 MiB\"\n");
        let uploads = SyntheticUpload::many(seed, "filled", 40, 300_000);
        let filled = FilledNode { node, uploads };
        filled.push_all();
        filled
    }

    fn push_all(&self) {
        for upload in &self.uploads {
            self.node.publish("main", upload);
        }
    }

    /// Reads every path and counts those that are absent or cut. Panics on wrong bytes.
    #[track_caller]
    fn missing(&self) -> usize {
        let is_intact = |upload: &&SyntheticUpload| match self.node.read(&upload.path()) {
            NarReadResult::Complete(nar) => nar == upload.nar,
            NarReadResult::Absent | NarReadResult::Cut => false,
        };
        self.uploads.len() - self.uploads.iter().filter(is_intact).count()
    }
}

/// Flips `count` random bits in every pack.
fn corrupt(node: &TestNode, count: u64, seed: &mut TestRng) {
    node.packs().iter().for_each(|pack| flip(pack, count, seed));
}

/// Flips one bit at each of `count` random places of a file.
fn flip(file: &Path, count: u64, seed: &mut TestRng) {
    let len = fs::metadata(file).expect("a pack").len();
    for _ in 0..count {
        flip_bits(file, seed.below(len), 1 << seed.below(8));
    }
}

fn flipped_bytes_are_never_served(test: &str, restart: bool) {
    let mut seed = TestRng::for_test(test);
    let mut filled = FilledNode::new(&mut seed);
    if restart {
        filled.node.kill();
        corrupt(&filled.node, 3, &mut seed);
        filled.node.start_again();
    } else {
        corrupt(&filled.node, 3, &mut seed);
    }
    assert!(filled.missing() > 0, "three flips in each pack hit nobody");
    // Once damage is detected, the response is a 404 rather than a cut body.
    for upload in &filled.uploads {
        let served = filled.node.read(&upload.path());
        assert_ne!(served, NarReadResult::Cut, "{}", upload.name);
    }
    filled.push_all();
    assert_eq!(filled.missing(), 0, "a push heals everything");
}

#[test]
fn bytes_flipped_under_a_running_node_are_never_served() {
    flipped_bytes_are_never_served("repairing_running", false);
}

#[test]
fn bytes_flipped_under_a_stopped_node_are_never_served() {
    flipped_bytes_are_never_served("repairing_stopped", true);
}

#[test]
fn verify_finds_what_is_damaged_and_what_was_healed() {
    let mut seed = TestRng::for_test("repairing_verify");
    let filled = FilledNode::new(&mut seed);
    let cli = filled.node.cli();
    cli.run_ok(&["verify"]);
    corrupt(&filled.node, 3, &mut seed);
    let found = cli
        .run(&["verify", "--repair", "--json"])
        .exits_with(1)
        .json();
    let damaged = found["damaged_nars"].as_u64().expect("a number");
    let listed = found["damaged"].as_array().expect("a list");
    assert!(damaged > 0 && listed.len() as u64 == damaged, "{found}");
    assert_eq!(
        filled.missing() as u64,
        damaged,
        "exactly these are not served"
    );
    filled.push_all();
    assert_eq!(filled.missing(), 0, "a push heals everything");
    // The damaged copies are garbage now.
    cli.run_ok(&["gc", "--full"]);
    cli.run_ok(&["verify"]);
}

/// `push --recheck` finds and heals damage that no read has detected.
#[test]
fn a_native_push_heals_undiscovered_damage() {
    let mut node = TestNode::start();
    let contents = TestRng::new(81).bytes(6 << 20);
    let path = NixClient::host().add_file("repairing-native", &contents);
    node.push(&[&path]).succeeds();
    for round in 0..3 {
        node.kill();
        let mut seed = TestRng::new(round);
        corrupt(&node, 2, &mut seed);
        node.start_again();
        node.run_ok(&["push", "main", &path, "--recheck"]);
        node.read_complete(&path);
        // After a read detects the damage, a plain push heals it.
        node.kill();
        corrupt(&node, 2, &mut seed);
        node.start_again();
        let _ = node.read(&path);
        node.push(&[&path]).succeeds();
        node.read_complete(&path);
    }
}

/// After the push, the superseded corrupt copies no longer count as damage, and `--repair` drops
/// them.
#[test]
fn a_plain_push_heals_what_verify_found() {
    let node = TestNode::start();
    let path =
        NixClient::host().add_file("repairing-verify-push", &TestRng::new(82).bytes(6 << 20));
    node.push(&[&path]).succeeds();
    for round in 0..3 {
        let mut seed = TestRng::new(100 + round);
        corrupt(&node, 3, &mut seed);
        let found = node.run(&["verify", "--json"]).exits_with(1).json();
        assert_eq!(found["damaged_nars"], 1, "{found}");
        assert_eq!(node.read(&path), NarReadResult::Absent, "round {round}");
        node.push(&[&path]).succeeds();
        node.read_complete(&path);
        let healed = node.run_ok(&["verify", "--json"]).json();
        assert!(
            healed["spare_records"].as_u64() > Some(0),
            "round {round}: {healed}"
        );
        node.run_ok(&["verify", "--repair"]);
        let clean = node.run_ok(&["verify", "--json"]).json();
        assert_eq!(clean["spare_records"], 0, "round {round}: {clean}");
    }
}

/// Whatever happens to a pack, a NAR is whole or 404. A pack that is deleted or cut is
/// noticed before the status line. Only bytes that rot in place can cut a body short, once: after
/// that the NAR is 404 until it is pushed again.
///
/// `ATTIC_NODE_TEST_DAMAGES` sets the number of rounds (default 30).
#[test]
fn a_large_nar_is_complete_or_404_and_cut_at_most_once() {
    let damages = env_number("ATTIC_NODE_TEST_DAMAGES", 30);
    let mut seed = TestRng::for_test("failure_large");
    let mut node = TestNode::with_config("[store]\npack-size = \"1 MiB\"\n");
    let uploads = SyntheticUpload::many(&mut seed, "large", 3, 4 << 20);
    let mut reads = 0;
    let mut cuts = 0;
    let mut absent = 0;
    let mut history = String::new();
    for round in 0..damages {
        for upload in &uploads {
            node.publish("main", upload);
            assert_serves(&node, upload);
        }
        let restart = seed.below(2) == 0;
        let rot = seed.below(3) == 0;
        if restart {
            node.kill();
        }
        let packs = node.packs();
        let pack = &packs[seed.below(packs.len() as u64) as usize];
        let len = fs::metadata(pack).expect("a pack").len();
        let what = if rot {
            flip(pack, 1, &mut seed);
            "a byte flipped".to_owned()
        } else if seed.below(2) == 0 {
            fs::remove_file(pack).expect("remove a pack");
            "removed".to_owned()
        } else {
            let file = File::options().write(true).open(pack).expect("open a pack");
            let cut = seed.below(len);
            file.set_len(cut).expect("cut it");
            format!("cut at {cut}")
        };
        history += &format!(
            "round {round}: restart {restart}, {} of {len} bytes {what}\n",
            pack.display()
        );
        if restart {
            node.start_again();
        }
        for upload in &uploads {
            match node.read(&upload.path()) {
                NarReadResult::Complete(nar) => assert_eq!(nar, upload.nar),
                NarReadResult::Absent => absent += 1,
                NarReadResult::Cut => {
                    assert!(rot, "cut although no byte rots in this round\n{history}");
                    cuts += 1;
                }
            }
            assert_ne!(node.read(&upload.path()), NarReadResult::Cut, "{history}");
            reads += 1;
        }
    }
    println!("{reads} first reads: {absent} absent, {cuts} cut");
    assert!(absent > 0, "nothing was ever hit");
}

/// Packs are the source of truth; the rest of the store can be rebuilt.
#[test]
fn a_lost_index_is_rebuilt_from_packs() {
    let mut filled = FilledNode::new(&mut TestRng::for_test("rebuild"));
    assert!(filled.node.stop().success());
    filled.node.run_ok(&["verify", "--rebuild-index"]);
    filled.node.start_again();
    assert_eq!(filled.missing(), 0);

    filled.node.kill();
    delete_all_but_packs(&filled.node);
    filled.node.run_ok(&["verify", "--rebuild-index"]);
    filled.node.start_again();
    assert_eq!(filled.missing(), 0);
}

/// A pack that ends in the middle of a record, as after a power failure.
#[test]
fn a_torn_pack_loses_only_what_is_torn() {
    let mut seed = TestRng::for_test("torn");
    let mut filled = FilledNode::new(&mut seed);
    filled.node.kill();
    let packs = filled.node.packs();
    let torn = usize::try_from(seed.below(packs.len() as u64)).expect("an index");
    let len = fs::metadata(&packs[torn]).expect("a pack").len();
    let file = File::options()
        .write(true)
        .open(&packs[torn])
        .expect("open a pack");
    file.set_len(len / 2).expect("cut it");
    filled.node.start_again();
    let missing = filled.missing();
    assert!(
        (1..filled.uploads.len()).contains(&missing),
        "{missing} are missing"
    );
    filled.push_all();
    assert_eq!(filled.missing(), 0, "a push heals everything");
}

/// Removes every store directory except the packs, including the index.
fn delete_all_but_packs(node: &TestNode) {
    let store_dir = node.data_dir().join("store");
    let pack_dir = store_dir.join("packs");
    for entry in fs::read_dir(store_dir).expect("list the store").flatten() {
        if entry.path() != pack_dir && entry.path().is_dir() {
            fs::remove_dir_all(entry.path()).expect("delete a directory");
        }
    }
}
