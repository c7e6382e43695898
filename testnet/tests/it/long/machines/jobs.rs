//! Tests that a successful CI job has pushed its builds, with each way of installing Nix.

use testnet::http::Request;
use testnet::machine::DebianContainer;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, until};
use testnet::tools;

use super::ci::run_action;
use super::{BY_SUDO, MachineLab, PROVEN, build, derivation, package, printed, wait_for_output};
use crate::docs::{MarkdownPage, example, repository};

/// A node of the office, and a machine for jobs.
struct CiRunnerFixture {
    lab: MachineLab,
    office: TestNode,
    runner: DebianContainer,
    endpoint: String,
    token: String,
    ticket: String,
}

impl CiRunnerFixture {
    fn new() -> CiRunnerFixture {
        let mut lab = MachineLab::new();
        let host = lab.network.add_host();
        let config = "[http]\nlisten = \"0.0.0.0:7745\"";
        let office = TestNode::on_host(lab.network.netns(host), config, &[]);
        let runner = lab.machine();
        runner.root_ok("printf 'substituters =\nsandbox = false\n' >> /etc/nix/nix.conf; systemctl restart nix-daemon");
        CiRunnerFixture {
            endpoint: format!("http://{}:7745", lab.network.address(host)),
            ticket: printed(office.run(&["invite", "--write", "main", "--open"])),
            token: office.issue_token("ci", &["--pull", "main", "--push", "main"]),
            lab,
            office,
            runner,
        }
    }

    fn variables(&self, has_ticket: bool) -> String {
        if has_ticket {
            format!("export {BY_SUDO} ATTIC_NODE_TICKET={}", self.ticket)
        } else {
            format!(
                "export {BY_SUDO} ATTIC_NODE_ENDPOINT={} ATTIC_NODE_TOKEN={}",
                self.endpoint, self.token
            )
        }
    }

    /// A step of the job with this id, which has a token.
    fn step(&self, id: u32, script: &str) -> ProgramOutcome {
        self.runner.root(&format!(
            "{} CI_JOB_ID={id}; {script}",
            self.variables(false)
        ))
    }

    fn run_as(&self, user: &str, script: &str) -> ProgramOutcome {
        program::run(&mut self.runner.command(user, script))
    }

    /// As when a container is stopped.
    fn end_processes(&self) {
        until("the job's processes to end", || {
            let kill = "for id in $(grep -lx attic-node /proc/[0-9]*/comm | cut -d/ -f3); do echo $id; kill -KILL $id; done";
            self.runner.root(kill).stdout.is_empty()
        });
    }

    #[track_caller]
    fn assert_substituted(&self, path: &str) {
        let nix = NixClient::empty().on_host_of(&self.office);
        let nix = nix.substituter("http://127.0.0.1:7745/main");
        nix.trusting(&self.office.public_key("main"))
            .realise(&[path])
            .succeeds();
    }

