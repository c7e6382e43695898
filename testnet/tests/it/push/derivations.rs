//! Derivations with several outputs, of which a build needs only some.

use testnet::cli::CliUser;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::ProgramOutcome;
use testnet::sys::unix_time;

use crate::support::narinfo_status;

/// An application that needs the output `out` of a library, but not its `doc`.
struct MultiOutputProject {
    app: String,
    library: String,
    out: String,
    doc: String,
}

impl MultiOutputProject {
    fn built() -> MultiOutputProject {
        let nix = NixClient::host();
        let salt = unix_time().as_nanos();
        let library = format!(
            r#"derivation {{ name = "library"; outputs = [ "out" "doc" ]; system = builtins.currentSystem;
            builder = "/bin/sh"; args = [ "-c" "echo {salt} > $out; echo words > $doc" ]; }}"#
        );
        let app = format!(r#"run "app" "read x < ${{{library}}}; echo $x > $out""#);
        nix.build(&app);
        let library = nix.instantiate(&library);
        let mut outputs = nix.query("--outputs", &[&library]);
        outputs.sort_by_key(|path| path.ends_with("-doc"));
        let [out, doc] = outputs.try_into().unwrap();
        MultiOutputProject {
            app: nix.instantiate(&app),
            library,
            out,
            doc,
        }
    }
}

fn user_who_builds(node: &TestNode) -> CliUser {
    let settings = "build-users-group =\nsandbox = false\nsubstituters =";
    node.user_with(&[
        ("ATTIC_NODE_TOKEN", &node.token()),
        ("NIX_CONFIG", settings),
    ])
}

#[test]
fn a_build_closure_has_only_the_outputs_that_the_build_uses() {
    let node = TestNode::start();
    let project = MultiOutputProject::built();
    let push = ["push", "main", &project.app, "--build-closure"];
    user_who_builds(&node).run_ok(&push);
    assert_eq!(narinfo_status(&node, &project.out), 200);
    assert_eq!(narinfo_status(&node, &project.doc), 404);

    let nix = NixClient::host();
    nix.run_ok("nix-store", &["--delete", &project.doc]);
    user_who_builds(&node).run_ok(&push);
    assert!(!nix.has(&project.doc), "the library was built again");
}

#[test]
fn doctor_looks_for_the_outputs_that_nix_wants() {
    let node = TestNode::start();
    let project = MultiOutputProject::built();
    node.push(&[&project.out]).succeeds();
    let doctor = |outputs: &str| node.run(&["doctor", &format!("{}{outputs}", project.library)]);
    let misses_doc = |outcome: ProgramOutcome| outcome.stdout.contains("Nobody offers library-doc");
    for outputs in ["", "!out", "^out"] {
        assert!(
            doctor(outputs).stdout.contains("serves library"),
            "{outputs}"
        );
        assert!(!misses_doc(doctor(outputs)), "{outputs}");
    }
    for outputs in ["!doc", "^out,doc", "^*"] {
        assert!(misses_doc(doctor(outputs)), "{outputs}");
    }
    doctor("^man").fails().prints("no output \"man\"");

    node.push(&[format!("{}!doc", project.library)]).succeeds();
    assert_eq!(narinfo_status(&node, &project.doc), 200);
}

#[test]
fn a_failed_input_is_named_with_its_cause() {
    let node = TestNode::start();
    let app = NixClient::host().instantiate(
        r#"let tool = run "tool" "echo no compiler; exit 3"; library = run "library" ": ${tool}"; in run "app" ": ${library}""#,
    );
    user_who_builds(&node)
        .run(&["push", "main", &app, "--build-closure"])
        .fails()
        .prints("-tool.drv")
        .prints("exit code 3");
}
