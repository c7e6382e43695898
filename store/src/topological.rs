//! Orders paths so that each comes after its references.

use std::collections::BTreeSet;

/// Sorts `paths` topologically, references first and otherwise as given. Cycles, which no Nix
/// store has, are broken arbitrarily.
pub fn references_first<P: Copy + Ord, R: Iterator<Item = P>>(
    paths: impl Iterator<Item = P>,
    references: impl Fn(P) -> R,
) -> Vec<P> {
    let mut seen = BTreeSet::new();
    let mut order = Vec::with_capacity(paths.size_hint().0);
    for root in paths {
        if !seen.insert(root) {
            continue;
        }
        // This is a depth-first search. Its stack is explicit, so that a long chain cannot overflow the thread's.
        let mut open = vec![(root, references(root))];
        while let Some((at, rest)) = open.last_mut() {
            match rest.next() {
                Some(next) if seen.insert(next) => open.push((next, references(next))),
                Some(_) => {}
                None => {
                    order.push(*at);
                    open.pop();
                }
            }
        }
    }
    order
}
