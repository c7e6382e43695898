//! Which inputs hold a build back, and what ends a hold.

use std::fs;

use testnet::nix::KeyPair;
use testnet::node::TestNode;
use testnet::sys::base_name;

use super::builder::{Builder, library, linked, with};
use crate::workstation::derivation;

/// As `writeText` has it.
const LOCAL: &str = "allowSubstitutes = false;";

/// A machine whose store has a signed `stdenv`, which refers to the source `fix.patch`.
struct Distribution {
    builder: Builder,
    stdenv: String,
}

impl Distribution {
    fn new() -> Distribution {
        let key = KeyPair::generate("public-1");
        let config = format!("[nix-store]\npublic-keys = [{:?}]\n", key.public);
        let builder = Builder::with(TestNode::with_config(&config));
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
        Distribution { builder, stdenv }
    }

    fn package(&self, name: &str, script: &str) -> String {
        let stdenv = format!("stdenv = {};", self.stdenv);
        self.builder
            .build(&with(&derivation(name, script), &stdenv))
    }
}

#[test]
fn a_source_that_an_upstreams_path_refers_to_is_public() {
    let distribution = Distribution::new();
    let builder = &distribution.builder;
    let shell = distribution.package("private-shell", "echo $stdenv > $out");
    builder.push("team", &shell);
    let hello = distribution.package("hello", "echo hello > $out");
    let wrapper = distribution.package("wrapper", "echo $stdenv > $out");
    builder.flush().succeeds();
    assert!(builder.is_public(&hello) && builder.is_public(&wrapper));
    assert!(!builder.is_public(&shell));
}

#[test]
fn a_quarantined_source_of_an_upstream_stops_no_build_and_stays_out() {
    let distribution = Distribution::new();
    let builder = &distribution.builder;
    let patch = builder.path_of("./fix.patch");
    builder.push("main", &patch);
    builder.node.run_ok(&["quarantine", "main", &patch]);
    // With a signature, Nix no longer vouches for its content address.
    let key = KeyPair::generate("main-0");
    let sign = format!("nix store sign --key-file {} {patch}", key.secret_file());
    builder.run(&sign).succeeds();
    let wrapper = distribution.package("wrapper", "echo $stdenv > $out");
    builder.flush().succeeds();
    assert!(builder.is_public(&wrapper) && !builder.is_public(&patch));
}

#[test]
fn build_scripts_are_no_private_inputs_even_after_a_collection() {
    let builder = Builder::new();
    builder.run("echo a > default-builder.sh").succeeds();
    let helper = with(&derivation("builder.pl", "echo > $out"), LOCAL);
    let scripts = format!("helper = {helper}; script = ./default-builder.sh;");
    let environment = |name: &str| with(&derivation(name, "echo > $out"), &scripts);
    let private = builder.build(&environment("private"));
    builder.push("team", &format!("{private} --build-closure"));

    let helper = builder.build(&helper);
    let collect = format!("nix-store --delete --ignore-liveness {helper}");
    builder.flush().succeeds();
    let later = builder.build(&environment("later"));
    builder.run(&collect).succeeds();
    builder.flush().succeeds();
    assert!(builder.is_public(&later));

    let job = environment("job");
    let job = builder.run(&format!("attic-node exec main -- nix-build -E '{job}'"));
    let job = job.succeeds().prints("belongs to a private cache").stdout;
    assert!(builder.is_public(job.trim()));
    assert!(!builder.is_public(&helper) && !builder.is_public(&private));
}

#[test]
fn an_image_with_any_other_private_input_stays_back() {
    let builder = Builder::new();
    builder
        .run("mkdir tree tree.sh; echo a > tree/key; echo b > tree.sh/key; echo c > code.tar")
        .succeeds();
    let inputs = [
        with(&derivation("settings.json", "echo > $out"), LOCAL),
        derivation("substitutable.sh", "echo > $out"),
        "./tree".to_owned(),
        "./tree.sh".to_owned(),
        "./code.tar".to_owned(),
    ];
    let mut images = Vec::new();
    for input in inputs {
        let image = derivation("image", &format!("/bin/cp -r ${{{input}}} $out"));
        images.push(builder.build(&image));
        builder.push("team", &builder.path_of(&input));
    }
    builder.flush().fails();
    for image in images {
        assert!(!builder.is_public(&image), "{image}");
    }
}

