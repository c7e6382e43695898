//! The bucket was emptied, or the configuration names another one.

use attic_store::bucket::Bucket;
use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::{self, until};

use super::{S3Server, list, rebuild};

#[test]
fn another_bucket_gets_nothing_until_an_administrator_adopts_it() {
    let server = S3Server::start();
    let config = server.access().config();
    let mut keeper = TestNode::start_founder(&config);
    let path = random_path("replaced", 50_000);
    keeper.push_durably("main", &path);
    let contents = keeper.read_complete(&path);

    keeper.stop();
    let other = format!("{config}prefix = \"other/\"\n");
    keeper.configure(&other);
    keeper.start_again();
    until("the keeper to refuse the bucket", || {
        let bucket = keeper.status().bucket.unwrap();
        bucket.missing == 1 && bucket.trouble.is_some()
    });
    keeper.run(&["status"]).prints("s3 adopt");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    assert_eq!(
        runtime
            .block_on(list(&server.access().client(), "other/"))
            .len(),
        0
    );

    for _ in 0..2 {
        keeper.run_ok(&["s3", "adopt"]);
    }
    until("the bucket to be whole", || {
        !keeper.status().bucket.unwrap().lacks_objects
    });
    assert_eq!(
        rebuild(keeper, &other, "main").read_complete(&path),
        contents
    );
}

#[test]
fn a_push_at_the_size_cap_evicts_no_path_of_a_bucket_that_was_just_emptied() {
    let server = S3Server::start();
    let config =
        server.access().config() + "[store]\npack-size = \"1 MiB\"\nsize-cap = \"20 MiB\"\n";
    let keeper = TestNode::start_founder(&config);
    let [old, new] = ["emptied-old", "emptied-new"].map(|name| random_path(name, 11_000_000));
    keeper.push_durably("main", &old);

    let client = server.access().client();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for key in list(&client, "").await {
            client.delete(&key).await.unwrap();
        }
    });
    // It has room only once the old path is in the bucket again.
    until("the new path to be taken", || {
        program::run(&mut keeper.cli().push_command(&[&new]))
            .status
            .success()
    });
    assert!(keeper.read_complete(&old).len() > 11_000_000);
}

#[test]
fn paths_that_a_keeper_writes_to_the_old_bucket_reach_the_new_one() {
    let server = S3Server::start();
    let isolated = server.access().config();
    let (_, s3) = isolated.split_once("[s3]").expect("a section");
    let config = format!("[mesh]\nreplicas = 1\n[s3]{s3}");
    let mut cluster = ProcessCluster::on_loopback(2, &config);
    cluster.admit(1, &["--role", "keeper", "--write", "*"]);
    cluster.wait_writable(1, "main");
    let [early, late] = ["moving-early", "moving-late"].map(|name| random_path(name, 50_000));
    cluster[0].push_durably("main", &early);

    cluster[0].stop();
    cluster[0].configure(&format!("{config}prefix = \"new/\"\n"));
    cluster[0].start_again();
    cluster[0].run_ok(&["s3", "adopt"]);
    until("the first path to be written again", || {
        cluster[0].status().bucket.unwrap().written == 1
    });
    cluster[1].push_durably("main", &late);
    until("the second path to be written too", || {
        cluster[0].status().bucket.unwrap().written == 2
    });
}
