//! https, served by the node itself and by the proxies of the docs, each on a host of its own.

use std::fs;
use std::process::Command;

use attic_p2p::membership::ticket::Ticket;
use tempfile::TempDir;
use testnet::cluster::Network;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, Outcome, until};
use testnet::seed::Seed;
use testnet::sys::temp_dir;

use crate::docs::{example, repository};

struct Site {
    node: TestNode,
    dir: TempDir,
    _network: Network,
}

impl Site {
    fn new(config: &str) -> Site {
        let (mut network, dir) = (Network::new(), temp_dir());
        let host = network.add_host();
        certify(&dir);
        let node = TestNode::on_host(network.place(host), &localised(config, &dir), &[]);
        Site {
            node,
            dir,
            _network: network,
        }
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = self.node.place().command("sh");
        command
            .args(["-ec", script])
            .current_dir(&self.dir)
            .env("HOME", self.dir.path());
        command
    }

    fn cli(&self, url: &str, authority: &str, args: &[&str]) -> Outcome {
        let mut command = self.node.cli().command(args);
        command.args(["--endpoint", url, "--ca-file"]);
        program::run(command.arg(self.dir.path().join(authority)))
    }

    fn serves_all_clients(&self, url: &str) {
        until("https to answer", || {
            self.cli(url, "ca.pem", &["du"]).status.success()
        });
        // Larger than the body that nginx takes by default.
        let path = |seed| NixClient::host().add_file("over-https", &Seed::new(seed).bytes(2 << 20));
        let mut paths = vec![path(1)];
        self.cli(url, "ca.pem", &["push", "main", &paths[0]])
            .succeeds();
        let attic = repository("../shared/attic/attic.zst");
        if let Ok(packed) = fs::File::open(attic) {
            let program = zstd::decode_all(packed).unwrap();
            fs::write(self.dir.path().join("attic"), program).unwrap();
            paths.push(path(2));
            let push = format!(
                "chmod +x attic; ./attic login node {url} {}; ./attic push main {}",
                self.node.token(),
                paths[1]
            );
            program::run(self.shell(&push).env("SSL_CERT_FILE", "ca.pem")).succeeds();
        }
        let nix = NixClient::fresh(&self.node, "main").set("substituters", &format!("{url}/main"));
        let mut fetch = nix.command("nix-store", &["-r"]);
        fetch.env("NIX_SSL_CERT_FILE", self.dir.path().join("ca.pem"));
        program::run(fetch.args(paths)).succeeds().prints(url);
    }

    fn behind(&self, config: &str, proxy: &str) {
        let config = localised(config, &self.dir);
        fs::write(self.dir.path().join("proxy.conf"), config).unwrap();
        let proxy = program::start(&mut self.shell(proxy));
        self.serves_all_clients("https://localhost");
        proxy.kill();
    }
}

fn localised(example: &str, dir: &TempDir) -> String {
    example
        .replace("/etc/ssl/cache.example.org", dir.path().to_str().unwrap())
        .replace("cache.example.org", "localhost")
}

/// Makes a new authority, and its certificate for localhost.
fn certify(dir: &TempDir) {
    let new = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";
    let script = format!(
        "{new} -subj /CN=authority -keyout ca.key -out ca.pem
        {new} -subj /CN=localhost -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key \
          -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE"
    );
    program::run(Command::new("sh").args(["-ec", &script]).current_dir(dir)).succeeds();
}

#[test]
fn the_node_serves_https_and_follows_a_renewal() {
    let site = Site::new(&example("https.md", "In the node"));
    let url = "https://localhost:7747";
    site.serves_all_clients(url);
    let mut untrusting = site.node.cli().command(&["du", "--endpoint", url]);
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
fn clients_work_through_nginx_and_the_public_url_is_named() {
    let site = Site::new(&example("https.md", "Behind a proxy"));
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {} }}",
        example("https.md", "nginx")
    );
    site.behind(&config, "exec nginx -p . -e stderr -c proxy.conf");
    let cli = site.node.cli();
    let lines = cli.run(&["use", "main", "--print"]).stdout;
    assert!(lines.contains("= https://localhost/main\n"));
    let ticket: Ticket = cli.run(&["invite"]).stdout.parse().unwrap();
    let mut addresses = ticket.addresses().iter();
    assert!(addresses.any(|address| address.multiaddr().starts_with("/dns/localhost/tcp/7746")));
}

#[test]
fn clients_work_through_caddy() {
    let site = Site::new(&example("https.md", "Behind a proxy"));
    site.behind(
        &format!(
            "{{\nskip_install_trust\n}}\n{}",
            example("https.md", "Caddy")
        ),
        "exec caddy run --adapter caddyfile --config proxy.conf",
    );
}
