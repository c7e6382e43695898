//! The overhead of proxying an upstream cache through a node.

use super::copy::{StaticCache, time_copy};
use super::{Row, medians, progress};
use crate::corpus::Closure;
use crate::node::TestNode;

/// `nix copy --from` of L1 through a cold and then a warm node, compared with the upstream itself.
pub(super) fn upstream(repeat: u32) -> Vec<Row> {
    let closure = Closure::load("L1");
    let measure = |compression| {
        let cache = StaticCache::of(&closure, compression);
        let mut rounds = Vec::new();
        for round in 1..=repeat {
            progress(&format!(
                "copy L1 from each in turn, {compression}, {round} of {repeat}"
            ));
            let node = TestNode::with_config(&format!(
                "[[upstream]]\nurl = \"{}\"\npublic-keys = [\"{}\"]\n",
                cache.nginx.url(),
                cache.key
            ));
            let urls = [cache.nginx.url(), node.url("main"), node.url("main")];
            rounds.push(urls.map(|url| time_copy(&url, &cache.key, &closure)));
        }
        let [direct, cold, warm] = medians(&rounds);
        let row =
            |what: &str, ours| Row::new(what, ours, "s").against("the upstream itself", direct);
        let what = format!("`nix copy --from` of L1 that only an upstream has, {compression}");
        [
            row(&what, cold).at_most(1.1),
            row("… again, from the node", warm),
        ]
    };
    ["xz", "zstd"].into_iter().flat_map(measure).collect()
}
