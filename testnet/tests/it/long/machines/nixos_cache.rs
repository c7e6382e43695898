//! A fake cache.nixos.org for the test machines.

use std::fs;
use std::net::{IpAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;

use testnet::machine::DebianContainer;
use testnet::program::{self, RunningProgram, until};

use super::MachineLab;

pub(super) struct FakeNixosCache {
    /// The files that it serves.
    pub(super) root: PathBuf,
    address: IpAddr,
    _server: RunningProgram,
}

impl FakeNixosCache {
    /// Makes a machine trust the server's certificate.
    pub(super) const TRUST: &str =
        "mkdir -p /etc/ssl/certs; cp /mnt/cert.pem /etc/ssl/certs/ca-certificates.crt";

    /// Serves an empty cache by https, on a new host.
    pub(super) fn serve(lab: &mut MachineLab) -> FakeNixosCache {
        let host = lab.network.add_host();
        let certify = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 \
                       -subj /CN=cache.nixos.org -keyout key.pem -out cert.pem";
        program::run(
            Command::new("sh")
                .args(["-c", certify])
                .current_dir(&lab.files),
        )
        .succeeds();
        let root = lab.files.path().join("cache");
        fs::create_dir(&root).unwrap();
        fs::write(root.join("nix-cache-info"), "StoreDir: /nix/store\n").unwrap();
        let conf = "daemon off; master_process off; pid pid; events {} http { access_log off; \
                    server { listen 443 ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem; root cache; } }";
        fs::write(lab.files.path().join("nginx.conf"), conf).unwrap();
        let mut nginx = lab.network.netns(host).command("nginx");
        nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]);
        let server = program::start(nginx.arg(lab.files.path()));
        let netns = lab.network.netns(host);
        let address = lab.network.address(host);
        until("nginx to listen", || {
            netns.enter(|| TcpStream::connect((address, 443)).is_ok())
        });
        FakeNixosCache {
            root,
            address,
            _server: server,
        }
    }

    /// Gives the server its name on `machine`.
    pub(super) fn resolve_on(&self, machine: &DebianContainer) {
        let address = self.address;
        machine.root_ok(&format!("echo {address} cache.nixos.org >> /etc/hosts"));
    }
}
