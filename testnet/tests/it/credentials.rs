//! A node takes its key for the bucket from a container's endpoint, and again when it has expired.

use std::sync::{Arc, Mutex};

use serde_json::json;
use testnet::garage::Garage;
use testnet::http::serve_http;
use testnet::netns::Place;
use testnet::nix::NixClient;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{self, soon};

#[test]
fn a_key_from_the_container_endpoint_is_renewed_with_garage() {
    let garage = Garage::start();
    let access = garage.access();
    let key = |secret: &str, end: &str| {
        json!({ "AccessKeyId": access.key_id, "SecretAccessKey": secret, "Token": "t", "Expiration": end }).to_string()
    };
    let current = Arc::new(Mutex::new(key("withdrawn", "2020-01-01T00:00:00Z")));
    let served = Arc::clone(&current);
    let server = serve_http(move |_, _| ("200 OK".into(), served.lock().unwrap().clone().into()));
    let url = format!("http://{server}/key");

    let config = format!(
        "{ISOLATED}[s3]\nbucket = {:?}\nendpoint = {:?}\nregion = {:?}",
        access.bucket, access.endpoint, access.region
    );
    let mut node = TestNode::on_host(Place::machine(), &config, &[(ENDPOINT, &url)]);
    node.run_ok(&["cluster", "init"]);
    soon("the first key to be refused", || {
        node.status().bucket?.failing_since
    });
    *current.lock().unwrap() = key(&access.secret, "2099-01-01T00:00:00Z");
    let path = NixClient::host().add_file("with-a-renewed-key", b"x");
    node.run_ok(&["push", "main", &path, "--wait=durable"]);

    node.stop();
    program::run(node.up_command().env_remove(ENDPOINT))
        .fails()
        .prints("no credentials for S3");
}

const ENDPOINT: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
