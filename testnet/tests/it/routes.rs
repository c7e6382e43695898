//! The status with which each route answers each kind of caller. `ATTIC_NODE_WRITE_DOCS=1` rewrites the record.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::{env, fs};

use attic_node_core::api::routes;
use testnet::node::TestNode;
use testnet::sys::temp_dir;

use crate::docs::repository;

#[test]
fn each_route_answers_each_caller_as_recorded() {
    let dir = temp_dir();
    let socket = dir.path().join("guest.sock");
    let inside = TestNode::with_config(&format!("[http]\nguest-socket = {socket:?}"));
    let outside = TestNode::with_config("[http]\npublic-url = \"https://localhost:1\"");
    let sides = [(&inside, ""), (&outside, "X-Forwarded-For: 192.0.2.1\r\n")];
    let sides = sides.map(|(node, forwarded)| (node.address(), forwarded, credentials(node)));

    let file = repository("testnet/tests/it/routes.txt");
    let recorded = fs::read_to_string(&file).unwrap_or_default();
    let routes = routes::ALL
        .iter()
        .map(|route| (route.method, route.absolute_path()));
    let mut routes: Vec<_> = routes.collect();
    // The cache is destroyed last.
    routes.sort_by_key(|(method, path)| {
        let destroys = *method == "DELETE" && path.ends_with("{name}");
        (destroys, path.clone(), *method)
    });

    let mut text = HEADING.to_owned();
    for (method, path) in routes {
        let start = format!("{method} {} HTTP/1.1\r\n", with_arguments(&path));
        let guest = UnixStream::connect(&socket).unwrap();
        let guest = status(guest, &format!("{start}Host: localhost\r\n"));
        text += &format!("{:50}  {guest}", format!("{method} {path}"));
        for (address, forwarded, credentials) in &sides {
            text += " |";
            for credential in credentials {
                let head = format!("{start}Host: {address}\r\n{forwarded}{credential}");
                text += &format!(" {}", status(TcpStream::connect(address).unwrap(), &head));
            }
        }
        text += "\n";
    }
    if env::var_os("ATTIC_NODE_WRITE_DOCS").is_some() {
        fs::write(&file, &text).unwrap();
    } else {
        let changed: Vec<&str> = text.lines().filter(|row| !recorded.contains(row)).collect();
        assert!(text == recorded, "changed:\n{}", changed.join("\n"));
    }
}

/// The `Authorization` headers of the callers, in the order of the columns.
fn credentials(node: &TestNode) -> Vec<String> {
    let rights = "pull push delete pin create-cache configure-cache destroy-cache".split(' ');
    let mut tokens = vec!["wrong".to_owned()];
    tokens.extend(rights.map(|right| node.issue_token(right, &[&format!("--{right}"), "main"])));
    tokens.push(node.token());
    let headers = tokens
        .iter()
        .map(|token| format!("Authorization: Bearer {token}\r\n"));
    std::iter::once(String::new()).chain(headers).collect()
}

fn with_arguments(path: &str) -> String {
    let hash = "0".repeat(32);
    path.replace("{name}", "main")
        .replace("{hash}", &hash)
        .replace("{path}", &format!("{hash}-hello"))
        .replace(['{', '}'], "")
}

/// The body is malformed, so a request that is admitted ends with 400 and changes nothing.
fn status(mut stream: impl Read + Write, head: &str) -> String {
    let request = format!("{head}Content-Length: 1\r\n\r\n[");
    stream.write_all(request.as_bytes()).unwrap();
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    line.split(' ').nth(1).unwrap().to_owned()
}

const HEADING: &str = "\
# Columns: a guest | callers on the node's machine | callers behind a proxy, on a node with a public URL.
# Callers: no token, a wrong one, pull, push, delete, pin, create-cache, configure-cache, destroy-cache, admin.
";
