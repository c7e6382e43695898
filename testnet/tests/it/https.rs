//! https, served by the node itself and by the proxies of the docs, each on a host of its own.

use std::fs;
use std::process::Command;

use attic_p2p::membership::ticket::Ticket;
use tempfile::TempDir;
use testnet::attic::{AtticClient, AtticError};
use testnet::cluster::SwitchedNetwork;
use testnet::netns::NetnsHandle;
use testnet::nix::NixClient;
use testnet::node::{ISOLATED, PUBLIC_MAIN, TestNode};
use testnet::program::{self, ProgramOutcome, ServerProcess, until};
use testnet::seed::TestRng;
use testnet::sys::temp_dir;
use testnet::tools;

use crate::docs::example;

mod members;
mod visitors;

pub(crate) struct HttpsFixture {
    url: &'static str,
    proxy: Option<ServerProcess>,
    pub(crate) node: TestNode,
    pub(crate) dir: TempDir,
    _network: Option<SwitchedNetwork>,
}

impl HttpsFixture {
    fn new(url: &'static str, config: &str) -> HttpsFixture {
        let mut network = SwitchedNetwork::new();
        let host = network.add_host();
        let netns = network.netns(host);
        HttpsFixture {
            _network: Some(network),
            ..HttpsFixture::on_host(netns, url, config)
        }
    }

    pub(crate) fn on_host(netns: NetnsHandle, url: &'static str, config: &str) -> HttpsFixture {
        let dir = temp_dir();
        certify(&dir);
        HttpsFixture {
            url,
            proxy: None,
            node: TestNode::on_host(netns, &localised(config, &dir, url), &[]),
            dir,
            _network: None,
        }
    }

    fn without_proxy() -> HttpsFixture {
        HttpsFixture::new(
            "https://localhost:7747",
            &example("guides/configuration.md", "In the node"),
        )
    }

    fn behind_nginx() -> HttpsFixture {
        HttpsFixture::new("https://localhost", &public_url_config()).start_manuals_nginx()
    }

    fn below_a_path() -> HttpsFixture {
        HttpsFixture::below_a_path_at("https://localhost/nix")
    }

    fn below_a_path_at(url: &'static str) -> HttpsFixture {
        let server = example("operations/members.md", "nginx")
            .replace("listen 443", "listen 80; listen 443")
            .replace("location / ", "location /nix/ ")
            .replace(":7745;", ":7745/;");
        HttpsFixture::new(url, &format!("[http]\npublic-url = '{url}'")).start_nginx(&server)
    }

    fn behind_caddy() -> HttpsFixture {
        HttpsFixture::new("https://localhost", &public_url_config()).start_manuals_caddy()
    }

    pub(crate) fn start_manuals_nginx(self) -> HttpsFixture {
        self.start_nginx(&example("operations/members.md", "nginx"))
    }

    pub(crate) fn start_manuals_caddy(self) -> HttpsFixture {
        let config = format!(
            "{{\nskip_install_trust\n}}\n{}",
            example("operations/members.md", "Caddy")
        );
        self.start_proxy(
            &config,
            "exec caddy run --adapter caddyfile --config proxy.conf",
        )
    }

    fn start_nginx(self, server: &str) -> HttpsFixture {
        let config = format!(
            "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {server} }}"
        );
        self.start_proxy(&config, "exec nginx -p . -e stderr -c proxy.conf")
    }

    fn start_proxy(mut self, config: &str, script: &str) -> HttpsFixture {
        let config = localised(config, &self.dir, self.url);
        fs::write(self.dir.path().join("proxy.conf"), config).unwrap();
        let log = self.dir.path().join("proxy.log");
        self.proxy = Some(ServerProcess::start(&mut self.shell(script), &log));
        self
    }

    pub(crate) fn shell(&self, script: &str) -> Command {
        let mut command = self.node.netns().command("sh");
        command
            .args(["-ec", script])
            .current_dir(&self.dir)
            .env("HOME", self.dir.path());
        command
    }

    fn cli(&self, url: &str, authority: &str, args: &[&str]) -> ProgramOutcome {
        let mut command = self.node.cli().command(args);
        command.env("ATTIC_NODE_TOKEN", self.node.token());
        command.args(["--endpoint", url, "--ca-file"]);
        program::run(command.arg(self.dir.path().join(authority)))
    }