/// A program that is held back for a private library, and that library.
fn held_back(builder: &Builder) -> (String, String) {
    let private = builder.build(&library());
    builder.push("team", &private);
    let app = builder.build(&linked("app", &library()));
    let advice = format!("publish the input with `attic-node push main {private}`");
    builder.flush().fails().prints(&advice);
    (app, private)
}

#[test]
fn either_advice_ends_a_hold() {
    for is_published in [false, true] {
        let builder = Builder::new();
        let (app, library) = held_back(&builder);
        if is_published {
            builder.push("main", &library);
        } else {
            builder.push("team", &app);
        }
        builder.flush().succeeds();
        assert_eq!(builder.is_public(&app), is_published);
        let listed = builder.node.run_ok(&["queue", "list"]);
        listed.prints("Nothing is queued");
    }
}

#[test]
fn a_hold_ends_when_an_input_is_published_that_this_machine_has_collected() {
    let builder = Builder::new();
    let (app, library) = held_back(&builder);
    let collect = format!("nix copy --to file://$PWD/copy {library}; nix-store --delete {library}");
    builder.run(&collect).succeeds();
    builder.flush().fails();
    let copy =
        format!("nix copy --no-check-sigs --from file://$PWD/copy --to $PWD/other {library}");
    builder.run(&copy).succeeds();
    builder.push("main", &format!("--store other {library}"));
    builder.flush().succeeds();
    assert!(builder.is_public(&app));
}

#[test]
fn the_derivation_of_a_queued_build_is_kept_until_that_is_judged() {
    let builder = Builder::new();
    builder.push("team", &builder.build(&library()));
    let app = builder.build(&linked("app", &library()));
    let collect = "nix-store --gc --option keep-derivations false";
    builder.run(collect).succeeds();
    builder.flush().fails().prints("-library, which comes from");
    assert!(!builder.is_public(&app));
    let left = builder
        .run(&format!("{collect} >&2; ls /nix/store"))
        .succeeds();
    assert_eq!(left.stdout, "");
}

#[test]
fn the_advice_frees_the_builds_from_a_quarantined_path_of_an_upstream() {
    let distribution = Distribution::new();
    let builder = &distribution.builder;
    let stdenv = builder.path_of(&distribution.stdenv);
    // A queued build from the second of its quarantine counts as a new one.
    builder.flush().succeeds();
    builder.push("main", &format!("{stdenv} --ignore-upstream-cache-filter"));
    builder.node.run_ok(&["quarantine", "main", &stdenv]);
    let hello = distribution.package("hello", "echo hello > $out");
    let refused = builder.flush().fails().stderr;
    let advice = refused.split("publish the input with `").nth(1).unwrap();
    builder.run(advice.split('`').next().unwrap()).succeeds();
    builder.flush().succeeds();
    assert!(builder.is_public(&hello));
}

#[test]
fn a_hold_outlasts_the_derivation_also_if_an_earlier_version_made_it() {
    for is_of_earlier_version in [false, true] {
        let builder = Builder::new();
        let (app, library) = held_back(&builder);
        if is_of_earlier_version {
            let pending = builder.node.data_dir().join("queue/pending");
            let text = fs::read_to_string(&pending).unwrap();
            assert!(text.contains("held_for"));
            let text = text.replace("\"hold\"", "\"later\"");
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
            builder.flush().fails().prints(base_name(&library));
        }
        assert!(!builder.is_public(&app) && !builder.is_public(&wrapper));
    }
}

#[test]
fn a_build_without_its_derivation_is_pushed_with_one_warning() {
    let builder = Builder::new();
    let paths = ["one", "two"].map(|name| builder.build(&derivation(name, "echo > $out")));
    builder.run("rm /nix/store/*.drv").succeeds();
    let flushed = builder.flush().succeeds();
    assert_eq!(flushed.stderr.matches("cannot be judged").count(), 1);
    assert!(paths.iter().all(|path| builder.is_public(path)));
}
