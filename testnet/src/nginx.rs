//! nginx: static as the benchmark baseline, or as a reverse proxy for members.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::certificate::SelfSignedCertificate;
use crate::http::Request;
use crate::program::soon;
use crate::sys::temp_dir;

/// An nginx that serves a directory, stopped when dropped.
#[derive(Debug)]
pub struct NginxServer {
    process: Child,
    scheme: &'static str,
    address: SocketAddr,
    _dir: TempDir,
}

impl NginxServer {
    /// Serves `root` with as many workers as nginx finds processors, tuned as its manual advises
    /// for static files.
    #[track_caller]
    pub fn serve(root: &Path) -> NginxServer {
        NginxServer::serve_at([127, 0, 0, 1].into(), root)
    }

    /// Like [`NginxServer::serve`], on an address of this thread's network.
    #[track_caller]
    pub fn serve_at(ip: IpAddr, root: &Path) -> NginxServer {
        NginxServer::start(ip, root, None, "")
    }

    /// Like [`NginxServer::serve_at`], with TLS 1.3 and HTTP/2.
    #[track_caller]
    pub fn serve_https_at(
        ip: IpAddr,
        root: &Path,
        certificate: &SelfSignedCertificate,
    ) -> NginxServer {
        NginxServer::start(ip, root, Some(certificate), "")
    }

    /// A reverse proxy with TLS for the API of the node in this thread's network namespace.
    #[track_caller]
    pub fn reverse_proxy_at(ip: IpAddr, certificate: &SelfSignedCertificate) -> NginxServer {
        let location = "location /_node/ {
            proxy_pass http://127.0.0.1:7745;
            proxy_http_version 1.1;
            proxy_set_header Host $host;
            proxy_set_header X-Forwarded-For $remote_addr;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection $http_connection;
        }";
        NginxServer::start(ip, Path::new("/nonexistent"), Some(certificate), location)
    }

    /// Serves `root`, with more `directives` in its server block.
    #[track_caller]
    pub fn start(
        ip: IpAddr,
        root: &Path,
        certificate: Option<&SelfSignedCertificate>,
        directives: &str,
    ) -> NginxServer {
        let dir = temp_dir();
        // nginx does not report which port 0 became, so take one that was free a moment ago.
        let free = TcpListener::bind((ip, 0)).and_then(|listener| listener.local_addr());
        let address = free.expect("bind a free port");
        let config = dir.path().join("nginx.conf");
        let text = configuration(
            dir.path(),
            &(listen(address, certificate) + directives),
            root,
        );
        fs::write(&config, text).expect("write nginx.conf");
        let process = Command::new("nginx")
            .arg("-c")
            .arg(&config)
            .arg("-e")
            .arg(dir.path().join("error.log"))
            .stdin(Stdio::null())
            .spawn()
            .expect("start nginx\nhint: testnet/scripts/prepare.sh bench");
        // A port for TLS answers too, with an error.
        soon("nginx to answer", || Request::get("/").send(address).ok());
        NginxServer {
            process,
            scheme: certificate.map_or("http", |_| "https"),
            address,
            _dir: dir,
        }
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// URL of its root.
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }
}

impl Drop for NginxServer {
    fn drop(&mut self) {
        // The master ends its workers.
        let _ = kill_process(Pid::from_child(&self.process), Signal::TERM);
        let _ = self.process.wait();
    }
}

fn listen(address: SocketAddr, certificate: Option<&SelfSignedCertificate>) -> String {
    let Some(SelfSignedCertificate { file, key_file, .. }) = certificate else {
        return format!("listen {address};");
    };
    format!(
        "listen {address} ssl http2; ssl_protocols TLSv1.3;
        ssl_certificate {file}; ssl_certificate_key {key_file};"
    )
}

fn configuration(dir: &Path, listen: &str, root: &Path) -> String {
    let dir = dir.display();
    let root = root.display();
    format!(
        "daemon off; user root; worker_processes auto; pid {dir}/pid;
        events {{ worker_connections 1024; }}
        http {{
            access_log off; sendfile on; tcp_nodelay on;
            keepalive_requests 1000000; keepalive_timeout 75s;
            open_file_cache max=10000 inactive=60s; open_file_cache_valid 60s;
            client_body_temp_path {dir}; proxy_temp_path {dir}; fastcgi_temp_path {dir};
            uwsgi_temp_path {dir}; scgi_temp_path {dir};
            types {{ text/x-nix-narinfo narinfo; text/x-nix-cache-info nix-cache-info; }}
            default_type application/octet-stream;
            server {{ {listen} location / {{ root {root}; }} }}
        }}\n"
    )
}