    /// `use main` over https, for a Nix whose settings and netrc are in the fixture's directory.
    fn use_main(&self) -> Command {
        let dir = self.dir.path();
        let conf = format!(
            "build-users-group =\nnetrc-file = {}/netrc\n",
            dir.display()
        );
        fs::write(dir.join("nix.conf"), conf).unwrap();
        let mut command = self
            .node
            .cli()
            .command(&["use", "main", "--endpoint", self.url]);
        command.arg("--ca-file").arg(dir.join("ca.pem"));
        command
            .env(
                "ATTIC_NODE_TOKEN",
                self.node.issue_token("nix", &["--pull", "main"]),
            )
            .env("NIX_CONF_DIR", dir)
            .env("NIX_CONFIG", "substitute = true\ndownload-attempts = 1");
        command
    }

    /// Adds a path to the host's store, has `push` send it, and fetches it with Nix.
    fn round_trip(&self, push: impl FnOnce(&str) -> ProgramOutcome) {
        let url = self.url;
        until("https to answer", || {
            self.cli(url, "ca.pem", &["du"]).status.success()
        });
        // Larger than the body that nginx takes by default.
        let path = NixClient::host().add_file("over-https", &TestRng::new(1).bytes(2 << 20));
        push(&path).succeeds();
        let netrc = self.dir.path().join("netrc");
        let token = self.node.issue_token("nix", &["--pull", "main"]);
        let fetch_with = |login: &str| {
            fs::write(&netrc, login).unwrap();
            let nix = NixClient::fresh(&self.node, "main")
                .set("substituters", &format!("{url}/main"))
                .set("netrc-file", netrc.to_str().unwrap());
            let mut fetch = nix.command("nix-store", &["-r"]);
            fetch.env("NIX_SSL_CERT_FILE", self.dir.path().join("ca.pem"));
            program::run(fetch.arg(&path))
        };
        fetch_with("").fails();
        self.node.run(&["status"]).prints("public = true");
        fetch_with(&format!("machine localhost login nix password {token}\n"))
            .succeeds()
            .prints(url);
    }

    fn assert_serves_nix_and_the_cli(&self) {
        self.round_trip(|path| self.cli(self.url, "ca.pem", &["push", "main", path]));
    }

    /// Gives the node a certificate that `script` writes to `cert.pem`, and that is its own
    /// authority.
    fn self_signed(script: &str) -> HttpsFixture {
        let site = HttpsFixture::without_proxy();
        let script = format!("{script}; cp cert.pem ca.pem");
        program::run(&mut site.shell(&script)).succeeds();
        site
    }
}

pub(crate) fn public_url_config() -> String {
    example("operations/members.md", "Several sites")
}

fn localised(example: &str, dir: &TempDir, url: &str) -> String {
    let host = url.split([':', '/']).nth(3).unwrap();
    example
        .replace("fullchain.pem", "cert.pem")
        .replace("/etc/ssl/cache.example.org", dir.path().to_str().unwrap())
        .replace("cache.example.org", host)
}

/// Makes a new authority, and its certificate for localhost and the manual's host name.
fn certify(dir: &TempDir) {
    let new = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";
    let script = format!(
        "{new} -subj /CN=authority -keyout ca.key -out ca.pem
        {new} -subj /CN=localhost -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key \
          -addext subjectAltName=DNS:localhost,DNS:cache.example.org \
          -addext basicConstraints=CA:FALSE"
    );
    program::run(Command::new("sh").args(["-ec", &script]).current_dir(dir)).succeeds();
}

