//! The configuration names another bucket than before.

use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::until;

use super::{Server, list, rebuild};

#[test]
fn another_bucket_gets_nothing_until_an_administrator_adopts_it() {
    let server = Server::start();
    let config = server.access().config();
    let mut keeper = TestNode::founding(&config);
    let path = random_path("replaced", 50_000);
    keeper.push_durably("main", &path);
    let contents = keeper.read_whole(&path);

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
    assert_eq!(rebuild(keeper, &other, "main").read_whole(&path), contents);
}
