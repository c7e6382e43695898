//! What a visitor gets at the public URL, and what the node finds out about its proxy.

use testnet::http::Request;
use testnet::node::TestNode;
use testnet::program::{self, until};

use crate::https::HttpsFixture;

impl HttpsFixture {
    /// A founder behind nginx, which has `directives` in its only location.
    fn behind(directives: &str) -> HttpsFixture {
        let url = "https://localhost";
        let mut site = HttpsFixture::new(url, "");
        site.node.stop();
        site.node = site.start_trusting(&format!("[http]\npublic-url = '{url}'"));
        site.node.run_ok(&["cluster", "init"]);
        site.replace_proxy(directives)
    }

    fn replace_proxy(mut self, directives: &str) -> HttpsFixture {
        self.proxy = None;
        let site = self.start_nginx(&format!(
            "server {{
                listen 443 ssl;
                ssl_certificate cert.pem;
                ssl_certificate_key key.pem;
                location / {{ {directives} }}
            }}"
        ));
        until("nginx to answer", || site.visit("healthz", "") != 0);
        site
    }

    /// The status that a visitor gets, or 0 without a connection.
    fn visit(&self, target: &str, options: &str) -> u16 {
        let curl = format!(
            "curl -s --cacert ca.pem -o response -w '%{{http_code}}' {options} {}/{target}",
            self.url
        );
        program::run(&mut self.shell(&curl)).stdout.parse().unwrap()
    }

    #[track_caller]
    fn assert_visitor_gets_nothing(&self) {
        for options in [
            "",
            "-H 'X-Forwarded-For: 127.0.0.1'",
            "-H 'Host: 127.0.0.1:7745'",
            "",
        ] {
            assert_eq!(self.visit("main/nix-cache-info", options), 404);
            assert_eq!(self.visit("metrics", options), 401);
            assert_eq!(self.visit("healthz", options), 200);
            assert_eq!(self.visit("_node/v1/about", options), 200);
            let about = std::fs::read_to_string(self.dir.path().join("response")).unwrap();
            assert!(about.contains(r#""caches":[],"problems":[]"#), "{about}");
        }
    }
}

fn is_open_locally(node: &TestNode) -> bool {
    let statuses = ["/main/nix-cache-info", "/metrics"].map(|target| node.get(target).status);
    statuses == [200, 200]
}

#[test]
fn the_node_closes_behind_a_proxy_that_adds_no_header_and_opens_once_it_does() {
    let site = HttpsFixture::behind(&format!("{PASS} proxy_set_header Host $http_host;"));
    site.assert_visitor_gets_nothing();
    site.node
        .run(&["doctor"])
        .prints("sends no X-Forwarded-For");
    site.node
        .run(&["status"])
        .prints("sends no X-Forwarded-For");
    assert!(!is_open_locally(&site.node));

    let mut site = site.replace_proxy(&format!("{PASS} {MARK}"));
    until("the node to open", || is_open_locally(&site.node));
    site.assert_visitor_gets_nothing();

    site.proxy = None;
    site.node.crash_and_restart();
    assert!(is_open_locally(&site.node));
}

#[test]
fn a_member_shows_that_the_proxy_adds_its_header_where_probes_do_not_arrive() {
    let deaf = "location /_node/v1/arrivals { return 204; }";
    let site = HttpsFixture::behind(&format!("{PASS} {MARK} {deaf}"));
    site.node.run(&["doctor"]).prints("until its proxy is seen");
    assert!(!is_open_locally(&site.node));
    program::run(&mut site.shell(
        "nft add table inet wall
        nft add chain inet wall input '{ type filter hook input priority 0; }'
        nft add rule inet wall input tcp dport 7746 reject",
    ))
    .succeeds();
    let _laptop = site.join_laptop(&[]);
    until("the node to open", || is_open_locally(&site.node));
}

#[test]
fn the_main_of_a_former_cluster_stays_closed_to_visitors() {
    let node = TestNode::start_founder("");
    node.run_ok(&["leave", "--delete-cluster-key", "--force", "--no-confirm"]);
    let founder = TestNode::start_founder("");
    node.run_ok(&["join", founder.run_ok(&["invite"]).stdout.trim()]);
    let caches: Vec<attic_node_core::api::CacheView> = node.api_get("caches");
    assert_eq!(caches.len(), 2);
    for cache in caches {
        let info = Request::get(&format!("/{}/nix-cache-info", cache.name));
        assert_eq!(node.send(info.clone()).status, 200);
        assert_eq!(
            node.send(info.header("X-Forwarded-For", "192.0.2.1"))
                .status,
            404
        );
    }
}

#[test]
fn doctor_names_what_answers_in_the_place_of_the_node() {
    let mut site = HttpsFixture::behind(&format!("{PASS} {MARK}"));
    for (directives, cause) in [
        (
            "return 302 https://login.example.org/sso?state=1;",
            "redirects to https://login.example.org/sso,",
        ),
        ("return 503;", "status 503"),
    ] {
        site = site.replace_proxy(directives);
        let report = site.node.run(&["doctor"]).prints(cause);
        assert!(!report.stdout.contains("Upgrade"), "{report}");
    }
}

#[test]
fn an_address_that_has_stopped_working_is_a_warning() {
    let mut site = HttpsFixture::behind(&format!("{PASS} {MARK}"));
    let warnings = |node: &TestNode| node.metric(r#"attic_node_problems{severity="warning"}"#);
    site.node.run(&["doctor"]);
    let before = warnings(&site.node).unwrap();
    site.proxy = None;
    // Each run is a check, and one failure may be only a restart of the proxy.
    for _ in 0..2 {
        site.node.run(&["doctor"]).prints(DEAD);
    }
    site.node.run(&["status"]).prints(DEAD);
    assert_eq!(warnings(&site.node), Some(before + 1.0));
}

#[test]
fn an_address_that_was_never_in_reach_from_inside_is_no_warning() {
    let node = TestNode::start_founder("[http]\npublic-url = 'https://localhost:1'");
    for _ in 0..2 {
        let report = node.run(&["doctor"]).prints("cannot open its own URL");
        assert!(!report.stdout.contains(DEAD), "{report}");
    }
}

const PASS: &str = "proxy_pass http://127.0.0.1:7745; proxy_http_version 1.1; \
    proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;";
const MARK: &str = "proxy_set_header X-Forwarded-For $remote_addr;";
const DEAD: &str = "Members cannot connect through";