#[test]
fn the_node_serves_https_and_follows_a_renewal() {
    let site = HttpsFixture::without_proxy();
    let url = site.url;
    site.assert_serves_nix_and_the_cli();
    let mut untrusting = site.node.cli().command(&["du", "--endpoint", url]);
    untrusting.env("ATTIC_NODE_TOKEN", site.node.token());
    program::run(&mut untrusting).fails().prints("--ca-file");
    program::run(untrusting.env("SSL_CERT_FILE", site.dir.path().join("ca.pem"))).succeeds();
    site.cli(url, "key.pem", &["du"])
        .fails()
        .prints("no certificate");

    program::run(
        &mut site.shell(r"(printf '\357\273\277'; sed 's/$/\r/' ca.pem) > old.pem; : > key.pem"),
    )
    .succeeds();
    site.cli(url, "old.pem", &["du"]).succeeds();
    certify(&site.dir);
    site.cli(url, "ca.pem", &["du"]).succeeds();
    site.cli(url, "old.pem", &["du"]).fails();
}

#[test]
fn a_node_starts_without_its_key_and_serves_https_once_it_has_one() {
    let mut site = HttpsFixture::without_proxy();
    fs::remove_file(site.dir.path().join("key.pem")).unwrap();
    site.node.crash_and_restart();
    site.node
        .run(&["status"])
        .prints("The certificate for https cannot be read")
        .prints("key.pem");
    site.cli(site.url, "ca.pem", &["du"]).fails();
    site.cli("http://localhost:7747", "ca.pem", &["du"]).fails();

    certify(&site.dir);
    site.assert_serves_nix_and_the_cli();
    assert!(
        !site
            .node
            .run(&["status"])
            .stdout
            .contains("certificate for https")
    );
}

#[test]
fn a_certificate_that_expires_within_a_week_is_a_warning() {
    let site = HttpsFixture::self_signed(&format!("{SELF_SIGNED} -days 6"));
    for command in [&["status"][..], &["config", "check"]] {
        site.node.run(command).prints("expires within a week");
    }
}

#[test]
fn a_variable_that_hides_all_trusted_certificates_is_named() {
    let site = HttpsFixture::without_proxy();
    let mut command = site.node.cli().command(&["du", "--endpoint", site.url]);
    command
        .env("SSL_CERT_FILE", "/no-cert-file.crt")
        .env_remove("SSL_CERT_DIR");
    program::run(&mut command)
        .fails()
        .prints("SSL_CERT_FILE=/no-cert-file.crt");
}

#[test]
fn clients_work_through_nginx_and_the_public_url_is_named() {
    let site = HttpsFixture::behind_nginx();
    site.assert_serves_nix_and_the_cli();
    let cli = site.node.cli();
    let lines = cli.run(&["use", "main", "--print"]).stdout;
    assert!(lines.contains("= https://localhost/main\n"));
    let ticket: Ticket = cli.run(&["invite"]).stdout.parse().unwrap();
    let mut addresses = ticket.addresses().iter();
    assert!(addresses.any(|address| address.multiaddr().starts_with("/dns/localhost/tcp/7746")));
}

#[test]
fn use_gives_nix_a_token_for_main_over_https() {
    let site = HttpsFixture::without_proxy();
    let mut command = site.use_main();
    program::run(command.env("NIX_SSL_CERT_FILE", site.dir.path().join("ca.pem"))).succeeds();
    let netrc = fs::read_to_string(site.dir.path().join("netrc")).unwrap();
    assert!(netrc.contains("machine localhost"), "{netrc}");
}

#[test]
fn clients_work_through_caddy() {
    HttpsFixture::behind_caddy().assert_serves_nix_and_the_cli();
}

#[test]
fn clients_work_with_a_node_below_a_path() {
    let site = HttpsFixture::below_a_path();
    site.assert_serves_nix_and_the_cli();
    let of_cache = site.cli("http://127.0.0.1:7745/main/", "ca.pem", &["du"]);
    of_cache.fails().prints("leave out a cache's name");
}

#[test]
fn attic_reaches_a_node_below_a_path_only_with_a_final_slash() {
    // The reimplemented client has no TLS.
    let site = HttpsFixture::below_a_path_at("http://127.0.0.1/nix");
    let attic = AtticClient::on_host_of(&site.node);
    let token = site.node.token();
    attic
        .login_at("slash", &format!("{}/", site.url), Some(&token))
        .unwrap();
    until("nginx to answer", || attic.info("slash:main").is_ok());
    let path = NixClient::host().add_file("below-a-path", b"x");
    attic.push("slash:main", &[&path]).unwrap();
    assert_eq!(site.node.narinfo("main", &path).status, 200);

    attic.login_at("bare", site.url, Some(&token)).unwrap();
    let error = attic.info("bare:main").unwrap_err();
    assert!(matches!(error, AtticError::Unstructured(404, _)), "{error}");
}

