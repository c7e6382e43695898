//! Tests which inputs make an automatic push hold a build back, and what releases the build.

use std::fs;

use testnet::nix::NixKeyPair;
use testnet::node::TestNode;
use testnet::sys::base_name;

use super::builder::{QueueingMachine, library, linked, with};
use crate::workstation::derivation;

/// A machine whose store has a signed `stdenv`, which refers to the source `fix.patch`.
struct StdenvFixture {
    builder: QueueingMachine,
    stdenv: String,
}

impl StdenvFixture {
    fn new() -> StdenvFixture {
        let key = NixKeyPair::generate("public-1");
        let config = format!("[nix-store]\npublic-keys = [{:?}]\n", key.public);
        let builder = QueueingMachine::with(TestNode::with_config(&config));
        builder.run("echo a > fix.patch").succeeds();
        let stdenv = derivation("stdenv", "echo ${./fix.patch} > $out");
        let path = builder.build(&stdenv);
        let sign = format!("nix store sign --key-file {} {path}", key.secret_file());
        builder.run(&sign).succeeds();
        let skip = [
            "cache",
            "configure",
            "main",
            "--skip-signed-by",
            &key.public,
        ];
        builder.node.run_ok(&skip);
        StdenvFixture { builder, stdenv }
    }

    fn package(&self, name: &str, script: &str) -> String {
        let stdenv = format!("stdenv = {};", self.stdenv);
        self.builder
            .build(&with(&derivation(name, script), &stdenv))
    }
}

#[test]
fn a_source_that_an_upstreams_path_refers_to_is_public() {
    let distribution = StdenvFixture::new();
    let builder = &distribution.builder;
    let shell = distribution.package("private-shell", "echo $stdenv > $out");
    builder.push("team", &shell);
    let hello = distribution.package("hello", "echo hello > $out");
    let wrapper = distribution.package("wrapper", "echo $stdenv > $out");
    builder.flush_all().succeeds();
    assert!(builder.is_public(&hello) && builder.is_public(&wrapper));
    assert!(!builder.is_public(&shell));
}

#[test]
fn a_quarantined_source_of_an_upstream_stops_no_build_and_stays_out() {
    let distribution = StdenvFixture::new();
    let builder = &distribution.builder;
    let patch = builder.path_of("./fix.patch");
    builder.push("main", &patch);
    builder.node.run_ok(&["quarantine", "main", &patch]);
    // With a signature, Nix no longer vouches for its content address.
    let key = NixKeyPair::generate("main-0");
    let sign = format!("nix store sign --key-file {} {patch}", key.secret_file());
    builder.run(&sign).succeeds();
    let wrapper = distribution.package("wrapper", "echo $stdenv > $out");
    builder.flush_all().succeeds();
    assert!(builder.is_public(&wrapper) && !builder.is_public(&patch));
}

/// A program that is held back for a private library, and that library.
fn held_back(builder: &QueueingMachine) -> (String, String) {
    let private = builder.build(&library());
    builder.push("team", &private);
    let app = builder.build(&linked("app", &library()));
    let advice = format!("publish it with `attic-node push main {app}`");
    builder.flush_all().fails().prints(&advice);
    (app, private)
}

#[test]
fn publishing_its_input_or_pushing_it_privately_releases_a_held_back_build() {
    for is_published in [false, true] {
        let builder = QueueingMachine::new();
        let (app, library) = held_back(&builder);
        if is_published {
            builder.push("main", &library);
        } else {
            builder.push("team", &app);
        }
        builder.flush_all().succeeds();
        assert_eq!(builder.is_public(&app), is_published);
        let listed = builder.node.run_ok(&["queue", "list"]);
        listed.prints("Nothing is queued");
    }
}

