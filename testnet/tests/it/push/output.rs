//! Text and JSON output of `push`.

use std::fs::File;
use std::process::Stdio;

use serde_json::json;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::{base_name, temp_dir};

use crate::support::{json_lines, root_and_leaf};

fn two_paths(name: &str) -> Vec<String> {
    let contents = TestRng::new(66).bytes(200_000);
    let one = format!("{name}-one");
    let two = format!("{name}-two");
    NixClient::host().add_files([(one, contents), (two, b"two".to_vec())])
}

#[test]
fn without_a_terminal_output_is_plain_and_matches_attic() {
    let node = TestNode::start();
    let paths = two_paths("output-words");
    let first = node.push(&paths).succeeds();
    assert!(
        !first.stderr.contains('\x1b') && !first.stderr.contains('\r'),
        "{first}"
    );
    assert_eq!(first.stdout, "", "stdout is for data");
    let first = first
        .prints("Pushing 2 paths to \"main\"")
        .prints("0 already cached, 0 in upstream");
    for path in &paths {
        assert!(first.stderr.contains(base_name(path)), "{path}: {first}");
    }
    node.push(&paths)
        .succeeds()
        .prints("2 already cached, 0 in upstream");
}

#[test]
fn json_events_name_every_path() {
    let node = TestNode::start();
    let paths = two_paths("output-json");
    let outcome = node.run_ok(&["push", "--json", "main", &paths[0], &paths[1]]);
    let events = json_lines(&outcome);
    let [plan, ends @ .., done] = events.as_slice() else {
        panic!("a plan, and how it ended: {outcome}")
    };
    let expected = json!({
        "event": "plan", "cache": "main", "send": 2, "cached": 0, "upstream": 0, "too_large": 0,
    });
    assert_eq!(*plan, expected);
    let expected = json!({
        "event": "done", "pushed": 2, "failed": 0, "cached": 0, "upstream": 0,
    });
    assert_eq!(*done, expected);
    assert_eq!(ends.len(), 2, "{outcome}");
    for (path, size) in paths.iter().zip([200_000, 3]) {
        let end = ends.iter().find(|end| end["path"] == base_name(path));
        let end = end.unwrap_or_else(|| panic!("{path}: {outcome}"));
        assert_eq!(end["event"], "path");
        assert_eq!(end["status"], "pushed");
        let nar_size = end["nar_size"].as_u64().expect("a number");
        assert!((size..size + 200).contains(&nar_size), "{end}");
        assert_eq!(end["sent_bytes"], nar_size, "{end}");
        assert!(end["millis"].is_u64(), "{end}");
    }

    let again = node.run_ok(&["push", "--json", "main", &paths[0], &paths[1]]);
    let events = json_lines(&again);
    let [plan, ends @ .., done] = events.as_slice() else {
        panic!("a plan, and what was there: {again}")
    };
    assert_eq!(plan["event"], "plan");
    assert_eq!(plan["cached"], 2);
    assert_eq!(done["event"], "done");
    assert_eq!(done["cached"], 2);
    assert_eq!(ends.len(), 2, "{again}");
    for path in &paths {
        let end = ends.iter().find(|end| end["path"] == base_name(path));
        let end = end.unwrap_or_else(|| panic!("{path}: {again}"));
        assert_eq!(end["event"], "path");
        assert_eq!(end["status"], "cached");
    }
}

#[test]
fn the_deduplicated_share_is_reported() {
    let node = TestNode::start();
    let shared = TestRng::new(67).bytes(6 << 20);
    let own = TestRng::new(68).bytes(2 << 20);
    let host = NixClient::host();
    let full = host.add_file("output-share-all", &shared);
    let same = host.build(&format!("run \"output-share-same\" ''cp {full} $out''"));
    let part = host.add_file("output-share-part", &[shared.as_slice(), &own].concat());
    node.push(&[&full]).succeeds();
    let name = base_name(&same[0]);
    node.run_ok(&["push", "main", "--no-closure", &same[0]])
        .prints(&format!("✅ {name} (deduplicated)"));
    let outcome = node.push(&[&part]).succeeds();
    let mut lines = outcome.stderr.lines();
    let line = lines.find(|line| line.contains("output-share-part"));
    let share = line.and_then(|line| line.strip_suffix("% deduplicated)")?.rsplit(' ').next());
    let share = share.and_then(|share| share.parse().ok()).unwrap_or(0.0);
    assert!((65.0..75.1f64).contains(&share), "{outcome}");
}