#[test]
fn every_set_up_takes_a_push_with_attic_client() {
    let attic = tools::attic_client();
    for start in [
        HttpsFixture::without_proxy,
        HttpsFixture::behind_nginx,
        HttpsFixture::behind_caddy,
        HttpsFixture::below_a_path,
    ] {
        let site = start();
        let url = site.url;
        let token = site.node.token();
        site.round_trip(|path| {
            let script = format!("{attic:?} login node {url}/ {token}; {attic:?} push main {path}");
            let mut push = site.shell(&script);
            program::run(
                push.env_remove("XDG_CONFIG_HOME")
                    .env("SSL_CERT_FILE", "ca.pem"),
            )
        });
    }
}

const SELF_SIGNED: &str = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=localhost \
                           -keyout key.pem -out cert.pem";

#[test]
fn a_self_signed_certificate_is_accepted_if_trusted_and_for_its_host_only() {
    let site = HttpsFixture::self_signed(SELF_SIGNED);
    let url = "https://localhost:7747";
    site.cli(url, "ca.pem", &["du"]).succeeds();
    let by_address = site.cli("https://127.0.0.1:7747", "ca.pem", &["du"]);
    by_address.fails().prints("not valid for name");
    program::run(&mut site.shell(SELF_SIGNED)).succeeds();
    site.cli(url, "ca.pem", &["du"]).fails().prints("--ca-file");
}

#[test]
fn certificates_and_keys_may_be_der_and_of_version_1() {
    let site = HttpsFixture::self_signed(
        "openssl req -new -nodes -newkey rsa:2048 -subj /CN=localhost -keyout new.pem -out request
        openssl x509 -req -in request -key new.pem -outform DER -out cert.pem
        openssl pkey -in new.pem -outform DER -out key.pem",
    );
    let url = "https://localhost:7747";
    site.cli(url, "ca.pem", &["du"]).succeeds();
    let refused = site.cli(url, "key.pem", &["du"]).fails();
    refused.prints("no certificate in PEM or DER form");
}

#[test]
fn upstreams_buckets_and_imports_accept_a_trusted_self_signed_certificate() {
    let mut site = HttpsFixture::self_signed(SELF_SIGNED);
    let https = localised(
        &example("guides/configuration.md", "In the node"),
        &site.dir,
        site.url,
    );
    site.node.configure(&format!("{https}\n{PUBLIC_MAIN}"));
    site.node.crash_and_restart();
    let url = "https://localhost:7747";
    let path = NixClient::host().add_file("self-signed", b"x");
    site.node.push(&[&path]).succeeds();
    let config = format!(
        "{ISOLATED}[http]\nlisten = '127.0.0.1:0'\n[s3]\nbucket = 'main'\nendpoint = '{url}'\n\
         [pull-through]\ndeadline = '20s'\n[[upstream]]\nurl = '{url}/main'\npublic-keys = ['{}']",
        site.node.public_key("main")
    );
    let trusted = site.dir.path().join("ca.pem");
    let env = [
        ("SSL_CERT_FILE", trusted.to_str().unwrap()),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let node = TestNode::on_host(site.node.netns().clone(), &config, &env);
    assert_eq!(node.narinfo("main", &path).status, 200);
    // The server is no bucket, so its refusal shows that the request arrived.
    node.run(&["s3", "check"]).prints("status 40");
    node.run_ok(&["cache", "create", "copy"]);
    let source = format!("{url}/main");
    let ca_file = format!("--ca-file={}", env[0].1);
    let import = ["import", "nix-cache", &source, &path, "--to=copy", &ca_file];
    node.user_with(&[]).run_ok(&import);
}

#[test]
fn use_fails_and_names_the_certificate_if_only_this_program_trusts_it() {
    let site = HttpsFixture::without_proxy();
    program::run(&mut site.use_main())
        .exits_with(1)
        .prints("Nix does not trust the node's certificate");
}
