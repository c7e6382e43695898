//! A node takes its key for the bucket from a container's endpoint, and again when it has expired.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::json;
use testnet::garage::Garage;
use testnet::netns::Place;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, soon};

#[test]
fn a_key_from_the_container_endpoint_is_renewed() {
    let Some(garage) = Garage::start("credentials") else {
        return;
    };
    let access = garage.access();
    let key = |secret: &str, end: &str| {
        json!({ "AccessKeyId": access.key_id, "SecretAccessKey": secret, "Token": "t", "Expiration": end }).to_string()
    };
    let current = Arc::new(Mutex::new(key("withdrawn", "2020-01-01T00:00:00Z")));
    let (listener, served) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        Arc::clone(&current),
    );
    let url = format!("http://{}/key", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .find(String::is_empty);
            let _ = write!(
                stream,
                "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{}",
                served.lock().unwrap()
            );
        }
    });

    let config = format!(
        "[mesh]\nlisten = \"127.0.0.1:0\"\nmdns = false\n[s3]\nbucket = {:?}\nendpoint = {:?}\nregion = {:?}",
        access.bucket, access.endpoint, access.region
    );
    let mut node = TestNode::on_host(Place::machine(), &config, &[(ENDPOINT, &url)]);
    node.cli().run(&["cluster", "init"]).succeeds();
    soon("the first key to be refused", || {
        node.status().bucket?.failing_since
    });
    *current.lock().unwrap() = key(&access.secret, "2099-01-01T00:00:00Z");
    let path = NixClient::host().add_file("with-a-renewed-key", b"x");
    node.cli()
        .run(&["push", "main", &path, "--wait=durable"])
        .succeeds();

    node.stop();
    program::run(node.up_command().env_remove(ENDPOINT))
        .fails()
        .says("no credentials for S3");
}

const ENDPOINT: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
