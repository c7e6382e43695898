//! The GitHub Action, on a fresh machine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use serde_json::json;
use testnet::machine::DebianContainer;
use testnet::netns::NetnsHandle;
use testnet::nginx::NginxServer;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, until};
use testnet::sys::{temp_dir, unix_time};

use super::{BY_SUDO, MachineLab, build, derivation, fetch, printed};
use crate::docs::{command, repository};
use crate::workstation::Workstation;

/// Runs the action's script as GitHub's runner does. The machine has no Node.js, so the script runs
/// outside, and its program inside.
pub(super) fn run_action(
    lab: &MachineLab,
    runner: &DebianContainer,
    user: &str,
    variables: &[(&str, &str)],
) -> ProgramOutcome {
    let [program, state] = ["program", "state"].map(|name| lab.files.path().join(name));
    let line = format!(r#"set -a; {BY_SUDO}; . /mnt/variables; attic-node "$@""#);
    let inside = runner.command(user, &line);
    let words: String = inside
        .get_args()
        .map(|word| format!("'{}' ", word.display()))
        .collect();
    let script = format!(
        "#!/bin/sh\nenv | grep -E '^(ATTIC_NODE_(TI|TO|EN)|ACTIONS_)' > \"${{0%/*}}/variables\"\nexec nsenter {words} sh \"$@\"\n"
    );
    write_script(&program, &script);
    let mut node = Command::new("node");
    node.arg(repository("cli/packaging/action/index.cjs"))
        .env("INPUT_PROGRAM", program)
        .env("GITHUB_STATE", &state);
    let saved = fs::read_to_string(&state).unwrap_or_default();
    if let Some((_, phase)) = saved.trim().rsplit_once("phase=") {
        node.env("STATE_phase", phase);
        fs::remove_file(&state).unwrap();
    }
    program::run(node.envs(variables.iter().copied()))
}

/// An identity provider on the node's loopback address, and the URL at which a job gets its token.
fn provider(
    netns: &NetnsHandle,
    lab: &MachineLab,
    root: &Path,
    audience: &str,
) -> [NginxServer; 2] {
    let directives = format!(
        "if ($http_authorization != 'Bearer of-the-job') {{ return 401; }} if ($arg_audience != {audience}) {{ return 400; }}"
    );
    let servers = netns.enter(|| {
        [
            NginxServer::serve(root),
            NginxServer::start(lab.network.address(0), root, None, &directives),
        ]
    });
    let pem = program::run(Command::new("openssl").args(["genrsa", "-traditional", "2048"]))
        .succeeds()
        .stdout;
    let key = EncodingKey::from_rsa_pem(pem.as_bytes()).unwrap();
    let issuer = servers[0].url();
    let mut public = Jwk::from_encoding_key(&key, Algorithm::RS256).unwrap();
    public.common.key_id = Some("1".to_owned());
    let header = Header {
        kid: Some("1".to_owned()),
        ..Header::new(Algorithm::RS256)
    };
    let now = unix_time().as_secs();
    let claims = json!({ "iss": issuer, "aud": audience, "sub": "job", "iat": now, "exp": now + 3600, "repository": "acme/app" });
    fs::create_dir(root.join(".well-known")).unwrap();
    for (file, value) in [
        (
            ".well-known/openid-configuration",
            json!({ "issuer": issuer, "jwks_uri": format!("{issuer}/keys") }),
        ),
        ("keys", json!({ "keys": [public] })),
        (
            "token",
            json!({ "value": encode(&header, &claims, &key).unwrap() }),
        ),
    ] {
        fs::write(root.join(file), value.to_string()).unwrap();
    }
    servers
}

fn jobs_push_what_they_build(machine: fn(&mut MachineLab) -> DebianContainer) {
    let mut lab = MachineLab::new();
    let files = temp_dir();
    let host = lab.network.add_host();
    let netns = lab.network.netns(host);
    let [issuer, github] = provider(&netns, &lab, files.path(), "office");
    let config = format!(
        "[http]\nlisten = \"0.0.0.0:7745\"\n[[cache]]\nname = \"team\"\npublic = false\n\
         [[oidc]]\nissuer = {:?}\naudience = \"office\"\nclaims = [\"repository=acme/*\"]\npull = [\"*\"]\npush = [\"*\"]",
        issuer.url()
    );
    let office = TestNode::on_host(netns, &config, &[]);
    let ticket = printed(office.run(&["invite", "--write", "main", "--open"]));
    let endpoint = format!("http://{}:7745", lab.network.address(host));
    let token_url = github.url() + "/token?version=2";
    let runner = machine(&mut lab);
    let untouched = || {
        printed(runner.root(
            "cat /etc/nix/nix.conf; ls /etc/nix /var/lib; grep -lx attic-node /proc/*/comm || true",
        ))
    };
    let before = untouched();
    let has = |cache: &str, name: &str| office.run_ok(&["ls", cache]).stdout.contains(name);

    let with_identity = [
        ("INPUT_CACHE", "team"),
        ("INPUT_ENDPOINT", &*endpoint),
        ("INPUT_AUDIENCE", "office"),
        ("ACTIONS_ID_TOKEN_REQUEST_URL", &token_url),
        ("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "of-the-job"),
    ];
    for (cache, variables) in [
        ("main", &[("INPUT_TICKET", &*ticket)][..]),
        ("team", &with_identity),
    ] {
        run_action(&lab, &runner, "root", variables).succeeds();
        let early = build(&runner, &format!("early-{cache}"));
        until("a push during the job", || has(cache, "early"));
        let delete = format!("rm -f /home/alice/result; nix-store --delete {early}");
        until("its root to go", || runner.root(&delete).status.success());
        runner
            .user(&format!("nix-store --realise {early}"))
            .succeeds();
        // It has the NAR of the first build, which the node need not be sent again.
        let half = derivation(&format!("half-{cache}"), "echo > $out");
        let path =
            printed(runner.user(&format!("nix-store --query $(nix-instantiate -E '{half}')")));
        runner
            .user(&format!(
                "nix-build -E 'let half = {half}; in {}'",
                derivation("broken", "exit 1 ${half}")
            ))
            .fails();
        run_action(&lab, &runner, "root", variables).succeeds();
        let nix = NixClient::empty()
            .on_host_of(&office)
            .substituter(&format!("http://127.0.0.1:7745/{cache}"));
        nix.trusting(&office.public_key(cache))
            .authorised(&office)
            .realise(&[&path])
            .succeeds();
        if cache == "team" {
            // Only the list of its private paths outlasts a job.
            runner
                .root_ok("cd /var/lib; rm -r attic-node-ci/pushed-privately; rmdir attic-node-ci");
        }
        assert_eq!(untouched(), before);
    }
    run_action(
        &lab,
        &runner,
        "root",
        &[("INPUT_TICKET", &ticket), ("INPUT_CACHE", "team")],
    )
    .exits_with(1);
    assert_eq!(untouched(), before);
}

#[test]
fn the_action_allows_a_job_without_rights_only_if_it_gets_no_secrets_or_asks_for_that() {
    let dir = temp_dir();
    let event = dir.path().join("event.json");
    let bot = "dependabot[bot]";
    for (name, head, actor, input, is_allowed) in [
        ("pull_request", "fork/app", "ann", "", true),
        ("pull_request", "acme/app", "ann", "false", false),
        ("pull_request_target", "fork/app", "ann", "", false),
        ("push", "fork/app", "ann", "", false),
        ("push", "acme/app", "ann", "true", true),
        ("push", "acme/app", bot, "", true),
        ("pull_request", "acme/app", bot, "", true),
        ("pull_request_target", "acme/app", bot, "", true),
        ("deployment_status", "acme/app", bot, "", true),
        ("workflow_run", "acme/app", bot, "", false),
    ] {
        let repository_of = |name| json!({ "repo": { "full_name": name } });
        let request = json!({ "pull_request": { "user": { "login": actor }, "head": repository_of(head), "base": repository_of("acme/app") } });
        fs::write(&event, request.to_string()).unwrap();
        let mut node = Command::new("node");
        node.arg(repository("cli/packaging/action/index.cjs"))
            .env("INPUT_PROGRAM", "echo")
            .env("GITHUB_STATE", dir.path().join("state"))
            .env("GITHUB_ACTOR", actor)
            .env("INPUT_ALLOW-READ-ONLY", input)
            .env("GITHUB_EVENT_NAME", name)
            .env("GITHUB_EVENT_PATH", &event);
        let called = printed(program::run(&mut node));
        assert_eq!(
            called.contains("--allow-read-only"),
            is_allowed,
            "{name} of {head} by {actor}"
        );
    }
}

#[test]
fn the_action_sends_logs_only_on_request() {
    let dir = temp_dir();
    for (input, sends_logs) in [("", false), ("false", false), ("true", true)] {
        let mut node = Command::new("node");
        node.arg(repository("cli/packaging/action/index.cjs"))
            .env("INPUT_PROGRAM", "echo")
            .env("INPUT_LOGS", input)
            .env("GITHUB_STATE", dir.path().join("state"));
        let called = printed(program::run(&mut node));
        assert_eq!(called.contains("--logs"), sends_logs, "{called}");
    }
}

#[test]
fn a_job_that_fails_has_pushed_its_builds_and_leaves_no_trace() {
    jobs_push_what_they_build(MachineLab::machine);
}

#[test]
fn a_job_that_fails_has_pushed_its_builds_with_debians_nix() {
    jobs_push_what_they_build(MachineLab::machine_with_debians_nix);
}

#[test]
fn the_action_pushes_results_that_the_runner_had_already() {
    let node = TestNode::start();
    let runner = Workstation::new();
    let path = runner.build("earlier", "echo > $out");
    let action = repository("cli/packaging/action/index.cjs");
    runner.run(&format!(
        "mount -t tmpfs none /var/lib
        export GITHUB_STATE=state INPUT_ENDPOINT=http://{} INPUT_TOKEN={} INPUT_PATHS='./missing\n./result'
        node {action:?}; STATE_phase=started node {action:?}",
        node.address(), node.token()
    )).exits_with(1).prints("not pushed: ./missing");
    node.read_complete(&path);
}

/// Stands in for sudo: it clears the environment, and logs the arguments and the variables that it keeps.
const SUDO: &str = r#"#!/bin/sh
kept=
while :; do
    case $1 in
        --preserve-env=*) for name in $(echo "${1#*=}" | tr , ' '); do kept="$kept $name=$(printenv "$name")"; done ;;
        -*) ;;
        *) break ;;
    esac
    shift