#[test]
fn a_terminal_gets_a_bar_with_the_total_and_then_the_bytes_saved() {
    let node = TestNode::start();
    let contents = TestRng::new(69).bytes(3 << 20);
    let paths = ["output-terminal-a", "output-terminal-b"]
        .map(|name| NixClient::host().add_file(name, &contents));
    program::run_on_terminal(&node.cli().push_command(&paths))
        .succeeds()
        .prints(" 0% of 6.00 MiB, 0 B sent: output-terminal-")
        .prints(&format!("✅ {}", base_name(&paths[0])))
        .prints("All done! 2 paths, 6.00 MiB: 3.00 MiB sent, 3.00 MiB saved");
}

/// Every skip has its reason, and the node keeps nothing open for a dry run.
#[test]
fn a_dry_run_explains_every_path() {
    let node = TestNode::with_config("[store]\nnar-size-max = \"1 MiB\"\n");
    let paths = two_paths("output-reasons");
    let large =
        NixClient::host().add_file("output-reasons-large", &TestRng::new(70).bytes(2 << 20));
    node.push(&paths[..1]).succeeds();
    let names = [&paths[0], &paths[1], &large].map(|path| base_name(path));
    let push = ["push", "main", "--dry-run", &paths[0], &paths[1], &large];
    // Same exit code as the real push.
    let dry = node.run(&push).exits_with(1);
    let mut lines: Vec<&str> = dry.lines().collect();
    lines.sort_unstable();
    let mut expected = [
        format!("skip {} (195.42 KiB): already in cache main", names[0]),
        format!("push {} (120 B): not in cache main", names[1]),
        format!(
            "fail {} (2.00 MiB): larger than the 1.00 MiB that the node takes",
            names[2]
        ),
    ];
    expected.sort_unstable();
    assert_eq!(lines, expected, "{dry}");
    let dry = dry.prints("1 path to push, 1 to skip; nothing was pushed");
    dry.prints("1 path cannot be pushed");

    let dry = node.run(&[&push[..], &["--json"]].concat()).exits_with(1);
    let events = json_lines(&dry);
    let expected = json!({
        "event": "plan", "cache": "main", "send": 1, "cached": 1, "upstream": 0, "too_large": 1,
    });
    assert_eq!(events[0], expected);
    let reason = |name: &str| {
        let event = events.iter().find(|event| event["path"] == name);
        let event = event.unwrap_or_else(|| panic!("{name}: {dry}"));
        format!("{} {}", event["status"], event["reason"])
    };
    assert_eq!(reason(names[0]), "\"skip\" \"already in cache main\"");
    assert_eq!(reason(names[1]), "\"push\" \"not in cache main\"");
    assert!(
        reason(names[2]).starts_with("\"fail\" \"larger than"),
        "{dry}"
    );
    assert_eq!(events.len(), 4, "{dry}");
    assert_eq!(node.metric("attic_node_push_sessions"), Some(0.0));
    assert_eq!(node.usage().caches[0].paths, 1);
}

#[test]
fn a_dry_run_sends_nothing() {
    let node = TestNode::start();
    let paths = two_paths("output-dry");
    let dry = node.run_ok(&["push", "--dry-run", "main", &paths[0], &paths[1]]);
    for path in &paths {
        assert!(dry.stdout.contains(base_name(path)), "{path}: {dry}");
    }
    assert_eq!(node.read(&paths[0]), NarReadResult::Absent);
    assert_eq!(node.usage().store.chunks, 0);
}

#[test]
fn paths_may_come_on_standard_input() {
    let node = TestNode::start();
    let paths = two_paths("output-stdin");
    let dir = temp_dir();
    let list = dir.path().join("list");
    let lines = format!("  {}\r\n\n{}", paths[0], paths[1]);
    std::fs::write(&list, lines).expect("write a list");
    let mut command = node.cli().command(&["push", "--stdin", "main"]);
    let list = Stdio::from(File::open(list).expect("open the list"));
    program::start_reading(&mut command, list).wait().succeeds();
    for path in &paths {
        node.read_complete(path);
    }
}

#[test]
fn without_closure_only_what_is_named_is_pushed() {
    let node = TestNode::start();
    let (root, _) = root_and_leaf("output");
    node.run_ok(&["push", "--no-closure", "main", &root]);
    assert_eq!(node.usage().caches[0].paths, 1);
    node.push(&[&root]).succeeds();
    assert_eq!(node.usage().caches[0].paths, 2);
}
