//! Tests the CLI's retries behind an HTTP gateway that fails temporarily.

use testnet::node::TestNode;
use testnet::proxy::{FaultProxy, ProxyFault};

#[test]
fn a_request_is_repeated_only_if_that_is_safe_and_may_help() {
    let node = TestNode::start();
    for (command, status, is_repeated) in [
        ("use main --print", 502, true),
        ("use main --print", 522, true),
        ("ls main", 520, true),
        ("ls main", 503, true),
        ("ls main", 501, false),
        ("ls main", 507, false),
        ("cache create a", 522, false),
        ("cache create b", 503, false),
        ("cache create c", 429, true),
    ] {
        let gateway = FaultProxy::new(node.address(), move |head| {
            let is_hit = head.number % 2 == 0 || !is_repeated;
            ProxyFault::Status(status).when(is_hit)
        });
        let args: Vec<&str> = command.split(' ').collect();
        let outcome = node.cli_through(&gateway).run(&args);
        assert_eq!(outcome.status.success(), is_repeated, "{status}: {outcome}");
        assert_eq!(gateway.log().len() > 1, is_repeated, "{status}: {outcome}");
    }
}
