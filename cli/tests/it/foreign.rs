//! Tests the CLI's errors for responses from proxies, login pages and other servers that are not nodes.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Stdio;

use crate::program::{TempHome, check};

/// The stderr of `status` for a web page with this head.
fn stderr_of(response: &str) -> String {
    stderr_for(
        response,
        "<html>\r\n<head><title>Hello</title></head></html>",
    )
}

fn stderr_for(response: &str, page: &str) -> String {
    let home = TempHome::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let mut command = home.command(&format!("status --endpoint {endpoint}"));
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    let (mut stream, _) = listener.accept().unwrap();
    let mut request = [0; 4096];
    assert!(stream.read(&mut request).unwrap() > 0);
    let head = response.replace('\n', "\r\n");
    let len = page.len();
    let head = format!("HTTP/1.1 {head}\r\nContent-Length: {len}\r\nConnection: close");
    write!(stream, "{head}\r\n\r\n{page}").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn error_names_the_server_the_status_and_a_hint() {
    for (response, expected) in [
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
        let stderr = stderr_of(response);
        assert!(stderr.contains(expected), "{stderr}");
        assert!(!stderr.contains("<html>"), "{stderr}");
    }
}

#[test]
fn a_nodes_plain_text_refusal_is_not_blamed_on_another_program() {
    let head = "507 Insufficient Storage\nContent-Type: text/plain; charset=utf-8";
    let stderr = stderr_for(head, "the disk is full\n");
    assert!(stderr.starts_with("error: the disk is full\n"), "{stderr}");
    let of_go = format!("{head}\nX-Content-Type-Options: nosniff");
    assert!(stderr_for(&of_go, "no room\n").contains("another program"));
}

#[test]
fn errors_do_not_repeat_the_password_of_a_url() {
    let home = TempHome::new();
    let mut status = home.command("status --endpoint http://ci:sesame@127.0.0.1:9");
    check(&mut status, 2, &["endpoint http://ci:***@127.0.0.1:9: "]);
    let mut import = home.command("import attic --database postgres://ci:sesame@db/attic");
    check(&mut import, 2, &["'postgres://ci:***@db/attic'"]);
    let mut show = home.command("config show");
    show.env("ATTIC_NODE_S3_ENDPOINT", "http://ci:sesame@127.0.0.1:9");
    assert_eq!(check(&mut show, 2, &["is `http://ci:***@127.0.0.1:9`"]), "");
}
