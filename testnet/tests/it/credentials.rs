//! Tests that a node reads its S3 key from files, variables or a profile, and reads it again once it expires or is refused.

use std::fs;
use std::sync::{Arc, Mutex};

use serde_json::json;
use testnet::garage::GarageServer;
use testnet::http::serve_http;
use testnet::netns::NetnsHandle;
use testnet::nix::NixClient;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{self, soon, until};
use testnet::s3::S3Access;
use testnet::sys::{temp_dir, write_private};

#[test]
fn a_key_from_the_container_endpoint_is_renewed_with_garage() {
    let garage = GarageServer::start();
    let access = garage.access();
    let key = |secret: &str, end: &str| {
        json!({ "AccessKeyId": access.key_id, "SecretAccessKey": secret, "Token": "t", "Expiration": end }).to_string()
    };
    let current = Arc::new(Mutex::new(key("withdrawn", "2020-01-01T00:00:00Z")));
    let served = Arc::clone(&current);
    let server = serve_http(move |_, _| ("200 OK".into(), served.lock().unwrap().clone().into()));
    let url = format!("http://{server}/key");

    let config = without_key(access);
    let node = TestNode::on_host(NetnsHandle::machine(), &config, &[(ENDPOINT, &url)]);
    node.run_ok(&["cluster", "init"]);
    soon("the first key to be refused", || {
        node.status().bucket?.failing_since
    });
    *current.lock().unwrap() = key(&access.secret, "2099-01-01T00:00:00Z");
    let path = NixClient::host().add_file("with-a-renewed-key", b"x");
    node.run_ok(&["push", "main", &path, "--wait=durable"]);
}

#[test]
fn a_node_serves_without_its_key_and_uses_the_bucket_once_that_is_back_with_garage() {
    let garage = GarageServer::start();
    let S3Access { key_id, secret, .. } = garage.access();
    let dir = temp_dir();
    let text = format!(
        "[default]\naws_access_key_id = {key_id}\naws_secret_access_key = {secret}\nregion = r\n"
    );
    let file = dir.path().join("key");
    write_private(&file, &text);
    let name = file.to_str().unwrap();
    let variables = [("AWS_SHARED_CREDENTIALS_FILE", name), NO_INSTANCE_ROLE];
    let [old, new] =
        ["before", "after"].map(|name| NixClient::host().add_file(name, b"the key was lost"));
    for key_files in [
        format!("access-key-id-file = {name:?}\nsecret-access-key-file = {name:?}"),
        String::new(),
    ] {
        let config = without_key(garage.access()) + &key_files;
        let mut node = TestNode::on_host(NetnsHandle::machine(), &config, &variables);
        node.run_ok(&["cluster", "init"]);
        node.push_durably("main", &old);
        fs::remove_file(&file).unwrap();
        node.crash_and_restart();

        node.push(&[&new]).succeeds();
        NixClient::fresh(&node, "main")
            .realise(&[&old, &new])
            .succeeds();
        until("status to name the file", || {
            node.run_ok(&["status"]).stdout.contains(name)
        });
        if !key_files.is_empty() {
            node.run(&["s3", "gc"]).fails().prints(name);
            node.run_ok(&["config", "check"]).prints(name);
        }

        write_private(&file, &text);
        node.run_ok(&["push", "main", &new, "--wait=durable"])
            .prints("The paths are in the bucket");
    }
}

#[test]
fn swapped_key_files_show_the_secret_nowhere_with_garage() {
    let garage = GarageServer::start();
    let S3Access { key_id, secret, .. } = garage.access();
    let swapped = S3Access {
        key_id: secret.clone(),
        secret: key_id.clone(),
        ..garage.access().clone()
    };
    let node = TestNode::start_founder(&(swapped.config() + "[log]\nlevel = \"trace\""));
    let check = node.run(&["s3", "check"]).fails().prints("[redacted]");
    for text in [
        check.to_string(),
        node.run(&["status", "--json"]).to_string(),
        node.log(),
    ] {
        assert!(!text.contains(secret), "{text}");
    }
}