    fn has(&self, path: &str) -> bool {
        self.office.narinfo("main", path).status == 200
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum NixInstallMode {
    BelowSystemd,
    StartedByHand,
    AsRoot,
    SingleUser,
    ContainerImage,
}

impl NixInstallMode {
    fn set_up(self, runner: &DebianContainer) {
        let stop = "systemctl stop nix-daemon.socket nix-daemon by-hand || true; rm -f /nix/var/nix/daemon-socket/socket";
        let rest = match self {
            NixInstallMode::BelowSystemd => return,
            NixInstallMode::StartedByHand => {
                "systemd-run --collect --unit by-hand $(command -v nix-daemon); until [ -S /nix/var/nix/daemon-socket/socket ]; do sleep 0.1; done"
            }
            NixInstallMode::AsRoot => "true",
            NixInstallMode::SingleUser => {
                "echo build-users-group = >> /etc/nix/nix.conf; chown -R alice /nix"
            }
            NixInstallMode::ContainerImage => {
                "mkdir -p image/etc/nix; cp /etc/nix/nix.conf image/etc/nix; ln -sf $(nix-store --add image)/etc/nix/nix.conf /etc/nix"
            }
        };
        runner.root_ok(&format!("{stop}; {rest}"));
    }

    /// Who runs a line of the recipe. With a daemon, `ci` has sudo and the build does not.
    fn user_for(self, line: &str) -> &'static str {
        match self {
            NixInstallMode::BelowSystemd | NixInstallMode::StartedByHand
                if line.contains("attic-node") =>
            {
                "root"
            }
            NixInstallMode::BelowSystemd
            | NixInstallMode::StartedByHand
            | NixInstallMode::SingleUser => "alice",
            NixInstallMode::AsRoot | NixInstallMode::ContainerImage => "root",
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct JobVariant {
    has_ticket: bool,
    ends_processes: bool,
    is_action: bool,
}

/// The steps of a recipe in the manual. `uses` stands for both steps of the Action.
fn recipe(is_action: bool) -> Vec<String> {
    let text = example(
        "guides/ci.md",
        if is_action {
            "GitHub Actions"
        } else {
            "GitLab CI and others"
        },
    );
    let steps = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- "));
    let mut steps: Vec<String> = steps
        .map(|step| step.trim_start_matches("run: ").to_owned())
        .collect();
    if is_action {
        steps.push(steps[0].clone());
    }
    steps
}

/// Runs a cell and its opposite. The five calls cover all pairs.
fn recipes_push(nix: NixInstallMode, [has_ticket, ends_processes, is_action]: [bool; 3]) {
    let site = CiRunnerFixture::new();
    for is_opposite in [false, true] {
        nix.set_up(&site.runner);
        let cell = JobVariant {
            has_ticket: has_ticket != is_opposite,
            ends_processes: ends_processes != is_opposite,
            is_action: is_action != is_opposite,
        };
        let files = || {
            printed(site.runner.root("find /etc/nix -printf '%p %l\\n' | sort; cat /etc/nix/nix.conf; find /var/lib /home -name 'attic-node-ci*' -o -name job.json"))
        };
        let before = files();
        let path = run_job(&site, nix, cell, &format!("app-{is_opposite}"));
        site.assert_substituted(&path);
        assert_eq!(files(), before, "{cell:?}");
    }
}

fn run_job(site: &CiRunnerFixture, nix: NixInstallMode, cell: JobVariant, name: &str) -> String {
    let builder = nix.user_for("nix-build");
    let mut build = derivation(name, "echo $name > $out");
    if matches!(nix, NixInstallMode::StartedByHand) {
        // That daemon does not tell the user, so only packages are pushed.
        build = build.replacen('{', "{ atticNodePublish = true;", 1);
    }
    site.run_as(builder, &format!("echo '{build}' > default.nix"))
        .succeeds();
    let inputs: &[(&str, &str)] = if cell.has_ticket {
        &[("INPUT_TICKET", &site.ticket)]
    } else {
        &[
            ("INPUT_ENDPOINT", &site.endpoint),
            ("INPUT_TOKEN", &site.token),
        ]
    };
    for step in recipe(cell.is_action) {
        if step.starts_with("uses:") {
            run_action(&site.lab, &site.runner, nix.user_for("attic-node"), inputs).succeeds();
        } else {
            let script = format!("{}; {step}", site.variables(cell.has_ticket));
            site.run_as(nix.user_for(&step), &script).succeeds();
        }
        if cell.ends_processes {
            site.end_processes();
        }
    }
    printed(site.run_as(builder, "readlink result"))
}

#[test]
fn the_recipes_push_with_a_daemon_of_systemd() {
    recipes_push(NixInstallMode::BelowSystemd, [false, false, false]);
}

#[test]
fn the_recipes_push_with_a_daemon_that_was_started_by_hand() {
    recipes_push(NixInstallMode::StartedByHand, [true, false, true]);
}

#[test]
fn a_job_fails_for_a_build_that_stays_because_the_daemon_does_not_tell_its_user() {
    let site = CiRunnerFixture::new();
    NixInstallMode::StartedByHand.set_up(&site.runner);
    let job = |script: &str| {
        site.runner
            .root(&format!("{}; {script}", site.variables(false)))
    };
    job("attic-node ci start main").succeeds();
    let build = |store: &str, name: &str| {
        let expression = derivation(name, "echo $name > $out");
        printed(job(&format!("nix-build --store {store} -E '{expression}'")).succeeds())
    };
    let (direct, unknown) = (build("local", "direct"), build("daemon", "unknown"));
    job("attic-node ci finish")
        .exits_with(1)
        .prints("-unknown: it is no package");
    assert!(site.has(&direct) && !site.has(&unknown));
}

#[test]
fn the_recipes_push_as_root_without_a_daemon() {
    recipes_push(NixInstallMode::AsRoot, [false, true, true]);
}

#[test]
fn the_recipes_push_with_a_single_user_nix() {
    recipes_push(NixInstallMode::SingleUser, [true, true, false]);
}

#[test]
fn the_recipes_push_in_a_container_image() {
    recipes_push(NixInstallMode::ContainerImage, [true, true, true]);
}

#[test]
fn a_job_with_the_daemon_of_its_host_is_refused_and_pushes_with_exec() {
    let site = CiRunnerFixture::new();
    site.runner.root_ok(
        "systemctl stop nix-daemon.socket nix-daemon; rm -f /nix/var/nix/daemon-socket/socket
        cp -r /etc/nix /srv/host
        systemd-run -p BindPaths=/srv/host:/etc/nix $(command -v nix-daemon)
        until [ -S /nix/var/nix/daemon-socket/socket ]; do sleep 0.1; done",
    );
    let job = |script: &str| {
        let variables = site.variables(false);
        site.runner.root(&format!(
            "{variables} NIX_REMOTE=daemon; unset SUDO_USER; {script}"
        ))
    };
    job("attic-node ci start main")
        .exits_with(1)
        .prints("attic-node exec main -- ");
    let app = derivation("app", "echo $name > $out");
    let path = printed(job(&format!("attic-node exec main -- nix-build -E '{app}'")).succeeds());
    assert!(site.has(&path));
}

#[test]
fn what_a_job_cannot_push_is_named_kept_and_pushed_by_the_next() {
    let mut site = CiRunnerFixture::new();
    for has_ticket in [false, true] {
        let job = |site: &CiRunnerFixture, id: u32, script: &str| {
            site.runner.root(&format!(
                "{} CI_JOB_ID={id}; {script}",
                site.variables(has_ticket)
            ))
        };
        job(&site, 1, "attic-node ci start main").succeeds();
        site.office.stop();
        let path = build(&site.runner, &format!("kept-{has_ticket}"));
        let name = path.trim_start_matches("/nix/store/");
        job(&site, 1, "attic-node ci finish --timeout 2s")
            .exits_with(1)
            .prints(&format!("still queued: {name}"));
        job(&site, 1, "attic-node ci finish").exits_with(1);
        site.runner.root_ok(&format!(
            "rm /home/alice/result; nix-collect-garbage; test -e {path}; test ! -e /var/lib/attic-node-ci/node"
        ));
        let find_token = format!(
            "grep -rlF -e {} /etc/nix /var/lib/attic-node-ci",
            site.token
        );
        site.runner.root(&find_token).exits_with(1);
        site.office.start_again();
        job(&site, 2, "attic-node ci start main; attic-node ci finish").succeeds();
        site.assert_substituted(&path);
        site.runner
            .root_ok(&format!("nix-collect-garbage; test ! -e {path}"));
    }
}

/// Regression test: a job that had no key of the private cache took its paths for public.
#[test]
fn at_night_a_job_pushes_its_own_builds_and_no_private_path() {
    let mut site = CiRunnerFixture::new();
    site.office
        .run_ok(&["cache", "create", "team", "--private"]);
    let [mut reader, signer] = ["*", "main"].map(|read| {
        let host = site.lab.network.add_host();
        let node = TestNode::on_host(site.lab.network.netns(host), "", &[]);
        let ticket = printed(
            site.office
                .run(&["invite", "--read", read, "--write", "main"]),
        );
        node.run_ok(&["join", &ticket]);
        node
    });
    let ticket = printed(
        site.office
            .run(&["invite", "--write", "main", "--write", "team", "--open"]),
    );
    let narrow = printed(
        site.office
            .run(&["invite", "--read", "main", "--write", "main", "--open"]),
    );
    let step = |script: &str| {
        site.runner.root(&format!(
            "export {BY_SUDO} ATTIC_NODE_TICKET={ticket}; {script}"
        ))
    };
    let library = package("library", "echo > $out");
    let build_referrer = |name: &str| {
        let referrer = derivation(name, &format!("echo ${{{library}}} > $out"));
        printed(
            site.runner
                .user(&format!("nix-build --no-substitute -E '{referrer}'")),
        )
    };
    let is_public = |path: &str| signer.narinfo("main", path).status == 200;

    step("attic-node ci start team").succeeds();
    let library = build(&site.runner, "library");
    step("attic-node ci finish").succeeds();
    // The later jobs must learn from members that the library is private, as they would on another runner.
    site.runner
        .root_ok("rm -r /var/lib/attic-node-ci/pushed-privately");
    let narinfo = format!("/team/{}.narinfo", &library["/nix/store/".len()..][..32]);
    until("the reader to know the library", || {
        reader.send_as_admin(Request::get(&narinfo)).status == 200
    });
    site.office.stop();

    step("attic-node ci start main").succeeds();
    let app = build_referrer("app");
    step("attic-node ci finish")
        .exits_with(1)
        .prints("which comes from a private cache");

    reader.stop();
    step("attic-node ci start main").succeeds();
    let own = build(&site.runner, "own");
    let tool = build_referrer("tool");
    step("attic-node ci finish")
        .exits_with(1)
        .prints("it waits until an administrator is on");

    // A job that cannot see private caches takes over none of these paths.
    step(&format!(
        "export ATTIC_NODE_TICKET={narrow}; attic-node ci start main; attic-node ci finish"
    ))
    .succeeds();
    assert_eq!(
        [&own, &library, &app, &tool].map(|path| is_public(path)),
        [true, false, false, false]
    );
}

#[test]
fn a_job_is_ended_only_by_itself_or_after_its_death() {
    let site = CiRunnerFixture::new();
    let conf = || printed(site.runner.root("cat /etc/nix/nix.conf"));
    let before = conf();
    site.step(1, "attic-node ci start main").succeeds();
    site.step(2, "attic-node ci start main")
        .exits_with(1)
        .prints("attic-node exec");
    site.step(2, "attic-node ci finish").exits_with(1);
    let early = build(&site.runner, "early");
    until("the push", || site.has(&early));
    site.end_processes();
    let late = build(&site.runner, "late");
    site.step(3, "attic-node ci start main").succeeds();
    site.step(1, "attic-node ci finish")
        .exits_with(1)
        .prints("a later job has taken the machine");
    site.step(3, "attic-node ci finish").succeeds();
    assert!(site.has(&late));
    assert_eq!(conf(), before);
}

#[test]
fn a_job_runs_the_operators_hook_and_leaves_out_sources_and_the_builds_of_an_exec() {
    let site = CiRunnerFixture::new();
    site.office
        .run_ok(&["cache", "create", "other", "--public"]);
    let other = site
        .office
        .issue_token("alice", &["--pull", "other", "--push", "other"]);
    site.runner.root_ok(
        "printf '#!/bin/sh\necho $DRV_PATH >> /hooked\n' > /hook; chmod +x /hook; echo post-build-hook = /hook >> /etc/nix/nix.conf",
    );
    site.runner.root_ok(&format!(
        "{}; attic-node ci start main",
        site.variables(true)
    ));
    wait_for_output(site.runner.user("attic-node status").succeeds(), "Cluster");
    wait_for_output(site.runner.user("attic-node doctor"), PROVEN);
    let own = build(&site.runner, "own");
    let source = printed(site.runner.user("nix-store --add /etc/shells"));
    let claimed = printed(site.runner.user(&format!(
        "ATTIC_NODE_TOKEN={other} attic-node --endpoint {} exec other -- nix-build -E '{}'",
        site.endpoint,
        derivation("claimed", "echo claimed > $out")
    )));
    site.runner
        .root_ok("attic-node ci finish; grep -q own.drv /hooked");
    assert_eq!(
        [&own, &source, &claimed].map(|path| site.has(path)),
        [true, false, false]
    );
    assert_eq!(site.office.narinfo("other", &claimed).status, 200);
}

#[test]
fn a_job_pushes_only_the_packages_among_the_builds_of_other_users() {
    let site = CiRunnerFixture::new();
    let build_dotfile = |user: &str, name: &str| {
        let dotfile = derivation(name, "echo > $out");
        printed(site.run_as(
            user,
            &format!("NIX_REMOTE=daemon nix-build --no-out-link -E '{dotfile}'"),
        ))
    };
    site.step(1, "unset SUDO_USER SUDO_UID; attic-node ci start main")
        .succeeds();
    let paths = [
        build_dotfile("root", "of-root"),
        build_dotfile("alice", "of-alice"),
        build(&site.runner, "package"),
    ];
    let finished = site.step(1, "attic-node ci finish").succeeds();
    assert!(!finished.stderr.contains("of-alice"), "{finished}");
    assert_eq!(
        paths.each_ref().map(|path| site.has(path)),
        [true, false, true]
    );

    site.step(2, "attic-node ci start main").succeeds();
    let own = build_dotfile("alice", "of-the-job");
    site.step(2, "attic-node ci finish").succeeds();
    assert!(site.has(&own));
}

#[test]
fn a_path_that_is_gone_before_its_push_fails_the_job() {
    let site = CiRunnerFixture::new();
    site.step(1, "attic-node ci start main").succeeds();
    site.end_processes();
    let path = build(&site.runner, "gone");
    site.runner
        .root_ok(&format!("nix-store --delete --ignore-liveness {path}"));
    site.step(1, "attic-node ci finish")
        .exits_with(1)
        .prints("gone from the store");
}

#[test]
fn a_job_without_the_right_to_push_passes_only_if_that_is_allowed() {
    let site = CiRunnerFixture::new();
    let reader = printed(site.office.run(&["invite", "--open"]));
    for variables in [
        format!("ATTIC_NODE_ENDPOINT={}", site.endpoint),
        format!(
            "ATTIC_NODE_ENDPOINT={} ATTIC_NODE_TOKEN=expired",
            site.endpoint
        ),
        format!("ATTIC_NODE_TICKET={reader}"),
    ] {
        site.runner
            .root(&format!("{variables} attic-node ci start main"))
            .fails();
        site.runner
            .root_ok(&format!(
                "{variables} attic-node ci start main --allow-read-only"
            ))
            .prints("pushes nothing");
        site.runner
            .root_ok("grep -q /main /etc/nix/nix.conf; ! grep -q hook /etc/nix/nix.conf");
        site.runner
            .root_ok("attic-node ci finish; test ! -e /var/lib/attic-node-ci");
    }
    site.runner
        .root_ok("attic-node ci start main --allow-read-only; attic-node ci finish");
}

#[test]
fn the_result_of_a_remote_builder_is_pushed_without_a_hook() {
    let site = CiRunnerFixture::new();
    site.runner.root_ok("echo 'builders = local?root=/var/remote&system-features=far - - 1 1 far\nsandbox = true\nsandbox-paths = /bin /lib /lib64? /usr' >> /etc/nix/nix.conf");
    NixInstallMode::StartedByHand.set_up(&site.runner);
    site.step(1, "attic-node ci start main").succeeds();
    let far = derivation("far", "echo far > $out").replace(
        " }",
        r#" requiredSystemFeatures = [ "far" ]; atticNodePublish = true; }"#,
    );
    let path = printed(site.runner.user(&format!("nix-build -E '{far}'")));
    site.step(1, "attic-node ci finish").succeeds();
    assert!(site.has(&path));
}

#[test]
fn a_build_that_is_collected_before_it_is_noticed_fails_the_job_and_a_failed_one_does_not() {
    let site = CiRunnerFixture::new();
    NixInstallMode::StartedByHand.set_up(&site.runner);
    site.step(1, "attic-node ci start main").succeeds();
    let failing = derivation("failing", "exit 1");
    site.runner
        .user(&format!("nix-build -E '{failing}'"))
        .fails();
    site.step(1, "attic-node ci finish").succeeds();

    site.step(2, "attic-node ci start main").succeeds();
    site.end_processes();
    build(&site.runner, "unnoticed");
    site.runner
        .root_ok("rm /home/alice/result; nix-collect-garbage");
    let finished = site.step(2, "attic-node ci finish").exits_with(1);
    assert!(!finished.stderr.contains("failing.drv"), "{finished}");
    finished.prints("unnoticed.drv");
}

/// With Nix 2.26, which needs `fallback` for it. Nix 2.8 crashes on a substituter that it has disabled.
#[test]
fn builds_work_after_the_node_of_a_job_was_killed_with_newer_nix() {
    let site = CiRunnerFixture::new();
    site.runner.use_nix(&tools::newer_nix()[0].version);
    site.runner.root_ok(&format!(
        "{}; attic-node ci start main",
        site.variables(true)
    ));
    build(&site.runner, "before");
    site.runner
        .user(&format!(
            "nix-build -E '{}'",
            derivation("asks", "echo > $out")
        ))
        .succeeds();
    site.end_processes();
    let after = derivation("after", "echo > $out");
    site.runner
        .user(&format!("nix-build -E '{after}'"))
        .succeeds();
}

#[test]
fn all_outputs_of_a_content_addressed_build_are_pushed_despite_a_collection() {
    let site = CiRunnerFixture::new();
    site.runner.root_ok("echo 'experimental-features = ca-derivations' >> /etc/nix/nix.conf; systemctl restart nix-daemon");
    let build = |name: &str| {
        let settings = r#" __contentAddressed = true; outputs = [ "out" "dev" ]; outputHashMode = "recursive"; outputHashAlgo = "sha256"; }"#;
        let expression =
            derivation(name, "echo $name > $out; echo $name dev > $dev").replace(" }", settings);
        site.runner
            .user(&format!("echo '{expression}' > {name}.nix"))
            .succeeds();
        format!(
            "nix-build --no-out-link --no-substitute /home/alice/{name}.nix; nix-collect-garbage"
        )
    };
    let variables = site.variables(false);
    let by_exec = format!(
        "{variables}; attic-node exec main -- sh -c '{}'",
        build("by-exec")
    );
    site.runner.user(&by_exec).succeeds();
    site.step(1, "attic-node ci start main").succeeds();
    site.runner.user(&build("by-job")).succeeds();
    site.step(1, "attic-node ci finish").succeeds();
    let listed = site.office.run_ok(&["ls", "main"]).stdout;
    for name in ["by-exec", "by-exec-dev", "by-job", "by-job-dev"] {
        assert!(
            listed.lines().any(|path| path.ends_with(name)),
            "{name}: {listed}"
        );
    }
}

#[test]
fn a_job_names_its_excluded_builds_and_passes_although_one_is_collected() {
    let site = CiRunnerFixture::new();
    let runner = &site.runner;
    let inputs = [
        ("INPUT_TICKET", site.ticket.as_str()),
        ("INPUT_EXCLUDE", "*.iso\n*-image\n"),
        ("INPUT_SIZE-MAX", "1 kB"),
    ];
    run_action(&site.lab, runner, "root", &inputs).succeeds();
    let image = build(runner, "disk-image");
    assert!(!site.has(&image), "the job's node offers its Nix store");
    let delete = format!("rm -f /home/alice/result; nix-store --delete {image}");
    until("its root to go", || runner.root(&delete).status.success());
    let app = build(runner, "app");
    let large = derivation("large", "printf %2000s x > $out");
    let large = printed(runner.user(&format!("nix-build -E '{large}'")));
    run_action(&site.lab, runner, "root", &inputs)
        .succeeds()
        .prints("disk-image: it matches")
        .prints("large: it exceeds");
    assert_eq!(
        [&image, &large, &app].map(|path| site.has(path)),
        [false, false, true]
    );
}

#[test]
fn a_job_fetches_from_further_caches_and_pushes_only_to_its_own() {
    let site = CiRunnerFixture::new();
    let office = &site.office;
    let runner = &site.runner;
    office.run_ok(&["cache", "create", "pr", "--public"]);
    office.run_ok(&["cache", "create", "vault", "--private"]);
    let ticket = printed(office.run(&["invite", "--read", "*", "--write", "pr", "--open"]));
    let token = office.issue_token("pr", &["--pull", "*", "--push", "pr"]);
    let settings = || printed(runner.root("cat /etc/nix/nix.conf; ls /etc/nix"));
    let before = settings();
    for (way, access) in [
        ("ticket", &[("INPUT_TICKET", &*ticket)][..]),
        (
            "token",
            &[
                ("INPUT_ENDPOINT", &*site.endpoint),
                ("INPUT_TOKEN", &*token),
            ],
        ),
    ] {
        let caches = [("INPUT_CACHE", "pr"), ("INPUT_PULL", "main\nvault")];
        let inputs = [access, &caches].concat();
        let paths = ["main", "vault"].map(|cache| {
            let name = format!("{way}-{cache}");
            let path = NixClient::host().add_file(&name, name.as_bytes());
            office.run_ok(&["push", cache, &path]);
            path
        });
        run_action(&site.lab, runner, "root", &inputs).succeeds();
        runner
            .user(&format!("nix-store --realise {}", paths.join(" ")))
            .succeeds();
        let app = build(runner, &format!("app-{way}"));
        run_action(&site.lab, runner, "root", &inputs).succeeds();
        assert_eq!(office.narinfo("pr", &app).status, 200);
        assert!(!site.has(&app));
        assert_eq!(settings(), before);
    }
    for variables in [site.variables(true), site.variables(false)] {
        let start = format!("{variables}; attic-node ci start main --pull mistyped");
        runner.root(&start).fails().prints("mistyped");
        assert_eq!(settings(), before);
        runner
            .root_ok(&format!("{start} --allow-read-only; attic-node ci finish"))
            .prints("cannot read \"mistyped\"")
            .prints("pushes each build");
    }
}

#[test]
fn a_job_that_pushes_nothing_uses_the_caches_that_it_may_read() {
    let site = CiRunnerFixture::new();
    site.office.run_ok(&["cache", "create", "pr", "--private"]);
    site.runner
        .root_ok(&format!(
            "attic-node --endpoint {} ci start pr --pull main --allow-read-only",
            site.endpoint
        ))
        .prints("cannot read \"pr\"")
        .prints("Nix uses \"main\"");
    site.runner.root_ok("grep -q /main /etc/nix/nix.conf");
}

#[test]
fn a_laptop_enters_the_shell_that_a_job_has_pinned_without_a_network() {
    let mut site = CiRunnerFixture::new();
    let page = MarkdownPage::read(&repository("docs/guides/ci.md"));
    let block = |words: &str| page.blocks("sh").find(|block| block.contains(words));
    let flakes = "export NIX_CONFIG='experimental-features = nix-command flakes'";

    let linter = derivation(
        "linter",
        "/bin/mkdir $out; echo echo no findings > $out/lint; /bin/chmod +x $out/lint",
    );
    let system = format!("{}-linux", std::env::consts::ARCH);
    let flake = format!(
        r#"{{ outputs = _: {{ devShells.{system}.default = derivation {{
            name = "app"; system = "{system}"; builder = "/bin/bash"; outputs = [ "out" ];
            PATH = "${{{linter}}}:/usr/bin"; }}; }}; }}"#
    );
    let rights = ["--pull", "main", "--push", "main", "--pin", "main"];
    site.token = site.office.issue_token("release", &rights);
    let pin = block("print-dev-env").unwrap();
    let job = format!("{flakes}; mkdir app; cd app; echo '{flake}' > flake.nix\n{pin}");
    site.step(1, &job).succeeds();

    let host = site.lab.network.size();
    let laptop = site.lab.machine();
    laptop.root_ok(&format!("attic-node install {}", site.ticket));
    until("the pin to spread", || {
        let curl = "curl -fsS http://127.0.0.1:7745/main/pins/shell";
        laptop.root(curl).status.success()
    });
    laptop.root_ok(block("dev-shell.timer").unwrap());
    laptop.root_ok("systemctl is-active dev-shell.timer");

    site.lab.network.cut(host);
    laptop.root_ok("systemctl stop attic-node; nix-collect-garbage");
    let mut spans = page.prose.split('`');
    let enter = spans.find(|span| span.starts_with("nix develop")).unwrap();
    let entered = laptop.user(&format!("{flakes}; {enter} --command lint"));
    assert_eq!(printed(entered), "no findings");
}

/// Starting Nix takes longer than a tiny build. The three processes are `ci start`, its pusher and `ci finish`.
#[test]
fn each_process_of_a_job_locates_the_store_once() {
    let fixture = CiRunnerFixture::new();
    let script = r#"set -e; cd "$(mktemp -d)"; real=$(command -v nix-instantiate)
        printf '#!/bin/sh\necho "$*" >> %s/calls\nexec %s "$@"\n' "$PWD" "$real" > nix-instantiate
        chmod +x nix-instantiate; export PATH="$PWD:$PATH"
        attic-node ci start main; attic-node ci finish; cat calls"#;
    let calls = fixture.step(1, script).succeeds().stdout;
    // The pusher may be stopped before it has run Nix.
    let queries = calls.matches("builtins.storeDir").count();
    assert!((2..=3).contains(&queries), "{calls}");
}
