//! Orders paths so that each comes after its references.

use std::mem;

/// Sorts `0..len` topologically, references first and otherwise ascending. Cycles, which no Nix
/// store has, are broken arbitrarily.
pub(crate) fn references_first<R>(len: usize, references: impl Fn(usize) -> R) -> Vec<usize>
where
    R: Iterator<Item = usize>,
{
    let mut seen = vec![false; len];
    let mut order = Vec::with_capacity(len);
    for root in 0..len {
        if mem::replace(&mut seen[root], true) {
            continue;
        }
        let mut open = vec![(root, references(root))];
        while let Some((at, rest)) = open.last_mut() {
            match rest.next() {
                Some(next) if !mem::replace(&mut seen[next], true) => {
                    open.push((next, references(next)));
                }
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