done
echo "$kept $*" >> "${0%/*}/sudo.log"
exec env -i PATH=/usr/bin:/bin HOME=/root $kept "$@"
"#;

fn write_script(file: &Path, text: &str) {
    fs::write(file, text).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn the_action_passes_secrets_through_sudo_without_getting_them_logged() {
    let runner = Workstation::new();
    write_script(&runner.file("sudo"), SUDO);
    write_script(&runner.file("program"), "#!/bin/sh\nenv\n");
    // The Action calls sudo for a user other than root who may not write /nix/var/nix, which is missing here.
    fs::write(runner.file("user.cjs"), "process.getuid = () => 1000;").unwrap();
    let action = repository("cli/packaging/action/index.cjs");
    let called = runner.run_ok(&format!(
        r#"export PATH=$PWD:$PATH GITHUB_STATE=state INPUT_PROGRAM=program INPUT_TICKET=secret-1 INPUT_TOKEN=secret-2
        export ACTIONS_ID_TOKEN_REQUEST_TOKEN=secret-3 NIX_CONFIG="it's \$secret-4"
        node --require ./user.cjs {action:?}"#
    ));
    for variable in [
        "ATTIC_NODE_TICKET=secret-1",
        "ATTIC_NODE_TOKEN=secret-2",
        "ACTIONS_ID_TOKEN_REQUEST_TOKEN=secret-3",
        "NIX_CONFIG=it's $secret-4",
    ] {
        assert!(called.stdout.contains(variable), "{called}");
    }
    let log = fs::read_to_string(runner.file("sudo.log")).unwrap();
    assert!(log.contains("ci start") && !log.contains("secret"), "{log}");
}

#[test]
fn the_manuals_commands_push_without_getting_the_ticket_logged() {
    let mut lab = MachineLab::new();
    let [office, runner] = [lab.machine(), lab.machine()];
    office.root_ok("attic-node install");
    let ticket = printed(office.root("attic-node invite --write main --open"));
    write_script(&lab.files.path().join("sudo"), SUDO);
    runner.root_ok("cp /mnt/sudo /usr/local/bin");
    let step = |ticket: &str, words: &str, options: &str| {
        let line = command("guides/ci.md", "GitLab CI and others", words);
        runner.root_ok(&format!(
            "export CI_JOB_ID=1 ATTIC_NODE_TICKET={ticket}; {line} {options}"
        ))
    };
    let start = "=- attic-node ci start";
    step("", start, "--allow-read-only").prints("runs without the cache");
    step(&ticket, start, "");
    let path = build(&runner, "app");
    step(&ticket, "CI_JOB_ID attic-node ci finish", "");
    fetch(&office, &path);
    let log = printed(runner.root("cat /usr/local/bin/sudo.log"));
    assert!(log.contains("ci finish") && !log.contains(&ticket), "{log}");
}
