//! The web page in Chromium. Pictures of each view are left in `target/tmp/page`.

use std::collections::BTreeSet;
use std::path::Path;

use attic_node_core::api::advice;
use serde_json::Value;
use tempfile::TempDir;
use testnet::browser::ChromiumTab;
use testnet::cluster::{ProcessCluster, SwitchedNetwork};
use testnet::http::Request;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::sharing::SharingCluster;
use testnet::sys::{hash_part, temp_dir};
use testnet::upload::SyntheticUpload;

use crate::cluster::claims::await_claim;
use crate::inspect::library_and_app;
use crate::sharing::LONG_DEADLINE;

mod changes;
mod visitors;

pub(crate) fn picture(browser: &ChromiumTab, name: &str) {
    browser.save_screenshots(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("page"), name);
}

/// A node with a socket for guests takes itself for its machine's service.
fn start_service() -> (TestNode, TempDir, SwitchedNetwork) {
    let dir = temp_dir();
    let socket = dir.path().join("guest.sock").display().to_string();
    let mut network = SwitchedNetwork::new();
    let host = network.add_host();
    let variables = [("ATTIC_NODE_HTTP_GUEST_SOCKET", socket.as_str())];
    let node = TestNode::on_host(network.netns(host), "", &variables);
    (node, dir, network)
}

#[test]
fn the_page_of_a_service_does_not_advise_its_machine_to_pin_keys() {
    let (node, _dir, _network) = start_service();
    let browser = ChromiumTab::start(node.netns());
    browser.open(&format!("http://localhost:{}", node.address().port()));
    let token_file = node.data_dir().join("admin-token");
    browser.wait_for_text(&format!("sudo cat {}", token_file.display()));
    picture(&browser, "first-visit");
    browser.press("Use this cache");
    let text = browser.wait_for_text("sudo attic-node use main --system");
    assert!(!text.contains(&node.public_key("main")), "{text}");
    assert!(
        text.contains("attic-node status") && !text.contains("for a token"),
        "{text}"
    );
}

#[test]
fn the_page_gives_the_advice_of_the_command_line() {
    let (node, _dir, _network) = start_service();
    node.run_ok(&["cache", "create", "team", "--private"]);
    let (library, app) = library_and_app("advice");
    node.push(&[&app]).succeeds();
    let browser = ChromiumTab::start(node.netns());
    let page = format!("http://localhost:{}", node.address().port());
    browser.open(&page);
    browser.submit("Token", &node.token());
    browser.wait_for_text("Sign out");

    browser.open(&format!("{page}/#use"));
    browser.wait_for_text("services.attic-node.privateCaches");
    browser.evaluate("document.querySelector('details').open = true");
    let text = browser.wait_for_text("http.listen");
    assert!(!text.contains("extra-substituters"), "{text}");

    browser.open(&format!("{page}/#machines"));
    browser.wait_for_text("Make a ticket");
    browser.evaluate("document.querySelectorAll('select')[1].value = 'main'");
    browser.press("Make a ticket");
    browser.wait_for_text("--push main --build-once");

    let name = library.rsplit('/').next().unwrap();
    browser.open(&format!("{page}/#paths/main/{name}"));
    browser.press("Delete");
    let text = browser.wait_for_text(advice::NEEDED_PATHS);
    assert!(text.contains(app.rsplit('/').next().unwrap()), "{text}");
}