#[test]
fn a_held_back_build_is_released_when_a_collected_input_is_published() {
    let builder = QueueingMachine::new();
    let (app, library) = held_back(&builder);
    let collect = format!("nix copy --to file://$PWD/copy {library}; nix-store --delete {library}");
    builder.run(&collect).succeeds();
    builder.flush_all().fails();
    let copy =
        format!("nix copy --no-check-sigs --from file://$PWD/copy --to $PWD/other {library}");
    builder.run(&copy).succeeds();
    builder.push("main", &format!("--store other {library}"));
    builder.flush_all().succeeds();
    assert!(builder.is_public(&app));
}

#[test]
fn the_derivation_of_a_queued_build_is_kept_until_the_build_is_evaluated() {
    let builder = QueueingMachine::new();
    builder.push("team", &builder.build(&library()));
    let app = builder.build(&linked("app", &library()));
    let collect = "nix-store --gc --option keep-derivations false";
    builder.run(collect).succeeds();
    builder
        .flush_all()
        .fails()
        .prints("-library, which comes from");
    assert!(!builder.is_public(&app));
    let left = builder
        .run(&format!("{collect} >&2; ls /nix/store"))
        .succeeds();
    assert_eq!(left.stdout, "");
}

#[test]
fn no_advice_lifts_a_quarantine() {
    let distribution = StdenvFixture::new();
    let builder = &distribution.builder;
    let stdenv = builder.path_of(&distribution.stdenv);
    let bad = builder.build(&library());
    // A queued build from the second of its quarantine counts as a new one.
    builder.flush_all().succeeds();
    builder.push("main", &format!("{stdenv} --ignore-upstream-cache-filter"));
    builder.node.run_ok(&["quarantine", "main", &stdenv, &bad]);
    let hello = distribution.package("hello", "echo hello > $out");
    builder.build(&derivation(
        "wrapper",
        &format!("echo ${{{}}} > $out", library()),
    ));
    let refused = builder.flush_all().fails().stderr;
    assert!(!refused.contains("attic-node push"), "{refused}");
    let line = refused.lines().find(|line| line.contains("-hello: "));
    builder
        .run(line.unwrap().split('`').nth(1).unwrap())
        .succeeds();
    builder
        .run(&format!("test ! -e {hello} -a ! -e {stdenv}"))
        .succeeds();
    assert!(!builder.is_public(&stdenv) && !builder.is_public(&bad));
}

#[test]
fn a_build_stays_held_back_without_its_derivation_also_if_an_earlier_version_held_it_back() {
    for is_of_earlier_version in [false, true] {
        let builder = QueueingMachine::new();
        let (app, library) = held_back(&builder);
        if is_of_earlier_version {
            let pending = builder.node.data_dir().join("queue/pending");
            let text = fs::read_to_string(&pending).unwrap();
            assert!(text.contains("held_for"));
            let text = text.replace("\"hold\"", "\"later\"");
            let text = text.replace("it was built with", "it may have parts of its input");
            fs::write(pending, text.replace("held_for", "unknown")).unwrap();
        }
        let collect = format!(
            "nix-store --realise {app} --add-root result; nix-store --gc --option keep-derivations false; \
             [ ! -e {library} ]"
        );
        builder.run(&collect).succeeds();
        let wrapper = derivation(
            "wrapper",
            &format!("echo ${{builtins.storePath {app}}} > $out"),
        );
        let wrapper = builder.build(&wrapper);
        for _ in 0..2 {
            builder.flush_all().fails().prints(base_name(&library));
        }
        assert!(!builder.is_public(&app) && !builder.is_public(&wrapper));
    }
}

#[test]
fn a_build_without_its_derivation_is_pushed_with_one_warning() {
    let builder = QueueingMachine::new();
    let paths = ["one", "two"].map(|name| builder.build(&derivation(name, "echo > $out")));
    builder.run("rm /nix/store/*.drv").succeeds();
    let flushed = builder.flush_all().succeeds();
    assert_eq!(flushed.stderr.matches("cannot be judged").count(), 1);
    assert!(paths.iter().all(|path| builder.is_public(path)));
}
