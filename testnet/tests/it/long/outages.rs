//! `status`, the web page and the alert rules agree on outages, with a real Prometheus.

use std::fs;

use serde_json::Value;
use testnet::browser::ChromiumTab;
use testnet::cluster::SwitchedNetwork;
use testnet::garage::GarageServer;
use testnet::http::Request;
use testnet::mount::MountedFileSystem;
use testnet::netns::NetnsHandle;
use testnet::nix::NixClient;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{self, soon, until};
use testnet::sys::temp_dir;

use super::with_chromium::picture;
use crate::docs::repository;

#[test]
fn the_loss_of_a_member_the_bucket_and_the_disk_is_shown_everywhere_with_garage_and_with_chromium()
{
    let mut network = SwitchedNetwork::new();
    let host = network.add_host();
    let netns = network.netns(host);
    let dir = temp_dir();
    let disk = MountedFileSystem::tmpfs(2 << 30);
    let mut garage = GarageServer::start_on(netns.clone(), network.address(host));
    let config = garage.access().config() + "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut member = TestNode::on_host(netns.clone(), &config, &[]);
    let upstream = format!(
        "[[upstream]]\nurl = {:?}\npublic-keys = [{:?}]",
        member.url("main"),
        member.public_key("main")
    );
    let mut node = TestNode::on_host(netns.clone(), &(config + &upstream), &[]);
    node.stop();
    fs::remove_dir_all(node.data_dir()).unwrap();
    std::os::unix::fs::symlink(disk.path(), node.data_dir()).unwrap();
    node.start_again();
    let problems = node.status().problems;
    assert!(problems[0].title.contains("bucket is not used"));
    member.run_ok(&["join", &node.run(&["invite"]).stdout]);

    // The shipped rules, evaluated by a Prometheus that scrapes the node.
    let rules = repository("cli/packaging/monitoring/alerts.yml");
    let scrape = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [{rules:?}]\n\
        scrape_configs: [{{ job_name: attic-node, static_configs: [{{ targets: ['{}'] }}] }}]",
        node.address()
    );
    fs::write(dir.path().join("prometheus.yml"), scrape).unwrap();
    let promtool =
        |args: &[&str]| program::run(netns.command("promtool").args(args).current_dir(&dir));
    promtool(&["check", "config", "prometheus.yml"]).succeeds();
    let prometheus = program::start(
        netns
            .command("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .current_dir(&dir),
    );
    let has_series = |query: &str| {
        until(query, || {
            promtool(&["query", "instant", "http://127.0.0.1:9090", query])
                .stdout
                .contains("=>")
        })
    };
    for query in queries().iter() {
        has_series(query);
    }

    let browser = ChromiumTab::start(&netns);
    browser.open(&format!("http://{}/#overview", node.address()));
    let is_shown = |title: &str, alert: &str| {
        browser.wait_for_text(title);
        has_series(alert);
        soon(title, || {
            Some(node.run(&["status"]).stdout).filter(|text| text.contains(title))
        })
    };
    is_shown(
        "This node is healthy",
        "absent(ALERTS{alertname!='AtticNodeDiskFills'})",
    );

    garage.kill();
    node.push(&[NixClient::host().add_file("during-an-outage", b"x")])
        .succeeds();
    let status = is_shown(
        "The bucket cannot be reached",
        "ALERTS{alertname='AtticNodeWarning'}",
    );
    assert!(
        status.contains("Not yet durable: 1 path; stalled"),
        "{status}"
    );
    assert!(
        !browser
            .wait_for_text("s3 check")
            .contains(&garage.access().endpoint)
    );
    garage.start_again();
    is_shown(
        "This node is healthy",
        "attic_node_bucket_waiting_paths == 0",
    );

    member.kill();
    let status = is_shown(
        "No other member can be reached",
        "attic_node_problems{severity='notice'} > 0 and on () absent(ALERTS{alertname!='AtticNodeDiskFills'})",
    );
    assert!(status.contains("This node is healthy"), "{status}");
    node.get(&format!("/main/{:032}.narinfo", 0));
    is_shown(
        "An upstream cache fails",
        "ALERTS{alertname='AtticNodeWarning'}",
    );

    let mut mount = std::process::Command::new("mount");
    program::run(mount.args(["-o", "remount,size=64m"]).arg(disk.path())).succeeds();
    is_shown(
        "The disk is nearly full",
        "attic_node_store_free_bytes < 1e8",
    );
    fs::write(disk.path().join("filler"), vec![0; 64 << 20]).unwrap_err();
    is_shown("The disk is full", "ALERTS{alertname='AtticNodeError'}");
    picture(&browser, "outages");
    assert!(!node.log().contains("ERROR"), "{}", node.log());

    node.kill();
    browser.wait_for_text("The node does not answer");
    has_series("ALERTS{alertname='AtticNodeDown'}");
    prometheus.kill();
}

/// The queries of the dashboard, and the metrics that the alert rules name.
fn queries() -> Vec<String> {
    let read =
        |file| fs::read_to_string(repository("cli/packaging/monitoring").join(file)).unwrap();
    let dashboard = read("dashboard.json")
        .replace("$node", ".*")
        .replace("$__rate_interval", "1m");
    let (dashboard, alerts): (Value, _) = (
        serde_json::from_str(&dashboard).unwrap(),
        read("alerts.yml"),
    );
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let alerted = alerts
        .split([' ', '(', '[', '{'])
        .filter(|word| word.starts_with("attic_node_"));
    let queries: Vec<_> = targets
        .map(|target| target["expr"].as_str().unwrap())
        .chain(alerted)
        .map(str::to_owned)
        .collect();
    assert!(queries.len() > 30);
    queries
}

#[test]
fn metrics_come_in_the_requested_format() {
    let node = TestNode::start();
    let open = "application/openmetrics-text";
    for (accept, kind) in [
        ("*/*", "text/plain"),
        (open, open),
        ("text/plain;version=0.0.4", "text/plain"),
        (&format!("{open};q=0.5,text/plain;q=0.3"), open),
    ] {
        let response = node.send(Request::get("/metrics").header("Accept", accept));
        assert!(response.header("content-type").unwrap().starts_with(kind));
        assert_eq!(response.text().ends_with("# EOF\n"), kind == open);
    }
    let lint = format!(
        "curl -sf --noproxy '*' {}/metrics | promtool check metrics",
        node.address()
    );
    program::run(std::process::Command::new("bash").args(["-o", "pipefail", "-c", &lint]))
        .succeeds();
}

#[test]
fn a_watching_status_outlasts_the_node() {
    let mut node = TestNode::start();
    assert!(node.log().lines().count() <= 5, "{}", node.log());
    assert_eq!(
        node.cli().json(&["status"])["problems"],
        serde_json::json!([])
    );
    let watch = node.cli().start(&["status", "--watch"]);
    node.stop();
    watch.wait_for_stderr("no node runs");
    watch.terminate().succeeds();
}

#[test]
fn status_names_a_clock_that_differs() {
    let ahead = [
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME", "+10m"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let wrong = TestNode::on_host(NetnsHandle::machine(), ISOLATED, &ahead);
    let alone = wrong.user_with(&[]).run_ok(&["status"]);
    alone.prints("clock is 10 minutes ahead of this machine's");
    let right = TestNode::start_founder(ISOLATED);
    wrong.run_ok(&["join", &right.run(&["invite"]).stdout]);
    let status = soon("the clocks to be compared", || {
        let text = right.run_ok(&["status"]).stdout;
        Some(text).filter(|text| text.contains("clock is 10 minutes behind the members'"))
    });
    assert!(!status.contains("is healthy"), "{status}");
}