#[test]
fn a_new_key_in_a_profile_or_in_files_is_used_once_the_old_is_refused_with_garage() {
    let mut garage = GarageServer::start();
    let dir = temp_dir();
    let [profile, id, secret] = ["profile", "id", "secret"].map(|name| dir.path().join(name));
    let write_key = |key_id: &str, key: &str| {
        write_private(&id, key_id);
        write_private(&secret, key);
        let text =
            format!("[default]\naws_access_key_id = {key_id}\naws_secret_access_key = {key}\n");
        write_private(&profile, &text);
    };
    write_key(&garage.access().key_id, &garage.access().secret);
    let config = without_key(garage.access());
    let variable = ("AWS_SHARED_CREDENTIALS_FILE", profile.to_str().unwrap());
    let nodes = [
        TestNode::on_host(NetnsHandle::machine(), &config, &[variable]),
        TestNode::with_config(&format!(
            "{config}access-key-id-file = {id:?}\nsecret-access-key-file = {secret:?}"
        )),
    ];

    // The check has the node's key, and not that of the files.
    write_key("unknown", "wrong");
    for node in &nodes {
        node.run_ok(&["s3", "check"]);
    }

    garage.replace_key();
    write_key(&garage.access().key_id, &garage.access().secret);
    let path = NixClient::host().add_file("with-a-replaced-key", b"x");
    for node in &nodes {
        node.run_ok(&["cluster", "init"]);
        node.run_ok(&["push", "main", &path, "--wait=durable"]);
    }
}

#[test]
fn a_key_in_variables_or_a_profile_is_used_whatever_its_line_ends_with_garage() {
    let garage = GarageServer::start();
    let S3Access { key_id, secret, .. } = garage.access();
    let dir = temp_dir();
    let profile = dir.path().join("profile");
    let text =
        format!("[work]\r\naws_access_key_id = {key_id}\r\naws_secret_access_key = {secret} \r\n");
    write_private(&profile, &text);
    let path = NixClient::host().add_file("with-a-saved-key", b"x");
    for variables in [
        [
            ("AWS_ACCESS_KEY_ID", &*format!("{key_id}\r")),
            ("AWS_SECRET_ACCESS_KEY", &*format!("{secret}\n")),
            NO_INSTANCE_ROLE,
        ],
        [
            ("AWS_SHARED_CREDENTIALS_FILE", profile.to_str().unwrap()),
            ("AWS_PROFILE", "work"),
            NO_INSTANCE_ROLE,
        ],
    ] {
        let config = without_key(garage.access());
        let node = TestNode::on_host(NetnsHandle::machine(), &config, &variables);
        node.run_ok(&["cluster", "init"]);
        node.run_ok(&["push", "main", &path, "--wait=durable"]);
    }
}

#[test]
fn a_malformed_key_or_profile_is_named_at_the_start() {
    let mut node = TestNode::start();
    node.stop();
    let server = serve_http(|_, _| ("403 Forbidden".into(), Vec::new()));
    node.configure(&format!(
        "{ISOLATED}[s3]\nbucket = \"nix\"\nendpoint = \"http://{server}\"\n"
    ));
    let log_with = |variables: &[(&str, &str)]| {
        let variables = variables.iter().copied().chain([NO_INSTANCE_ROLE]);
        let running = program::start(node.up_command().envs(variables));
        until("the node to answer", || {
            node.run(&["cache", "list"]).status.success()
        });
        running.terminate().succeeds()
    };
    let id = ("AWS_ACCESS_KEY_ID", "id");
    let secret = ("AWS_SECRET_ACCESS_KEY", "s");
    for (name, value, fault) in [
        (id.0, "two\nlines", "the access key ID has several lines"),
        (secret.0, "'s'", "the secret is in quotes"),
        (secret.0, "s # cache", "the secret is followed by a comment"),
        ("AWS_SESSION_TOKEN", "a b", "the session token has a space"),
    ] {
        log_with(&[id, secret, (name, value)]).prints(fault);
    }

    let dir = temp_dir();
    let profile = dir.path().join("profile");
    let file = profile.to_str().unwrap();
    for (text, fault) in [
        (
            "[default]\naws_access_key_id = i\u{1}d\naws_secret_access_key = s",
            "the access key ID has",
        ),
        (
            "[default]\naws_access_key_id = id\naws_secret_access_key = s\n  region = r",
            "the secret has several lines",
        ),
        ("aws_access_key_id = id", "could not parse"),
        (
            "[default]\naws_access_key_id: id",
            "on line 2: Expected an '='",
        ),
        ("[default]\n\n[old]\nunused since March", "on line 4"),
        ("[default]\n  aws_access_key_id = id", "indented keys"),
        ("\u{feff}[default]\n", "byte order mark"),
    ] {
        write_private(&profile, text);
        log_with(&[("AWS_SHARED_CREDENTIALS_FILE", file)])
            .prints(file)
            .prints(fault);
    }
}

fn without_key(access: &S3Access) -> String {
    format!(
        "{ISOLATED}[s3]\nbucket = {:?}\nendpoint = {:?}\nregion = {:?}\n",
        access.bucket, access.endpoint, access.region
    )
}

const ENDPOINT: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
const NO_INSTANCE_ROLE: (&str, &str) = ("AWS_EC2_METADATA_DISABLED", "true");