#[test]
fn a_visitor_sets_nix_up_and_an_admin_runs_the_cluster() {
    let nodes = ProcessCluster::new(2);
    let node = &nodes[0];
    let browser = ChromiumTab::start(nodes[0].netns());
    node.run_ok(&["cache", "create", "hidden", "--private"]);
    let press = |labels: [&str; 2]| labels.iter().for_each(|label| browser.press(label));
    let site = format!("http://localhost:{}", node.address().port());
    browser.open(&format!("{site}/hidden"));
    browser.wait_for_text("No public cache is called");
    for page in ["/main/", "/#use"] {
        browser.open(&format!("{site}{page}"));
        let text = browser.wait_for_text(&format!("extra-substituters = {site}/main\n"));
        assert!(
            text.contains(&node.public_key("main"))
                && text.contains("This node is healthy")
                && !text.contains("hidden")
        );
    }
    picture(&browser, "use");
    browser.press("NixOS");
    browser.wait_for_text("nix.settings");

    browser.press("Sign in");
    browser.submit("Token", "wrong");
    browser.wait_for_text("not the admin token");
    picture(&browser, "sign-in");
    browser.submit("Token", &format!(" \"{}\" ", node.token()));
    browser.wait_for_text("Nothing was pushed");
    assert_eq!(
        browser.evaluate("localStorage.length + document.cookie.length"),
        0
    );
    let path = NixClient::host()
        .build(r#"run "editor-9.1" "echo ${run "libtext-2.4" "seq 99999 > $out"} > $out""#)
        .remove(0);
    node.push(&[&path]).succeeds();
    browser.wait_for_text("editor-9.1");
    browser.wait_for_text("would remove 0 paths");
    picture(&browser, "overview");

    browser.press("Paths");
    browser.submit("Name, hash", "EDIT 9");
    assert!(!browser.wait_for_text("1 path shown").contains("libtext"));
    picture(&browser, "paths");
    browser.press("editor");
    assert!(
        browser
            .wait_for_text("Stored by: this node")
            .contains("libtext")
    );
    browser.wait_for_text("Reference count: 0");
    assert!(!browser.wait_for_text("Pushed by: ").contains("unknown"));
    browser.submit("Name of the pin", "release");
    browser.wait_for_text("Unpin");
    assert_eq!(
        node.cli().json(&["pin", "list", "main"])[0]["name"],
        "release"
    );
    picture(&browser, "path");
    browser.press("Delete");
    browser.wait_for_text("unpin it first");
    press(["Unpin", "Yes"]);
    browser.wait_for_text("A pin protects");
    press(["Delete", "Yes"]);
    browser.wait_for_text("No path matches");

    press(["Machines", "Make a ticket"]);
    browser.wait_for_text("sudo attic-node install -");
    browser.wait_for_text("1 more");
    let ticket = browser.evaluate("document.querySelectorAll('pre')[1].textContent");
    nodes.join(1, ticket.as_str().unwrap()).succeeds();
    browser.wait_for_text("connected");
    assert!(
        browser
            .wait_for_text("this machine")
            .contains("administrator")
    );
    browser.press("Rights");
    picture(&browser, "rights");
    browser.submit("Writes", "main");
    browser.wait_for_text("writes main");
    nodes.wait_writable(1, "main");
    picture(&browser, "machines");
    press(["Revoke", "Yes"]);
    browser.wait_for_text("This is the only machine");
    browser.wait_for_text("key rotate main --data-dir");

    let markup = "<img src=x onerror=alert(1)>";
    browser.press("Tokens");
    browser.submit("Person or job", markup);
    browser.wait_for_text(markup);
    picture(&browser, "tokens");
    assert_eq!(
        browser.evaluate(
            "performance.getEntriesByType('resource').every((file) => file.name.startsWith(origin))"
        ),
        true
    );
    press(["Revoke", "Yes"]);
    assert!(!browser.wait_for_text("revoked").contains("Copy it now"));

    press(["Sign out", "Sign in"]);
    // A health check from before the sign-in is answered after it.
    browser.evaluate(STALL_RESPONSES_WITHOUT_TOKEN);
    until("a health check", || {
        browser.evaluate("'release' in window") == true
    });
    browser.submit("Token", &node.issue_token("reader", &["--pull", "main"]));
    browser.wait_for_text("libtext");
    browser.evaluate("release()");
    browser.press("libtext");
    let text = browser.wait_for_text("Stored by");
    assert!(
        ["Delete", "Pins", "Machines"]
            .iter()
            .all(|word| !text.contains(word)),
        "{text}"
    );
}

#[test]
fn the_overview_shows_who_builds_what_this_machine_waits_for() {
    let nodes = ProcessCluster::joined_with_config(2, "[mesh]\nname = \"anna\"");
    let node = &nodes[0];
    let browser = ChromiumTab::start(nodes[0].netns());
    browser.open(&format!("http://localhost:{}", node.address().port()));
    browser.submit("Token", &node.token());
    assert!(
        !browser
            .wait_for_text("Saved in the last seven days")
            .contains("Builds under way")
    );
    until("the build to be listed", || {
        await_claim(&nodes[1], node, "main");
        let text = browser.wait_for_text("Saved in the last seven days");
        text.contains("editor-9.2\tanna")
    });
    picture(&browser, "builds");
}

#[test]
fn the_overview_shows_the_mesh_and_its_traffic_to_the_admin() {
    let mut sharing = SharingCluster::new(&[
        &format!("{LONG_DEADLINE}name = 'anna'"),
        &format!("{LONG_DEADLINE}name = 'server'\ncopies = 'all'"),
    ]);
    let path = sharing.install(&[1], "tool", b"x");
    let nar = sharing.await_offer(0, 1, &path);
    let node = &sharing.nodes[0];
    let about = || Request::get("/_node/v1/about");
    let reader = node.issue_token("reader", &["--pull", "main"]);
    for request in [about(), about().token(&reader)] {
        let about: Value = serde_json::from_slice(&node.send(request).body).unwrap();
        assert!(about["machine"].is_null() && about["cluster"].is_null());
    }

    let browser = ChromiumTab::start(node.netns());
    browser.open(&format!(
        "http://localhost:{}/#overview",
        node.address().port()
    ));
    browser.submit("Token", &node.token());
    browser.wait_for_text(&format!("anna\nin cluster {}", node.view().name));
    browser.wait_for_text("shares\nkeeps all\n2 of 2 connected");
    let has = |selector: &str| {
        browser.evaluate(&format!("document.querySelector('{selector}') !== null")) == true
    };
    browser.evaluate(NOTE_INCOMING_FLOW);
    assert_eq!(node.get(&nar).status, 200);
    until("a flow from the server", || {
        browser.evaluate("window.hasFlowed") == true
    });
    until("the plot", || has(".plot .nix_stores"));
    picture(&browser, "mesh");
    sharing.nodes[1].stop();
    browser.wait_for_text("1 of 2 connected");
    assert!(has(".box.away .keeps_all") && !has(".box.away .shares_store"));
}

#[test]
fn many_members_are_grouped_by_route_and_their_names_stay_text() {
    let node = TestNode::start();
    let browser = ChromiumTab::start(node.netns());
    browser.open(&format!(
        "http://localhost:{}/#overview",
        node.address().port()
    ));
    browser.evaluate(RESPOND_WITH_FORTY_MEMBERS);
    browser.submit("Token", &node.token());
    let text = browser.wait_for_text("40 of 40 connected");
    for part in [
        "28 machines\nthrough <b>1</b>",
        "and 4 more",
        "10 machines\ndirect",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(text.matches("The disk is full").count(), 1, "{text}");
    assert!(
        text.contains("<b>37</b>, <b>38</b>, <b>39</b>: The disk is full"),
        "{text}"
    );
    picture(&browser, "groups");
}

#[test]
fn paths_are_listed_page_by_page() {
    let node = TestNode::start();
    let mut seed = TestRng::new(1);
    for number in 0..120 {
        node.publish(
            "main",
            &SyntheticUpload::random(&mut seed, &format!("package-{number}"), 10),
        );
    }
    let browser = ChromiumTab::start(node.netns());
    browser.open(&format!(
        "http://localhost:{}/#paths",
        node.address().port()
    ));
    browser.submit("Token", &node.token());
    let mut names = BTreeSet::new();
    for page in 1.. {
        let text = browser.wait_for_text(&format!("on page {page}"));
        names.extend(
            text.split_whitespace()
                .filter(|word| word.starts_with("package-"))
                .map(str::to_owned),
        );
        if !text.contains("Next page") {
            break;
        }
        browser.press("Next page");
    }
    assert_eq!(names.len(), 120);
    browser.press("Previous page");
    browser.wait_for_text("Next page");
    picture(&browser, "pages");
}

#[test]
fn the_routes_of_the_page_show_a_private_cache_only_to_its_readers() {
    let node = TestNode::start();
    node.run_ok(&["cache", "create", "hidden", "--private"]);
    let path = NixClient::host().add_file("hidden-plan", b"x");
    node.run_ok(&["push", "hidden", &path]);
    let [outsider, reader] =
        ["main", "hidden"].map(|cache| node.issue_token(cache, &["--pull", cache]));
    for route in [
        "about",
        "pushes",
        "caches/hidden/search?q=plan",
        &format!("caches/hidden/paths/{}", hash_part(&path)),
        &format!("caches/hidden/namesakes/{:032}-hidden-plan", 0),
    ] {
        let request = || Request::get(&format!("/_node/v1/{route}"));
        let responses = [
            request(),
            request().token(&outsider),
            request().token(&reader),
        ];
        assert_eq!(
            responses.map(|request| node.send(request).text().contains("hidden")),
            [false, false, true],
            "{route}"
        );
    }
    assert_eq!(
        node.send(Request::post("/_node/v1/caches/hidden/sample", ""))
            .status,
        401
    );
    for route in [
        "traffic",
        "peers",
        "gc/next",
        "progress",
        "nix-store",
        "nix-store/paths",
    ] {
        assert_eq!(
            node.send(Request::get(&format!("/_node/v1/{route}")).token(&reader))
                .status,
            403
        );
    }
    let by_file: Value = node.api_get(&format!("caches/hidden/search?q={path}/bin/x"));
    assert_eq!(by_file["paths"].as_array().unwrap().len(), 1);
    assert_eq!(node.get("/main").text(), "not found\n");
}

/// The answer is read beforehand, so the page has handled it when `release()` returns to the driver.
const STALL_RESPONSES_WITHOUT_TOKEN: &str = "((send) => window.fetch = async (url, options) => {
    const response = await send(url, options);
    if (options.headers.Authorization) return response;
    const text = await response.text();
    await new Promise((resolve) => window.release = resolve);
    return { ok: true, text: async () => text };
})(fetch) && null";

const RESPOND_WITH_FORTY_MEMBERS: &str = "((send) => window.fetch = async (url, options) => {
    if (!url.includes('peers')) return send(url, options);
    return Response.json(Array.from({ length: 40 }, (_, at) => ({
        node: `id${at}`, name: `<b>${at}</b>`, is_self: at === 0, state: 'connected',
        sent_bytes: 0, received_bytes: 0,
        ...(at > 36 && { verdict: {
            problems: [{ severity: 'warning', title: 'The disk is full' }],
            savings: { since: 0, builds: 0, untimed_builds: 0, build_seconds: 0, bytes: 0 },
        } }),
        ...(at < 12 ? { route: 'direct' } : { route: 'relayed', via: 'id1', via_name: '<b>1</b>' }),
    })));
})(fetch) && null";

/// A flow is shown for some seconds only.
const NOTE_INCOMING_FLOW: &str = "new MutationObserver(() => {
    window.hasFlowed ||= document.querySelector('.wires .incoming') !== null;
}).observe(document.body, { childList: true, subtree: true })";
