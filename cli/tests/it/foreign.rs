//! Responses from proxies, login pages and other servers that are not nodes.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Stdio;

use crate::program::Home;

/// The stderr of `status` for this response.
fn stderr_of(answer: &str) -> String {
    let home = Home::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let mut command = home.command(&format!("status --endpoint {endpoint}"));
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    let (mut stream, _) = listener.accept().unwrap();
    let mut request = [0; 4096];
    assert!(stream.read(&mut request).unwrap() > 0);
    let page = "<html>\r\n<head><title>Hello</title></head></html>";
    let (head, len) = (answer.replace('\n', "\r\n"), page.len());
    let head = format!("HTTP/1.1 {head}\r\nContent-Length: {len}\r\nConnection: close");
    write!(stream, "{head}\r\n\r\n{page}").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn error_names_the_server_the_status_and_a_remedy() {
    for (answer, wanted) in [
        (
            "413 Request Entity Too Large\nServer: nginx/1.22.1\nContent-Type: text/html",
            "error: GET status: 413 Payload Too Large, answered by nginx/1.22.1 and not by a node; let it take \
             larger bodies (with nginx: client_max_body_size 32m)",
        ),
        (
            "404 Not Found",
            "error: GET status: 404 Not Found, answered by another program and not by a node\n",
        ),
        (
            "200 OK\nServer: Apache\nContent-Type: text/html; charset=utf-8",
            "error: GET status: 200 OK, answered by Apache and not by a node; a login page",
        ),
        (
            "403 Forbidden\nServer: cloudflare",
            "; it wants a login of its own",
        ),
    ] {
        let stderr = stderr_of(answer);
        assert!(stderr.contains(wanted), "{stderr}");
        assert!(!stderr.contains("<html>"), "{stderr}");
    }
}
